// The Stack object, as src/model/stack/kind.rs defines it.
import { requestJson, sleep } from "@/api/client";
import { useList } from "@/api/hooks";
import { patchObject } from "@/api/objects";
import { type Resource, resourceUrl, useIsServed } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import type { ObjectRef } from "@/router";

export const STACK_LABEL = "stack.clusterd.io/name";
export const SERVICE_LABEL = "stack.clusterd.io/service";
const POLL_MS = 500;
/** After this many polls, the cluster is probably pulling an image, and goes on by itself. */
const POLLS_MAX = 60;

type Outcome = "Deploying" | "Succeeded" | "Failed" | "Refused" | "Overtaken";

export interface Schedule {
  next?: string;
  running?: { time: string };
  last?: { time: string; result: "Succeeded" | "Failed" | "Missed" | "Stopped"; reason?: string };
}

export interface ServiceProgress {
  phase:
    | "Waiting"
    | "Starting"
    | "Started"
    | "Ready"
    | "Completed"
    | "Failed"
    | "Skipped"
    | "Stopping"
    | "Stopped";
  message: string;
  /** The pod whose log tells why the service does not run. */
  pod?: string;
}

interface Submission {
  generation: number;
  time: string;
  user: string;
}

/** What a deployment and an operation have in common. */
interface Progress {
  generation: number;
  author: Submission;
  message: string;
  services?: Record<string, ServiceProgress>;
}

export interface Rollout extends Progress {
  revision: number;
  stage: string;
  outcome: Outcome;
  /** Missing until the cluster has accepted the request. */
  record?: unknown;
  notes?: string[];
  warnings?: string[];
}

export interface Operation extends Progress {
  action: "stop" | "start" | "restart";
  outcome: "InProgress" | "Succeeded" | "Failed";
}

export interface Commit {
  id: string;
  subject?: string;
}

/** A stack's data as a revision has left it. */
export interface SavedData {
  time: string;
  contents: string[];
  leftOut?: string[];
  bytes?: number;
  expires?: string;
  isGone?: boolean;
}

export interface StackRevision {
  number: number;
  author: string;
  time: string;
  changes: string[];
  outcome: Outcome;
  message?: string;
  commit?: Commit;
  /** The revision that this one restores, if it is a rollback. */
  restores?: number;
  data?: SavedData;
  /** Missing for a revision that was never accepted. */
  record?: unknown;
}

export interface ImageCheck {
  state: "NotChecked" | "UpToDate" | "NewImage" | "CheckFailed" | "Skipped";
  message?: string;
  services: string[];
  update?: { id: string; caution?: string };
}

export interface GitStatus {
  source: { url: string; branch?: string; path?: string };
  author: Submission;
  credentials?: { publicKey?: string };
  commit?: Commit;
  state:
    | "Loading"
    | "NeedsVariables"
    | "NeedsApproval"
    | "Building"
    | "Deploying"
    | "Current"
    | "Failed";
  message?: string;
  missingVariables?: string[];
  waiting?: { commit: string; access: string[] };
  pollError?: string;
}

export interface Stack extends KubeObject {
  status?: {
    state?: string;
    observedGeneration?: number;
    revision?: number;
    /** These two have the labels of services. */
    schedules?: Record<string, Schedule>;
    stopped?: string[];
    deployment?: Rollout;
    operation?: Operation;
    /** Oldest first. */
    history?: StackRevision[];
    rollbackTo?: number;
    rollbackWithDataTo?: number;
    newImages?: { request?: string; checkedAt?: string; images?: Record<string, ImageCheck> };
    git?: GitStatus;
    /** The original of a staging copy. */
    copy?: { namespace: string; name: string };
  };
}

export const STACKS: Resource<Stack> = {
  group: "stack.clusterd.io",
  version: "v1alpha1",
  plural: "stacks",
  kind: "Stack",
  namespaced: true,
};

export function stackOf({ metadata }: KubeObject): string | undefined {
  return metadata.labels?.[STACK_LABEL];
}

/** Returns the name of a stack, which unlike that of its object may have underscores. */
export function stackName(stack: Stack): string {
  return stackOf(stack) ?? stack.metadata.name;
}

/** Returns the Stacks of a namespace, or for "" of all. A member of a federation may have no such kind. */
export function useStacks(namespace: string | undefined) {
  const isWanted = useIsServed(STACKS) && namespace !== undefined;
  return useList(isWanted ? STACKS : undefined, { namespace });
}

export function findStack(stacks: Stack[] | undefined, namespace: string, name: string) {
  return stacks?.find((one) => one.metadata.namespace === namespace && stackName(one) === name);
}

/** Replaces the spec. This fails if the stack has had another request since `stack` was read. */
export function submitRequest(stack: Stack, spec: object): Promise<void> {
  const operations = [
    { op: "test", path: "/metadata/generation", value: stack.metadata.generation },
    { op: "add", path: "/spec", value: { request: crypto.randomUUID(), ...spec } },
  ];
  return patchObject({ resource: STACKS, object: stack }, operations, "json");
}

/** Sets an annotation. Unlike a request, that overtakes no deployment. */
export function annotate(stack: Stack, key: string, value: string | null): Promise<void> {
  const metadata = { annotations: { [key]: value } };
  return patchObject({ resource: STACKS, object: stack }, { metadata });
}

/** Waits until the controller has checked the request of this generation, and fails if it refuses. */
export async function awaitAcceptance(stack: ObjectRef, generation: number): Promise<void> {
  const url = `${resourceUrl(STACKS, stack.namespace)}/${encodeURIComponent(stack.name)}`;

  for (let polls = 0; polls < POLLS_MAX; polls += 1) {
    const deployment = (await requestJson<Stack>(url)).status?.deployment;
    if (deployment && deployment.generation >= generation && deployment.stage !== "Preparing") {
      if (deployment.outcome === "Refused") throw new Error(deployment.message);
      return;
    }
    await sleep(POLL_MS);
  }
}
