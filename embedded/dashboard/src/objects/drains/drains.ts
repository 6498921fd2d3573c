// The NodeDrain kind. The cluster plans a drain and carries it out.
import { requestJson, sleep } from "@/api/client";
import { createObject, deleteObject } from "@/api/objects";
import { type Resource, resourceUrl } from "@/api/resources";
import type { KubeObject } from "@/api/types";

const PLAN_POLL_MS = 250;

export type Loss = "NoController" | "EmptyDir";

export interface DrainedPod {
  namespace: string;
  name: string;
  uid: string;
  action: "Evict" | "Skip" | "Block" | "Unplanned";
  losses?: Loss[];
  /** The PVCs whose data stays on the node, so that the pod's successor stays Pending. */
  localClaims?: string[];
  hasNoOtherNode?: boolean;
  state: "Waiting" | "Refused" | "Terminating" | "Evicted" | "Gone" | "Failed";
  message?: string;
}

interface DrainSpec {
  node: string;
  force?: boolean;
  deleteEmptyDirData?: boolean;
  confirmedPods?: string[];
  podSelector?: string;
  preview?: "Plan" | "DryRun";
  suspend?: boolean;
}

export interface NodeDrain extends KubeObject {
  spec: DrainSpec;
  status?: {
    phase?: "Pending" | "Running" | "Suspended" | "Succeeded" | "Failed" | "Cancelled";
    message?: string;
    pods?: DrainedPod[];
    errors?: string[];
  };
}

export const NODE_DRAINS: Resource<NodeDrain> = {
  group: "node.clusterd.io",
  version: "v1alpha1",
  plural: "nodedrains",
  kind: "NodeDrain",
  namespaced: false,
};

export const isFinished = ({ status }: NodeDrain) =>
  ["Succeeded", "Failed", "Cancelled"].includes(status?.phase ?? "");

/** Returns the pods of a drain, apart from those that belong to the node. */
export const affectedPods = ({ status }: NodeDrain) =>
  (status?.pods ?? []).filter(({ action }) => action !== "Skip");

export function submitDrain(spec: DrainSpec): Promise<NodeDrain> {
  const metadata = { generateName: "drain-" };
  return createObject(NODE_DRAINS, "", { metadata, spec: { ignoreDaemonSets: true, ...spec } });
}

/** Asks the cluster what a drain would do if the user accepted every loss. */
export async function loadPlan(node: string, signal: AbortSignal): Promise<DrainedPod[]> {
  let drain = await submitDrain({ node, preview: "Plan", force: true, deleteEmptyDirData: true });
  const url = resourceUrl(NODE_DRAINS, undefined, drain.metadata.name);

  try {
    while (!isFinished(drain)) {
      await sleep(PLAN_POLL_MS, signal);
      drain = await requestJson<NodeDrain>(url, { signal });
    }
  } finally {
    // The cluster deletes a preview by itself after a while, so a failure here loses nothing.
    await deleteObject(NODE_DRAINS, drain).catch(() => undefined);
  }

  if (drain.status?.phase !== "Succeeded") throw new Error(drain.status?.message);
  return affectedPods(drain);
}
