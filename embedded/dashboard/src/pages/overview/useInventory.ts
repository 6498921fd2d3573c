// Watches the objects that the overview counts.
import { useList } from "@/api/hooks";
import { EVENTS, NODES, PODS } from "@/api/resources";
import { useApplications } from "../applications/hooks";

export function useInventory(namespace: string) {
  const report = useApplications(namespace);
  const pods = useList(PODS, { namespace });
  const nodes = useList(NODES);
  const warnings = useList(EVENTS, { namespace, fieldSelector: "type=Warning" });

  const data =
    pods.data && !nodes.loading
      ? { pods: pods.data, nodes: nodes.data, warnings, report }
      : undefined;

  return { data, error: pods.error, loading: !data && !pods.error };
}

export type Overview = NonNullable<ReturnType<typeof useInventory>["data"]>;
