// A client of the built-in Prometheus HTTP API.
import { type Query, requestJson, withQuery } from "@/api/client";

export const API = "/clusterd/v1/prometheus/api/v1";

export type Labels = Record<string, string>;
type Sample = [seconds: number, value: string];

export interface Reply<T> {
  data: T;
  warnings?: string[];
  infos?: string[];
}

export interface Series {
  metric: Labels;
  values: Sample[];
}

export type QueryResult =
  | { resultType: "vector"; result: { metric: Labels; value: Sample }[] }
  | { resultType: "matrix"; result: Series[] }
  | { resultType: "scalar" | "string"; result: Sample };

export interface Alert {
  labels: Labels;
  annotations?: Labels;
  state: "pending" | "firing";
  activeAt?: string;
  /** Until then, no receiver is told of it. */
  silencedUntil?: string;
}

export function getPrometheus<T>(
  path: string,
  query: Query,
  signal: AbortSignal,
): Promise<Reply<T>> {
  return requestJson(`${API}/${path}`, { query, signal });
}

/** Sends the parameters as a form, because an expression may be too long for a URL. */
function post<T>(path: string, form: Query, signal?: AbortSignal): Promise<Reply<T>> {
  const body = new URLSearchParams(withQuery("", form));
  return requestJson(`${API}/${path}`, { method: "POST", body, signal });
}

/** The times at which a range query is evaluated, in seconds. */
export interface Steps {
  start: number;
  end: number;
  step: number;
}

export function queryRange(query: string, steps: Steps, namespace: string, signal?: AbortSignal) {
  return post<{ result: Series[] }>("query_range", { query, ...steps, namespace }, signal);
}

/** Evaluates at `time`, in seconds, or else at the server's current time. */
export function queryInstant(
  query: string,
  time: number | undefined,
  namespace: string,
  signal: AbortSignal,
) {
  return post<QueryResult>("query", { query, time, namespace }, signal);
}

export function getAlerts(namespace: string, signal: AbortSignal) {
  return getPrometheus<{ alerts: Alert[] }>("alerts", { namespace }, signal);
}

/** Returns the labels as a selector, such as `up{job="kubelet"}`. */
export function seriesName({ __name__: name = "", ...labels }: Labels): string {
  const pairs = Object.entries(labels).map(([key, value]) => `${key}=${JSON.stringify(value)}`);
  return name && pairs.length === 0 ? name : `${name}{${pairs.join(", ")}}`;
}

/** What the explorer takes over from a chart. Without `namespace`, the selected one stays; "" selects all. */
export interface ExplorerView {
  range?: string;
  unit?: string;
  namespace?: string;
}

export function explorerPath(query: string, { namespace, ...view }: ExplorerView = {}): string {
  const path = withQuery("/metrics", { q: query || " ", ...view });
  // `withQuery` would drop an empty parameter.
  return namespace === undefined ? path : `${path}&namespace=${encodeURIComponent(namespace)}`;
}
