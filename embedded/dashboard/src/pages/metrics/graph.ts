// Loads the lines of a PromQL query, for the explorer and for saved charts.
import { useAsync } from "@/api/hooks";
import { seriesName } from "../shared/prometheus";
import type { TimeRange } from "../shared/timeRange";
import { loadSeries, refreshMsOf, stepsOf, summarizedSeconds, timesOf } from "../shared/timeSeries";

export const SERIES_DRAWN = 50;

export interface GraphQuery {
  query: string;
  range: TimeRange;
  namespace: string;
}

async function loadGraph({ query, range, namespace }: GraphQuery, signal: AbortSignal) {
  const steps = stepsOf(range);
  const request = { query, namespace, steps, extremes: "peaksAndDips" } as const;
  const { series, ...annotations } = await loadSeries(request, signal);

  const lines = series
    .slice(0, SERIES_DRAWN)
    .map(({ metric, values }) => ({ label: seriesName(metric), values }));
  const data = { times: timesOf(steps), summarizedSeconds: summarizedSeconds(steps), lines };
  return { ...annotations, data, total: series.length };
}

export function useGraph({ query, range, namespace }: GraphQuery) {
  return useAsync(
    (signal) => loadGraph({ query, range, namespace }, signal),
    [query, range, namespace],
    refreshMsOf(range),
  );
}
