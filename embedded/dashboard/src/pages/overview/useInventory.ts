// Watches the objects that the overview examines.
import { useMemo } from "react";
import { useList, useNow } from "@/api/hooks";
import {
  DAEMON_SETS,
  DEPLOYMENTS,
  EVENTS,
  HPAS,
  INGRESSES,
  JOBS,
  NODES,
  PODS,
  PVCS,
  SERVICES,
  STATEFUL_SETS,
} from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { findProblems } from "../problems/clusterProblems";
import { gatherEvidence } from "../problems/model";
import { useIngressHealth } from "../problems/useIngressHealth";

const concat = (...lists: (KubeObject[] | undefined)[]) => lists.flatMap((list) => list ?? []);

export function useInventory(namespace: string) {
  const scope = { namespace };
  const pods = useList(PODS, scope);
  const nodes = useList(NODES);
  const warnings = useList(EVENTS, { namespace, fieldSelector: "type=Warning" });
  const deployments = useList(DEPLOYMENTS, scope);
  const statefulSets = useList(STATEFUL_SETS, scope);
  const daemonSets = useList(DAEMON_SETS, scope);
  const jobs = useList(JOBS, scope);
  const services = useList(SERVICES, scope);
  const ingresses = useList(INGRESSES, scope);
  const claims = useList(PVCS, scope);
  const autoscalers = useList(HPAS, scope);
  const ingressHealth = useIngressHealth(ingresses.data, namespace);
  const now = useNow(5000);

  const data = useMemo(() => {
    const lists = {
      nodes,
      events: warnings,
      deployments,
      statefulsets: statefulSets,
      daemonsets: daemonSets,
      jobs,
      services,
      ingresses,
      persistentvolumeclaims: claims,
      horizontalpodautoscalers: autoscalers,
    };
    // A verdict from only some of the lists would be wrong for a moment.
    if (!pods.data || !ingressHealth || Object.values(lists).some(({ loading }) => loading))
      return undefined;
    const inventory = {
      pods: pods.data,
      workloads: concat(deployments.data, statefulSets.data, daemonSets.data),
      jobs: jobs.data ?? [],
      services: services.data,
      ingressProblems: ingressHealth.problems,
      others: concat(nodes.data, claims.data, autoscalers.data),
    };
    const problems = findProblems(
      inventory,
      gatherEvidence(warnings.data ?? [], nodes.data ?? [], now),
    );
    const unchecked = Object.entries(lists).flatMap(([name, { data }]) => (data ? [] : [name]));
    return { ...inventory, nodes: nodes.data, warnings, problems, unchecked };
  }, [
    pods.data,
    nodes,
    warnings,
    deployments,
    statefulSets,
    daemonSets,
    jobs,
    services,
    ingresses,
    claims,
    autoscalers,
    ingressHealth,
    now,
  ]);

  return { data, error: pods.error, loading: !data && !pods.error };
}

export type Overview = NonNullable<ReturnType<typeof useInventory>["data"]>;
