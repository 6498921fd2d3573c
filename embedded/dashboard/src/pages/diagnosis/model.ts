// The server's diagnosis, as src/model/finding.rs defines it. The dashboard has no rules of its own.
import type { ApiError } from "@/api/client";
import type { ObjectRef } from "@/router";
import type { Verdict } from "@/status";
import { refKey } from "../shared/pods";
import { reasonTitle } from "./reasons";

export interface ContainerLog {
  pod: string;
  container: string;
  previous: boolean;
  /** The lines from the time of the errors. */
  lines?: string[];
}

export interface Finding {
  severity: "broken" | "degraded" | "risk";
  /** The symptom. */
  reason: string;
  /** The reason behind the symptom, if a log or a measurement has confirmed one. */
  cause?: string;
  /** Missing for the whole cluster. */
  subject?: ObjectRef;
  /** The other objects that fail because of it. */
  affects?: ObjectRef[];
  summary: string;
  evidence: string[];
  advice: string;
  command: string;
  since?: string;
  pods?: string[];
  log?: ContainerLog;
  /** A risk that is shown only on request. */
  isMinor?: boolean;
}

export interface Report {
  /** The most urgent come first. */
  findings: Finding[];
  /** Risks that the operator has accepted. */
  accepted?: Finding[];
  omitted: number;
  notChecked: string[];
}

export interface Step {
  name: string;
  outcome: "passed" | "failed" | "notChecked";
  subject?: ObjectRef;
  detail: string;
}

export interface Explanation {
  steps: Step[];
  /** The first is the cause. */
  findings: Finding[];
  related: ObjectRef[];
}

export const SEVERITY_TONES = { broken: "error", degraded: "warn", risk: "info" } as const;

export function isProblem({ severity }: Finding): boolean {
  return severity !== "risk";
}

/** Whether a hint says no more than the problem whose cause it has become. */
export function isRepeatedHint(finding: Finding): boolean {
  return !isProblem(finding) && finding.cause !== undefined;
}

export function verdictOf({ reason, cause, severity }: Finding): Verdict {
  return { text: reasonTitle(reason, cause), tone: SEVERITY_TONES[severity] };
}

/** Returns the `refKey` of each object that a finding is about. */
export function keysOf({ subject, affects = [], pods = [] }: Finding): string[] {
  const podRefs = pods.map((name) => ({ kind: "Pod", namespace: subject?.namespace, name }));
  return [subject ?? [], affects, podRefs].flat().map(refKey);
}

/** Returns the most urgent problem of each object, by its `refKey`. */
export function verdictsOf<T extends Pick<Report, "findings">>(
  report: T | undefined,
): ReadonlyMap<string, Verdict> {
  const verdicts = new Map<string, Verdict>();
  for (const finding of report?.findings.filter(isProblem) ?? []) {
    for (const key of keysOf(finding)) {
      if (!verdicts.has(key)) verdicts.set(key, verdictOf(finding));
    }
  }
  return verdicts;
}

/**
 * Whether the server has no such API, as opposed to no such object. A server that does not know a
 * path refuses it to all but administrators, and so does a hub for its members.
 */
export function isUnserved(error: ApiError | undefined): boolean {
  if (error?.code === 403) return /cannot get path/.test(error.message);
  if (error?.code !== 404) return false;
  return !error.reason || error.message.includes("could not find the requested resource");
}
