// The Queues of the cluster.
import { type Loaded, useList } from "@/api/hooks";
import { isOneOf, servedResources } from "@/api/resources";
import { useStore } from "@/store";
import { QUEUES, type Queue } from "./queues";

/** Loads nothing if the cluster does not have the kind. */
export function useQueues(): Loaded<Queue[]> {
  const isServed = useStore(servedResources).some((resource) => isOneOf(resource, QUEUES));
  return useList(isServed ? QUEUES : undefined);
}
