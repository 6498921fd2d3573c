// Finds the PVCs that are lost if an object is deleted, or if a StatefulSet is scaled down.
import { NAMESPACES, PVCS, PVS, type Resource, STATEFUL_SETS, isOneOf } from "@/api/resources";
import type { KubeObject, PersistentVolume, StatefulSet } from "@/api/types";

export interface ClaimSelection {
  namespace: string | undefined;
  includes: (claim: KubeObject) => boolean;
  /** The object is known to take PVCs with it, so a user who may not list them is warned. */
  isExpected: boolean;
  /** The PVC that is deleted itself, which needs no list. */
  own?: KubeObject;
}

export function boundClaim({ spec, status }: PersistentVolume) {
  return status?.phase === "Bound" ? spec?.claimRef : undefined;
}

/** Whether the PVC belongs to one of the StatefulSet's pods other than the first `kept`. */
function isOfLaterPod({ metadata }: KubeObject, set: StatefulSet, kept: number): boolean {
  const { volumeClaimTemplates = [], ordinals, replicas = 1 } = set.spec ?? {};
  const [, prefix, ordinal] = /^(.*)-(0|[1-9]\d*)$/.exec(metadata.name) ?? [];
  const position = Number(ordinal) - (ordinals?.start ?? 0);

  return (
    position >= kept &&
    position < Math.max(replicas, set.status?.replicas ?? 0) &&
    volumeClaimTemplates.some((one) => `${one.metadata?.name}-${set.metadata.name}` === prefix)
  );
}

function retentionPolicy(resource: Resource, object: StatefulSet) {
  const isSet = isOneOf(resource, STATEFUL_SETS);
  return isSet ? object.spec?.persistentVolumeClaimRetentionPolicy : undefined;
}

export function claimsDeletedWith(
  resource: Resource,
  object: KubeObject,
): ClaimSelection | undefined {
  const { namespace, name, uid } = object.metadata;
  const all = { includes: () => true, isExpected: true };
  if (isOneOf(resource, NAMESPACES)) return { ...all, namespace: name };
  if (isOneOf(resource, PVCS)) return { ...all, namespace, own: object };

  const bound = isOneOf(resource, PVS) && boundClaim(object);
  if (bound) {
    const includes = ({ metadata }: KubeObject) => metadata.name === bound.name;
    return { namespace: bound.namespace, includes, isExpected: true };
  }
  if (!namespace) return undefined;

  // The garbage collector deletes a PVC with its last owner, of whatever kind that is.
  const isOwned = ({ metadata: { ownerReferences = [] } }: KubeObject) =>
    ownerReferences.length > 0 && ownerReferences.every((owner) => owner.uid === uid);
  const isExpected = retentionPolicy(resource, object)?.whenDeleted === "Delete";
  const includes = (claim: KubeObject) =>
    isOwned(claim) || (isExpected && isOfLaterPod(claim, object, 0));
  return { namespace, includes, isExpected };
}

export function claimsDeletedByScaling(
  resource: Resource,
  object: StatefulSet,
  replicas: number,
): ClaimSelection | undefined {
  if (retentionPolicy(resource, object)?.whenScaled !== "Delete") return undefined;

  return {
    namespace: object.metadata.namespace,
    includes: (claim) => isOfLaterPod(claim, object, replicas),
    isExpected: replicas < (object.spec?.replicas ?? 1),
  };
}
