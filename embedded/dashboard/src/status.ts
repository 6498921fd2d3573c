// Classifies the state of objects, and evaluates label selectors.
import type { ContainerStatus, LabelSelector, Pod } from "./api/types";

export type Tone = "ok" | "warn" | "error" | "info" | "muted";

/** The state of an object in a word or two. */
export interface Verdict {
  text: string;
  tone: Tone;
}

const TONES: [RegExp, Tone][] = [
  [/Err|BackOff|Fail|Invalid|OOMKilled|Evicted|NotReady|Lost|Unknown|Exceeded|Denied/, "error"],
  [/Unhealthy|ExitCode|Signal|CannotRun|OutOf|Unschedulable/, "error"],
  [/Pending|Creating|Initializing|^Init:|Terminating|SchedulingDisabled|Gated|Warning/, "warn"],
  [/^(Running|Ready|Active|Bound|Available|Approved|Healthy|True)/, "ok"],
];

/** Returns the tone of a status as kubectl prints it. */
export function statusTone(text: string): Tone {
  return TONES.find(([pattern]) => pattern.test(text))?.[1] ?? "muted";
}

/** Returns why a container is not running, if it says so. */
export function stopReason({ state }: ContainerStatus): string | undefined {
  if (!state?.terminated) return state?.waiting?.reason;
  const { reason, signal, exitCode } = state.terminated;
  return reason || (signal ? `Signal:${signal}` : `ExitCode:${exitCode}`);
}

function initializationStatus(pod: Pod): string | undefined {
  if (hasCondition(pod, "Initialized")) return undefined;
  const all = pod.spec?.initContainers ?? [];
  for (const [index, status] of (pod.status?.initContainerStatuses ?? []).entries()) {
    const isSidecar = all.find(({ name }) => name === status.name)?.restartPolicy === "Always";
    if (status.state?.terminated?.exitCode === 0 || (isSidecar && status.started)) continue;
    const reason = stopReason(status);
    return `Init:${reason && reason !== "PodInitializing" ? reason : `${index}/${all.length}`}`;
  }
  return undefined;
}

function hasCondition(pod: Pod, type: string): boolean {
  return pod.status?.conditions?.some((one) => one.type === type && one.status === "True") ?? false;
}

/** Returns the STATUS column of `kubectl get pods`. A running pod that is not ready is a warning. */
export function podStatus(pod: Pod): Verdict {
  const { phase = "Pending", reason, containerStatuses = [], conditions = [] } = pod.status ?? {};
  const isGated = conditions.some((condition) => condition.reason === "SchedulingGated");
  const reasons = containerStatuses.map(stopReason).filter(Boolean);
  let text = initializationStatus(pod) ?? reasons.find((one) => one !== "Completed") ?? reasons[0];
  if (text === "Completed" && containerStatuses.some(({ state }) => state?.running)) {
    text = hasCondition(pod, "Ready") ? "Running" : "NotReady";
  }
  text ??= isGated ? "SchedulingGated" : reason || phase;
  if (pod.metadata.deletionTimestamp && phase !== "Succeeded" && phase !== "Failed") {
    text = "Terminating";
  }
  const isUnready = text === "Running" && !hasCondition(pod, "Ready");
  return { text, tone: isUnready ? "warn" : statusTone(text) };
}

/** Returns a selector in the syntax of the `labelSelector` parameter. */
export function selectorText(selector: LabelSelector | undefined): string {
  const labels = Object.entries(selector?.matchLabels ?? {}).map((pair) => pair.join("="));
  const expressions = (selector?.matchExpressions ?? []).map(({ key, operator, values = [] }) => {
    if (operator === "Exists") return key;
    if (operator === "DoesNotExist") return `!${key}`;
    return `${key} ${operator.toLowerCase()} (${values.join(",")})`;
  });
  return [...labels, ...expressions].join(",");
}

/** A missing selector matches nothing, and an empty one matches everything. */
export function matchesSelector(
  labels: Record<string, string> | undefined,
  selector: LabelSelector | undefined,
): boolean {
  if (!selector) return false;
  const { matchLabels = {}, matchExpressions = [] } = selector;
  return (
    Object.entries(matchLabels).every(([key, value]) => labels?.[key] === value) &&
    matchExpressions.every(({ key, operator, values }) => {
      const value = labels?.[key];
      const isListed = value !== undefined && (!values?.length || values.includes(value));
      return isListed === (operator === "In" || operator === "Exists");
    })
  );
}
