// Loads the applications, and the objects of one. With the same `scope`, they share their watches.
import { useEffect } from "react";
import { useList } from "@/api/hooks";
import {
  CRON_JOBS,
  DAEMON_SETS,
  DEPLOYMENTS,
  JOBS,
  PODS,
  REPLICA_SETS,
  type Resource,
  STATEFUL_SETS,
} from "@/api/resources";
import type { KubeObject, Pod } from "@/api/types";
import { type Stack, findStack, useStacks } from "@/objects/stacks";
import { podSpecOf } from "@/objects/workloads";
import { useDiagnosis } from "../diagnosis/hooks";
import { refKey, refOf, workloadOf } from "../shared/pods";
import { replicaCounts } from "../shared/replicas";
import type { Application, ApplicationReport } from "./model";

const SETTLE_MS = 1500;

export interface Workload {
  resource: Resource;
  object: KubeObject;
}

/** Loads nothing without a namespace. "" selects all. */
export function useApplications(namespace: string | undefined) {
  const query = namespace === undefined ? undefined : { namespace, applications: true };
  return useDiagnosis<ApplicationReport>("status", query);
}

/** Returns the application's objects of one kind. */
export function useMembers<T extends KubeObject>(
  { objects }: Application,
  resource: Resource<T>,
  scope: string,
): T[] {
  const keys = new Set(objects.filter(({ kind }) => kind === resource.kind).map(refKey));
  const all = useList(keys.size > 0 ? resource : undefined, { namespace: scope }).data ?? [];
  return all.filter((object) => keys.has(refKey(refOf(object))));
}

function useKind(application: Application, resource: Resource, scope: string): Workload[] {
  return useMembers(application, resource, scope).map((object) => ({ resource, object }));
}

export function isMain({ mainWorkload }: Application, { object }: Workload): boolean {
  return mainWorkload !== undefined && refKey(mainWorkload) === refKey(refOf(object));
}

/** The main workload comes first. */
export function useWorkloads(application: Application, scope: string): Workload[] {
  const all = [
    ...useKind(application, DEPLOYMENTS, scope),
    ...useKind(application, STATEFUL_SETS, scope),
    ...useKind(application, DAEMON_SETS, scope),
    ...useKind(application, REPLICA_SETS, scope),
    ...useKind(application, CRON_JOBS, scope),
    ...useKind(application, JOBS, scope),
    ...useKind(application, PODS, scope),
  ];
  return all.sort((a, b) => Number(isMain(application, b)) - Number(isMain(application, a)));
}

/** Returns the Stack of an application that is one. */
export function useStack({ kind, namespace, name }: Application, scope: string) {
  return findStack(useStacks(kind === "stack" ? scope : undefined).data, namespace, name);
}

/** Calls `reload` soon after a rollout has made a step, so that its result shows before the next poll. */
export function useReloadOnChange(
  workloads: Workload[],
  stack: Stack | undefined,
  reload: () => void,
): void {
  const progress =
    workloads
      .map(({ object }) => [object.metadata.generation, replicaCounts(object).ready])
      .join() + [stack?.status?.state, stack?.status?.deployment?.stage].join();
  useEffect(() => {
    const timer = setTimeout(reload, SETTLE_MS);
    return () => clearTimeout(timer);
  }, [progress, reload]);
}

export function usePods({ namespace, objects }: Application): Pod[] {
  const keys = new Set(objects.map(refKey));
  const isOwn = (pod: Pod) => {
    const owner = workloadOf(pod);
    // A CronJob names its Jobs after itself and the time.
    const cronJob = {
      ...owner,
      kind: "CronJob",
      name: owner.name.replace(/-(manual-\w+|\d+)$/, ""),
    };
    return keys.has(refKey(owner)) || (owner.kind === "Job" && keys.has(refKey(cronJob)));
  };
  return useList(PODS, { namespace }).data?.filter(isOwn) ?? [];
}

export function imagesOf({ resource, object }: Workload): string[] {
  return podSpecOf(resource, object)?.containers.flatMap(({ image }) => image ?? []) ?? [];
}
