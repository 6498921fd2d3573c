// Requests that remove a pod. They spare a successor of the same name, as a StatefulSet creates.
import { request } from "@/api/client";
import { PODS, objectUrl } from "@/api/resources";
import type { KubeObject } from "@/api/types";

export async function deletePod(pod: KubeObject, signal: AbortSignal): Promise<void> {
  const body = { preconditions: { uid: pod.metadata.uid } };
  await request(objectUrl(PODS, pod), { method: "DELETE", body, signal });
}

export async function evictPod(pod: KubeObject, signal: AbortSignal): Promise<void> {
  const { name, namespace, uid } = pod.metadata;
  const body = {
    apiVersion: "policy/v1",
    kind: "Eviction",
    metadata: { name, namespace },
    deleteOptions: { preconditions: { uid } },
  };
  await request(objectUrl(PODS, pod, "eviction"), { method: "POST", body, signal });
}
