// What is wrong with an object, and the facts from which that is derived.
import type { Event, KubeObject, Node, Pod } from "@/api/types";
import type { ObjectRef } from "@/router";
import { groupBy, isNodeReady } from "../shared/pods";

export type Severity = "error" | "warn";

export interface Cause {
  tone: Severity;
  /** Kubernetes' own term, such as "CrashLoopBackOff". */
  reason: string;
  /** The explanation in the user's language. Pods with equal ones share a cause. */
  text: string;
  /** The message of the component that reported it. */
  detail?: string;
  /** What to do. */
  hint?: string;
  /** The affected pods. */
  pods?: Pod[];
  /** The container of the first pod whose last lines explain the failure. */
  log?: { container: string; previous: boolean; restarts: number };
}

export interface Problem {
  object: ObjectRef;
  tone: Severity;
  summary?: string;
  /** The fraction of a workload's pods that are ready. */
  readyShare?: number;
  causes: Cause[];
}

export interface Evidence {
  now: number;
  /** Returns an object's newest warning whose reason matches. */
  warningOf(object: KubeObject, reason?: RegExp): Event | undefined;
  unreadyNodes: ReadonlySet<string>;
}

/** How long something may take to start or to end before it counts as a problem. */
export const GRACE_MS = 60_000;

export function eventTime(event: Event): string {
  return (
    event.series?.lastObservedTime ??
    event.lastTimestamp ??
    event.eventTime ??
    event.metadata.creationTimestamp ??
    ""
  );
}

const revision = ({ metadata }: Event) => Number(metadata.resourceVersion ?? 0);

/** The times of events are in whole seconds, so the order of their writes decides within one. */
export function newestFirst(events: Event[]): Event[] {
  return events.toSorted(
    (a, b) => Date.parse(eventTime(b)) - Date.parse(eventTime(a)) || revision(b) - revision(a),
  );
}

export function isOlderThan(time: string | undefined, ms: number, now: number): boolean {
  return now - Date.parse(time ?? "") > ms;
}

export function gatherEvidence(warnings: Event[], nodes: Node[], now: number): Evidence {
  const byObject = groupBy(newestFirst(warnings), ({ involvedObject }) => involvedObject.uid ?? "");
  const unready = nodes.filter((node) => !isNodeReady(node));
  return {
    now,
    warningOf: ({ metadata }, reason = /./) =>
      byObject.get(metadata.uid)?.find((event) => reason.test(event.reason ?? "")),
    unreadyNodes: new Set(unready.map(({ metadata }) => metadata.name)),
  };
}
