// The clusters of the federation, as the hub lists them.
import { CLUSTERS, type Cluster, member } from "@/api/cluster";
import { type Loaded, useList } from "@/api/hooks";
import { isOneOf, servedResources } from "@/api/resources";
import { useStore } from "@/store";

/** Loads nothing without federation. */
export function useClusters(): Loaded<Cluster[]> {
  const isHub = useStore(servedResources).some((resource) => isOneOf(resource, CLUSTERS));
  return useList(member || isHub ? CLUSTERS : undefined, { onHub: true });
}
