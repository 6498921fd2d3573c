// Facts about pods that several pages derive: owners, readiness, selection and resources.
import {
  type Condition,
  type Container,
  type KubeObject,
  type Pod,
  type PodSpec,
  type Service,
  fieldAt,
} from "@/api/types";
import { parseQuantity } from "@/format";
import type { ObjectRef } from "@/router";
import { matchesSelector } from "@/status";

export function refOf({ apiVersion, kind, metadata }: KubeObject): ObjectRef {
  return { apiVersion, kind, namespace: metadata.namespace, name: metadata.name };
}

export function refKey({ kind, namespace = "", name }: ObjectRef): string {
  return `${kind}/${namespace}/${name}`;
}

export function conditionOf(object: KubeObject, type: string): Condition | undefined {
  const conditions = fieldAt(object, "status", "conditions");
  return Array.isArray(conditions)
    ? (conditions as Condition[]).find((one) => one.type === type)
    : undefined;
}

export function hasCondition(object: KubeObject, type: string): boolean {
  return conditionOf(object, type)?.status === "True";
}

/** A dead host's node keeps its Ready condition for almost a minute. */
export function isNodeReady(node: KubeObject): boolean {
  return hasCondition(node, "Ready") && !hasCondition(node, "HostUnreachable");
}

export function isStopped({ metadata }: Pod): boolean {
  return metadata.annotations?.["clusterd.io/stopped"] !== undefined;
}

export function isFinished({ status }: Pod): boolean {
  return status?.phase === "Succeeded" || status?.phase === "Failed";
}

/** Returns the workload that manages a pod, or else the pod. A ReplicaSet gives way to its Deployment. */
export function workloadOf(pod: Pod): ObjectRef {
  const { namespace, ownerReferences, labels } = pod.metadata;
  const owner = ownerReferences?.find(({ controller }) => controller);
  if (!owner || owner.kind === "Node") return refOf(pod);
  const { apiVersion, kind, name } = owner;
  const suffix = `-${labels?.["pod-template-hash"]}`;
  return kind === "ReplicaSet" && name.endsWith(suffix)
    ? { apiVersion, kind: "Deployment", namespace, name: name.slice(0, -suffix.length) }
    : { apiVersion, kind, namespace, name };
}

export function groupBy<T>(
  items: Iterable<T>,
  keyOf: (item: T) => string | string[],
): Map<string, T[]> {
  const groups = new Map<string, T[]>();
  for (const item of items) {
    for (const key of [keyOf(item)].flat()) {
      const group = groups.get(key);
      if (group) group.push(item);
      else groups.set(key, [item]);
    }
  }
  return groups;
}

export function hasSelector({ spec }: Service): boolean {
  return spec?.type !== "ExternalName" && Object.keys(spec?.selector ?? {}).length > 0;
}

/** Indexes `pods` by label, and returns a function that finds the unfinished pods of a Service. */
export function servicePodFinder(pods: Pod[]): (service: Service) => Pod[] {
  const keys = (namespace = "", labels: Record<string, string> = {}) =>
    Object.entries(labels).map(([key, value]) => `${namespace} ${key}=${value}`);
  const unfinished = pods.filter((pod) => !isFinished(pod));
  const index = groupBy(unfinished, ({ metadata }) => keys(metadata.namespace, metadata.labels));
  return (service) => {
    const matchLabels = hasSelector(service) ? service.spec?.selector : {};
    const candidates = keys(service.metadata.namespace, matchLabels).map(
      (key) => index.get(key) ?? [],
    );
    const [fewest = []] = candidates.sort((a, b) => a.length - b.length);
    return fewest.filter((pod) => matchesSelector(pod.metadata.labels, { matchLabels }));
  };
}

export type ResourceName = "cpu" | "memory";

/** Returns the containers that run for as long as the pod does. */
export function longRunningContainers(spec: PodSpec | undefined): Container[] {
  const sidecars = spec?.initContainers?.filter(({ restartPolicy }) => restartPolicy === "Always");
  return [...(spec?.containers ?? []), ...(sidecars ?? [])];
}

/** A request and a limit. 0 means none. */
export interface Allocation {
  request: number;
  limit: number;
}

/** Returns the `resources` of a container or of a pod's spec. */
export function ownAllocation(
  holder: Container | PodSpec | undefined,
  name: ResourceName,
): Allocation {
  const read = (field: string) =>
    parseQuantity(fieldAt(holder, "resources", field, name) as string | undefined);
  return { request: read("requests"), limit: read("limits") };
}

/** The sum has a limit only if every part has one. */
export function sumAllocations(parts: Allocation[]): Allocation {
  const sum = (field: keyof Allocation) => parts.reduce((total, part) => total + part[field], 0);
  return {
    request: sum("request"),
    limit: parts.every(({ limit }) => limit > 0) ? sum("limit") : 0,
  };
}

export function podAllocation(spec: PodSpec | undefined, name: ResourceName): Allocation {
  const own = ownAllocation(spec, name);
  const sum = sumAllocations(longRunningContainers(spec).map((one) => ownAllocation(one, name)));
  return { request: own.request || sum.request, limit: own.limit || sum.limit };
}

/** Returns the total of the pods that occupy a node. */
export function totalAllocation(pods: Pod[], name: ResourceName): Allocation {
  const placed = pods.filter((pod) => pod.spec?.nodeName && !isFinished(pod));
  return sumAllocations(placed.map(({ spec }) => podAllocation(spec, name)));
}
