// A client of the log search API.
import { useEffect, useState } from "react";
import { type Query, readLines, request, requestJson, sleep, toApiError } from "@/api/client";
import { type TimeRange, isLive } from "../shared/timeRange";

const API = "/clusterd/v1/logs";
const FOLLOWED_MAX = 1000;
/** How many older entries a new stream repeats, to cover the time before it was connected. */
const OVERLAP = 200;
const BATCH_MS = 250;
const RETRY_MS = 3000;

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

export function fieldFilter(field: string, value: string): string {
  return `${field}:${/^[\w.-]+$/.test(value) ? value : `"${value.replace(/["\\]/g, "\\$&")}"`}`;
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

interface Followed {
  entries: Entry[];
  warnings: string[];
  /** Whether older entries were dropped to bound the list. */
  isTruncated: boolean;
}

const NOTHING: Followed = { entries: [], warnings: [], isTruncated: false };

/** Collects new entries while `isActive`. They stay when it is switched off. */
export function useFollowedEntries(query: string, range: TimeRange, isActive: boolean): Followed {
  const [followed, setFollowed] = useState(NOTHING);
  useEffect(() => {
    if (!isActive) return;
    const stop = new AbortController();
    const { signal } = stop;
    const add = (batches: Entries[]) =>
      setFollowed((old) => {
        const all = mergeEntries(
          ...batches.map(({ entries }) => entries.toReversed()).reverse(),
          old.entries,
        );
        const isTruncated = old.isTruncated || all.length > FOLLOWED_MAX;
        return {
          entries: all.slice(0, FOLLOWED_MAX),
          warnings: batches.flatMap(({ warnings }) => warnings ?? []),
          isTruncated,
        };
      });
    const run = async () => {
      while (!signal.aborted) {
        try {
          const response = await request(`${API}/follow`, {
            query: { query, ...rangeParameters(range), tail: OVERLAP },
            signal,
          });
          for await (const lines of readLines(response)) {
            add(lines.filter(Boolean).map((line) => JSON.parse(line) as Entries));
            await sleep(BATCH_MS, signal);
          }
        } catch (error) {
          if (!signal.aborted) add([{ entries: [], warnings: [toApiError(error).message] }]);
        }
        await sleep(RETRY_MS, signal);
      }
    };
    void run();
    return () => stop.abort();
  }, [query, range, isActive]);
  return followed;
}
