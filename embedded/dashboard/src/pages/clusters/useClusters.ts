// The clusters of the federation, as the hub lists them.
import { CLUSTERS, type Cluster, member } from "@/api/cluster";
import { type Loaded, useList } from "@/api/hooks";
import { isOneOf, servedResources } from "@/api/resources";
import { useStore } from "@/store";
import { conditionOf } from "../shared/pods";

/** Loads nothing without federation. */
export function useClusters(): Loaded<Cluster[]> {
  const isHub = useStore(servedResources).some((resource) => isOneOf(resource, CLUSTERS));
  return useList(member || isHub ? CLUSTERS : undefined, { onHub: true });
}

/** Returns why the selected member is not ready, if the hub reports that. */
export function useMemberFailure(): string | undefined {
  const cluster = useClusters().data?.find(({ metadata }) => metadata.name === member);
  const ready = cluster && conditionOf(cluster, "Ready");
  return ready?.status === "False" ? (ready.message ?? ready.reason) : undefined;
}
