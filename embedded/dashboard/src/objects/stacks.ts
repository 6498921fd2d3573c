// The Stack object, as src/model/stack/kind.rs defines it, and the request for a rollback.
import { requestJson } from "@/api/client";
import { patchObject } from "@/api/objects";
import { type Resource, objectUrl } from "@/api/resources";
import type { KubeObject } from "@/api/types";

export const STACK_LABEL = "stack.clusterd.io/name";
export const SERVICE_LABEL = "stack.clusterd.io/service";
const POLL_MS = 500;
/** After this many polls, the cluster is probably pulling an image, and goes on by itself. */
const POLLS_MAX = 60;

type Outcome = "Deploying" | "Succeeded" | "Failed" | "Refused" | "Overtaken";

export interface StackRevision {
  number: number;
  author: string;
  time: string;
  changes: string[];
  outcome: Outcome;
  /** A revision that was never accepted has none, and cannot be restored. */
  record?: object;
}

export interface Schedule {
  next?: string;
  running?: { time: string };
  last?: { time: string; result: "Succeeded" | "Failed" | "Missed" | "Stopped"; reason?: string };
}

export interface Stack extends KubeObject {
  status?: {
    history?: StackRevision[];
    rollbackTo?: number;
    /** These two have the labels of services. */
    schedules?: Record<string, Schedule>;
    stopped?: string[];
    deployment?: { generation: number; stage: string; outcome: Outcome; message: string };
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

/** Returns the revisions that a rollback can restore, newest first. */
export function restorable({ status }: Stack): StackRevision[] {
  const accepted = (status?.history ?? []).filter(({ record }) => record).reverse();
  return accepted.filter(({ number }, index) => index > 0 || number === status?.rollbackTo);
}

/** Submits what `ctl stack rollback` submits. Fails if the cluster refuses the rollback. */
export async function rollBackStack(stack: Stack, revision: number): Promise<void> {
  const { generation = 0, uid } = stack.metadata;
  const rollback = revision === stack.status?.rollbackTo ? {} : { to: revision };
  const operations = [
    { op: "test", path: "/metadata/uid", value: uid },
    { op: "test", path: "/metadata/generation", value: generation },
    { op: "add", path: "/spec", value: { request: `dashboard-${generation}`, rollback } },
  ];
  await patchObject({ resource: STACKS, object: stack }, operations, "json");

  for (let polls = 0; polls < POLLS_MAX; polls += 1) {
    const deployment = (await requestJson<Stack>(objectUrl(STACKS, stack))).status?.deployment;
    if (deployment && deployment.generation > generation && deployment.stage !== "Preparing") {
      if (deployment.outcome === "Refused") throw new Error(deployment.message);
      return;
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}
