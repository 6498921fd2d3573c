// Suggests metric names, functions, label names and label values for a PromQL expression.
import { serverNow } from "@/clock";
import { getPrometheus } from "../shared/prometheus";

const SUGGESTIONS_MAX = 12;
const LOOKBACK_SECONDS = 24 * 3600;
const KEYWORDS =
  `abs absent absent_over_time avg avg_over_time bottomk ceil changes clamp clamp_max clamp_min count
  count_over_time count_values delta deriv exp floor group group_left group_right histogram_quantile idelta ignoring
  increase irate label_join label_replace last_over_time ln log2 log10 max max_over_time min min_over_time offset
  predict_linear present_over_time quantile quantile_over_time rate resets round scalar sort sort_desc sqrt stddev
  stddev_over_time sum sum_over_time time timestamp topk unless vector without`.split(/\s+/);

/** What is being typed. */
export interface Position {
  kind: "metric" | "label" | "value";
  /** The part that is already there. */
  prefix: string;
  /** The metric of the enclosing selector, or "". */
  metric: string;
  /** The label whose value is being typed, or "". */
  label: string;
}

/** `before` is the text up to the caret. */
export function positionAt(before: string): Position | undefined {
  // Finished strings may contain anything, so take them out first.
  const text = before.replace(/"(?:[^"\\]|\\.)*("|$)/g, (string, end) => (end ? "''" : string));
  const value = /([\w:]*)\{[^{}]*?(\w+)\s*(?:=~|!~|!=|=)\s*"([^"]*)$/.exec(text);
  if (value)
    return { kind: "value", metric: value[1] ?? "", label: value[2] ?? "", prefix: value[3] ?? "" };
  if (text.includes('"') || /\[[^\]]*$/.test(text)) return undefined;
  const label =
    /([\w:]*)\{(?:[^{}]*,)?\s*(\w*)$/.exec(text) ??
    /()\b(?:by|without|on|ignoring)\s*\((?:[\w\s]*,)*\s*(\w*)$/.exec(text);
  if (label) return { kind: "label", metric: label[1] ?? "", label: "", prefix: label[2] ?? "" };
  const prefix = /(?<![\w:])[a-zA-Z_][\w:]+$/.exec(text)?.[0];
  return prefix && !/\{[^}]*$/.test(text)
    ? { kind: "metric", metric: "", label: "", prefix }
    : undefined;
}

export async function loadCandidates(
  { kind, metric, label }: Position,
  namespace: string,
  signal: AbortSignal,
) {
  const path = { metric: "label/__name__/values", label: "labels", value: `label/${label}/values` }[
    kind
  ];
  const start = Math.floor(serverNow() / 1000) - LOOKBACK_SECONDS;
  const { data } = await getPrometheus<string[]>(
    path,
    { "match[]": metric, start, namespace },
    signal,
  );
  return kind === "metric" ? [...KEYWORDS, ...data] : data.filter((name) => name !== "__name__");
}

/** Returns the candidates that contain `prefix`. Those that start with it come first. */
export function bestMatches(candidates: string[], prefix: string): string[] {
  const text = prefix.toLowerCase();
  const found = candidates.filter((one) => one !== prefix && one.toLowerCase().includes(text));
  const rank = (one: string) => Number(!one.toLowerCase().startsWith(text));
  return found.sort((a, b) => rank(a) - rank(b)).slice(0, SUGGESTIONS_MAX);
}
