// A client of the built-in Prometheus HTTP API.
import { type Query, requestJson, withQuery } from "@/api/client";
import type { Interval } from "./timeRange";

export const API = "/clusterd/v1/prometheus/api/v1";
const POINTS_PER_CHART = 240;
const STEP_MIN_SECONDS = 5;
/** A rate needs several samples, and the default scrape interval is 30 s. */
const RATE_WINDOW_MIN_SECONDS = 120;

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
function post<T>(path: string, form: Query, signal: AbortSignal): Promise<Reply<T>> {
  const body = new URLSearchParams(withQuery("", form));
  return requestJson(`${API}/${path}`, { method: "POST", body, signal });
}

/** The times at which a range query is evaluated, in seconds. */
export interface Steps {
  start: number;
  end: number;
  step: number;
}

/** Returns steps at multiples of their length, so that a refresh does not change earlier points. */
export function stepsOf({ start, end }: Interval): Steps {
  const step = Math.max(STEP_MIN_SECONDS, Math.ceil((end - start) / 1000 / POINTS_PER_CHART));
  const align = (ms: number) => Math.floor(ms / 1000 / step) * step;
  return { start: align(start), end: align(end), step };
}

export function timesOf({ start, end, step }: Steps): number[] {
  return Array.from({ length: (end - start) / step + 1 }, (_, index) => start + index * step);
}

/** Returns the value at each step. It is null where there is no finite one. */
export function valuesOf(series: Series, steps: Steps): (number | null)[] {
  const values = timesOf(steps).map((): number | null => null);
  for (const [time, text] of series.values) {
    const value = Number(text);
    if (Number.isFinite(value)) values[Math.round((time - steps.start) / steps.step)] = value;
  }
  return values;
}

/** Returns a window for `rate` that leaves out no sample between two steps. */
export function rateWindow({ step }: Steps): string {
  return `${Math.max(RATE_WINDOW_MIN_SECONDS, step + RATE_WINDOW_MIN_SECONDS / 2)}s`;
}

export function queryRange(query: string, steps: Steps, namespace: string, signal: AbortSignal) {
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

export function explorerPath(query: string): string {
  return withQuery("/metrics", { q: query });
}
