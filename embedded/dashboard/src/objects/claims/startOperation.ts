// Asks the cluster to do something with a claim's data.
import { request } from "@/api/client";
import { FIELD_MANAGER } from "@/api/objects";
import { VOLUME_OPERATIONS, apiVersionOf, resourceUrl } from "@/api/resources";
import type { PersistentVolumeClaim, VolumeOperation } from "@/api/types";

export async function startOperation(
  { metadata }: PersistentVolumeClaim,
  spec: Omit<VolumeOperation["spec"], "claim">,
): Promise<void> {
  await request(resourceUrl(VOLUME_OPERATIONS, metadata.namespace), {
    method: "POST",
    query: { fieldManager: FIELD_MANAGER },
    body: {
      apiVersion: apiVersionOf(VOLUME_OPERATIONS),
      kind: VOLUME_OPERATIONS.kind,
      metadata: { generateName: `${spec.type.toLowerCase()}-` },
      spec: { ...spec, claim: metadata.name },
    },
  });
}
