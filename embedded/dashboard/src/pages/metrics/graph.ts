// Loads the lines of a PromQL query, for the explorer and for saved charts.
import { useAsync } from "@/api/hooks";
import { queryRange, seriesName, stepsOf, timesOf, valuesOf } from "../shared/prometheus";
import { type TimeRange, intervalOf, isLive } from "../shared/timeRange";

export const SERIES_DRAWN = 50;
export const REFRESH_MS = 30_000;

export interface GraphQuery {
  query: string;
  range: TimeRange;
  namespace: string;
}

async function loadGraph({ query, range, namespace }: GraphQuery, signal: AbortSignal) {
  const steps = stepsOf(intervalOf(range));
  const { data, ...annotations } = await queryRange(query, steps, namespace, signal);

  const lines = data.result
    .slice(0, SERIES_DRAWN)
    .map((series) => ({ label: seriesName(series.metric), values: valuesOf(series, steps) }));
  return { ...annotations, data: { times: timesOf(steps), lines }, total: data.result.length };
}

export function useGraph({ query, range, namespace }: GraphQuery) {
  return useAsync(
    (signal) => loadGraph({ query, range, namespace }, signal),
    [query, range, namespace],
    isLive(range) ? REFRESH_MS : undefined,
  );
}
