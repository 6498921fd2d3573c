// A client of the log search API.
import { type Query, requestJson } from "@/api/client";
import { type TimeRange, isLive } from "../shared/timeRange";

export const API = "/clusterd/v1/logs";

export interface Entry {
  id: string;
  time: string;
  message: string;
  level?: "error" | "warn" | "info" | "debug";
  fields: Record<string, string>;
}

export interface Entries {
  entries: Entry[];
  warnings?: string[];
  /** The cursor of the next page. */
  next?: string;
  highlight?: string[];
}

export interface Histogram {
  start: number;
  step: number;
  counts: number[];
  errors: number[];
  total: number;
  warnings?: string[];
}

export function getLogs<T>(path: string, query: Query, signal?: AbortSignal): Promise<T> {
  return requestJson(`${API}/${path}`, { query, signal });
}

/** A live range is sent as a duration, so that the server's clock decides. */
export function rangeParameters(range: TimeRange): Query {
  return isLive(range) ? { start: range } : { start: range.start / 1000, end: range.end / 1000 };
}

const quote = (text: string) => `"${text.replace(/["\\]/g, "\\$&")}"`;

export function fieldFilter(field: string, value: string): string {
  const needsQuotes = field.startsWith("json.") && /[^\w@./-]/.test(field);
  const name = needsQuotes ? `json.${quote(field.slice("json.".length))}` : field;
  return `${name}:${/^[\w.-]+$/.test(value) ? value : quote(value)}`;
}

/** Returns a query for the entries that match both `query` and all `filters`. */
export function narrowQuery(query: string, filters: string[]): string {
  const needsGroup = filters.length > 0 && /\bOR\b/.test(query);
  return [needsGroup ? `(${query})` : query, ...filters].join(" ").trim();
}

/** Returns each entry once, newest first. */
export function mergeEntries(...lists: Entry[][]): Entry[] {
  const unique = new Map(lists.flat().map((entry) => [entry.id, entry]));
  return [...unique.values()].sort((a, b) => (a.time === b.time ? 0 : a.time < b.time ? 1 : -1));
}
