// A StatefulSet replaces no pod that is not ready, so its rollback has to delete such pods.
import { requestJson, sleep } from "@/api/client";
import { deleteObject } from "@/api/objects";
import { PODS, type Resource, objectUrl, resourceUrl } from "@/api/resources";
import { type KubeObject, type Pod, fieldAt } from "@/api/types";
import { hasCondition } from "@/pages/shared/pods";
import { isOwnedBy, podSelection } from "../workloads";

const POLLS_MAX = 20;
const POLL_MS = 500;

/** Returns the revision that new pods get, once the controller has seen the StatefulSet's last change. */
async function updateRevision(resource: Resource, set: KubeObject): Promise<unknown> {
  for (let poll = 0; poll < POLLS_MAX; poll++) {
    const current = await requestJson<KubeObject>(objectUrl(resource, set));
    if (fieldAt(current, "status", "observedGeneration") === current.metadata.generation)
      return fieldAt(current, "status", "updateRevision");
    await sleep(POLL_MS);
  }
  return undefined;
}

/** Deletes the pods of a StatefulSet that are not ready and have another template than the current one. */
export async function deleteStuckPods(resource: Resource, set: KubeObject): Promise<void> {
  const revision = await updateRevision(resource, set);
  if (!revision) return;

  const query = { labelSelector: podSelection(resource, set)?.labelSelector };
  const url = resourceUrl(PODS, set.metadata.namespace);
  const { items } = await requestJson<{ items: Pod[] }>(url, { query });

  for (const pod of items) {
    const isOutdated = pod.metadata.labels?.["controller-revision-hash"] !== revision;
    if (isOwnedBy(pod, set) && isOutdated && !hasCondition(pod, "Ready"))
      await deleteObject(PODS, pod);
  }
}
