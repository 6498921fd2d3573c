// Loads the points of a chart, so that no peak falls between two points and the last point is the newest.
import { toApiError } from "@/api/client";
import { defineMessages } from "@/i18n";
import { type Labels, type Series, type Steps, queryRange, seriesName } from "./prometheus";
import { type TimeRange, intervalOf, isLive } from "./timeRange";

const m = defineMessages({
  noPeaks: [
    (reason: string) => `Short peaks may be missing: ${reason}`,
    (reason: string) => `可能缺少短暂的峰值：${reason}`,
  ],
});

const POINTS_PER_CHART = 240;
const STEP_MIN_SECONDS = 5;
/** The default scrape interval. A longer step would pass over samples. */
const SAMPLE_SECONDS = 30;
/** How often a range is halved if it has too many samples for one query. */
const SPLITS_MAX = 4;
const REFRESH_MS = 15_000;
/** A chart with a longer step reads so many samples that it is refreshed less often. */
const LONG_STEP_SECONDS = 600;
const LONG_REFRESH_MS = 60_000;

type Values = (number | null)[];

/** Which values a long step keeps. In a user's query, such as `up`, a dip matters as much as a peak. */
export type Extremes = "peaks" | "peaksAndDips";

export interface SeriesQuery {
  query: string;
  /** "" selects all visible namespaces. */
  namespace: string;
  steps: Steps;
  extremes: Extremes;
}

export interface LoadedSeries {
  /** Each has a value for each of `timesOf(steps)`. */
  series: { metric: Labels; values: Values }[];
  warnings: string[];
  infos?: string[];
}

/** Counts the steps back from the end of the range, so that the last one has the newest samples. */
export function stepsOf(range: TimeRange): Steps {
  const interval = intervalOf(range);
  const seconds = (interval.end - interval.start) / 1000;
  const step = Math.max(STEP_MIN_SECONDS, Math.ceil(seconds / POINTS_PER_CHART));
  const end = Math.ceil(interval.end / 1000);
  return { start: end - Math.ceil(seconds / step) * step, end, step };
}

export function refreshMsOf(range: TimeRange): number | undefined {
  if (!isLive(range)) return undefined;
  return stepsOf(range).step > LONG_STEP_SECONDS ? LONG_REFRESH_MS : REFRESH_MS;
}

/** Returns the seconds that each point stands for, if that is more than one sample. */
export function summarizedSeconds({ step }: Steps): number | undefined {
  return step > SAMPLE_SECONDS ? step : undefined;
}

function stepTimes({ start, end, step }: Steps): number[] {
  return Array.from({ length: (end - start) / step + 1 }, (_, index) => start + index * step);
}

/** A point that summarizes a step is in its middle. A last point then has the value at the very end. */
export function timesOf(steps: Steps): number[] {
  const times = stepTimes(steps);
  if (!summarizedSeconds(steps)) return times;
  return [...times.slice(0, -1).map((time) => time + steps.step / 2), steps.end];
}

/** Returns the value at each step. It is null where there is no finite one. */
function valuesOf(parts: Series[], steps: Steps): Values {
  const values: Values = stepTimes(steps).map(() => null);
  for (const [time, text] of parts.flatMap((part) => part.values)) {
    const value = Number(text);
    if (Number.isFinite(value)) values[Math.round((time - steps.start) / steps.step)] = value;
  }
  return values;
}

/** Runs a range query, in parts if the server refuses to hold all its samples at once. */
async function queryInParts(
  request: SeriesQuery,
  signal: AbortSignal,
  splits = 0,
): Promise<{ result: Series[]; warnings: string[] }> {
  const { query, steps, namespace } = request;
  try {
    const { data, warnings = [] } = await queryRange(query, steps, namespace, signal);
    return { result: data.result, warnings };
  } catch (error) {
    const isTooLarge = toApiError(error).code === 422;
    if (!isTooLarge || splits === SPLITS_MAX || steps.start === steps.end) throw error;
  }

  const middle = steps.start + Math.floor((steps.end - steps.start) / steps.step / 2) * steps.step;
  const queryPart = (part: Partial<Steps>) =>
    queryInParts({ ...request, steps: { ...steps, ...part } }, signal, splits + 1);
  const older = await queryPart({ end: middle });
  const newer = await queryPart({ start: middle + steps.step });
  return {
    result: [...older.result, ...newer.result],
    warnings: [...older.warnings, ...newer.warnings],
  };
}

/** Takes from each step the extreme that is further from the series' usual value. */
function mostUnusual(highs: Values, lows: Values): Values {
  const sorted = [...highs, ...lows].filter((value) => value !== null).sort((a, b) => a - b);
  const usual = sorted[Math.floor((sorted.length - 1) / 2)] ?? 0;
  return highs.map((high, index) => {
    const low = lows[index] ?? null;
    return high === null || (low !== null && usual - low > high - usual) ? low : high;
  });
}

/** Returns the series with the extreme of each step. `plain` has their names and their last values. */
async function loadExtremes(request: SeriesQuery, plain: Series[], signal: AbortSignal) {
  const { query, steps, extremes } = request;
  const laterSteps = { ...steps, start: steps.start + steps.step };

  // The line break ends a comment in the query.
  const subquery = `(${query}\n)[${steps.step}s:${SAMPLE_SECONDS}s]`;
  const reduce = (name: string) =>
    queryInParts({ ...request, query: `${name}(${subquery})`, steps: laterSteps }, signal);
  const highs = await reduce("max_over_time");
  const lows = extremes === "peaksAndDips" ? await reduce("min_over_time") : highs;

  // The functions drop the metric's name, so the other labels tell which results belong together.
  const found = new Map<string, { metric: Labels } & Record<keyof typeof results, Series[]>>();
  const results = { plain, highs: highs.result, lows: lows.result };
  for (const kind of ["plain", "highs", "lows"] as const) {
    for (const series of results[kind]) {
      const key = seriesName({ ...series.metric, __name__: "" });
      const parts = found.get(key) ?? { metric: series.metric, plain: [], highs: [], lows: [] };
      parts[kind].push(series);
      found.set(key, parts);
    }
  }

  const sorted = [...found].sort(([a], [b]) => a.localeCompare(b));
  const series = sorted.map(([, parts]) => ({
    metric: parts.metric,
    values: [
      ...mostUnusual(valuesOf(parts.highs, laterSteps), valuesOf(parts.lows, laterSteps)),
      valuesOf(parts.plain, steps).at(-1) ?? null,
    ],
  }));
  return { series, warnings: highs.warnings };
}

export async function loadSeries(request: SeriesQuery, signal: AbortSignal): Promise<LoadedSeries> {
  const { query, steps, namespace } = request;
  const { data, warnings = [], infos } = await queryRange(query, steps, namespace, signal);

  if (summarizedSeconds(steps)) {
    try {
      const loaded = await loadExtremes(request, data.result, signal);
      // Other warnings would repeat those of the plain query, with positions in a longer text.
      const partial = loaded.warnings.filter((text) => text.startsWith("partial result"));
      return { series: loaded.series, warnings: [...warnings, ...partial], infos };
    } catch (thrown) {
      // The query itself is valid, so 400 means that it is a scalar, which allows no subquery.
      const { code, message } = toApiError(thrown);
      if (code !== 400) warnings.push(m.noPeaks(message));
    }
  }

  const series = data.result.map((one) => ({ metric: one.metric, values: valuesOf([one], steps) }));
  return { series, warnings, infos };
}
