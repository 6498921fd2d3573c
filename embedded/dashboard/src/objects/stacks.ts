// The Stack object, as src/model/stack/kind.rs defines it.
import { requestJson, sleep } from "@/api/client";
import { type Resource, resourceUrl } from "@/api/resources";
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

export interface Stack extends KubeObject {
  status?: {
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
