// Tells a workload's pods from other pods that have the same labels.
import { useMemo } from "react";
import { type Loaded, useTable } from "@/api/hooks";
import {
  DEPLOYMENTS,
  NODES,
  REPLICA_SETS,
  type Resource,
  SERVICES,
  isOneOf,
} from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { isOwnedBy, podSelection } from "../workloads";

/** For a user who may not list ReplicaSets: a Deployment names each after itself and a hash. */
function isNamedAfter({ metadata }: KubeObject, deployment: KubeObject): boolean {
  const replicaSet = `${deployment.metadata.name}-${metadata.labels?.["pod-template-hash"]}`;
  return metadata.ownerReferences?.some(({ name }) => name === replicaSet) ?? false;
}

/** Keeps those of `selected` that `object` owns. A Service or a node has all that it selects. */
export function useOwned<T extends KubeObject>(
  resource: Resource,
  object: KubeObject,
  selected: Loaded<T[]>,
): Loaded<T[]> {
  const isDeployment = isOneOf(resource, DEPLOYMENTS);
  const sets = useTable(isDeployment ? REPLICA_SETS : undefined, podSelection(resource, object));

  return useMemo(() => {
    if (isOneOf(resource, SERVICES, NODES)) return selected;
    if (sets.loading) return { ...selected, data: undefined, loading: true };

    const owners = isDeployment ? sets.data?.filter((set) => isOwnedBy(set, object)) : [object];
    const isOwn = (item: T) =>
      owners ? owners.some((owner) => isOwnedBy(item, owner)) : isNamedAfter(item, object);
    return { ...selected, data: selected.data?.filter(isOwn) };
  }, [resource, object, selected, sets, isDeployment]);
}
