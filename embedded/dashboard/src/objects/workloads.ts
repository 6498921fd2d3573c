// Finds the pods and the pod template of an object.
import {
  CRON_JOBS,
  DAEMON_SETS,
  DEPLOYMENTS,
  JOBS,
  PODS,
  REPLICA_SETS,
  type Resource,
  SERVICES,
  STATEFUL_SETS,
  isOneOf,
  resourceId,
} from "@/api/resources";
import { type KubeObject, type LabelSelector, type PodSpec, fieldAt } from "@/api/types";
import type { Selection } from "@/api/watch";
import { selectorText } from "@/status";

/** The kinds that keep revisions of their pod template. */
export const ROLLING = [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS];
export const WORKLOADS = [...ROLLING, REPLICA_SETS, JOBS];

/** Returns the selection of a workload's or Service's pods, if it has any. */
export function podSelection(resource: Resource, object: KubeObject): Selection | undefined {
  const hasLabelMap =
    isOneOf(resource, SERVICES) || resourceId(resource) === "replicationcontrollers";
  if (!hasLabelMap && !isOneOf(resource, ...WORKLOADS)) return undefined;
  const selector = fieldAt(object, "spec", "selector");
  const labelSelector = selectorText(
    (hasLabelMap ? { matchLabels: selector } : selector) as LabelSelector,
  );
  return labelSelector ? { namespace: object.metadata.namespace, labelSelector } : undefined;
}

export function podSpecOf(resource: Resource, object: KubeObject): PodSpec | undefined {
  const at = (...path: string[]) => fieldAt(object, ...path, "spec") as PodSpec | undefined;
  if (isOneOf(resource, PODS)) return at();
  if (isOneOf(resource, CRON_JOBS)) return at("spec", "jobTemplate", "spec", "template");
  return isOneOf(resource, ...WORKLOADS) ? at("spec", "template") : undefined;
}

/** Returns the PVCs, or a StatefulSet's templates for them, that a container mounts for writing. */
export function writtenClaims(resource: Resource, object: KubeObject): string[] {
  const { containers = [], initContainers = [], volumes = [] } = podSpecOf(resource, object) ?? {};
  const templates = (fieldAt(object, "spec", "volumeClaimTemplates") ?? []) as KubeObject[];
  const mounts = [...containers, ...initContainers].flatMap((one) => one.volumeMounts ?? []);
  const isWritten = (volume: string) => mounts.some((one) => one.name === volume && !one.readOnly);

  return [
    ...volumes.flatMap(({ name, persistentVolumeClaim: claim }) =>
      claim && !claim.readOnly && isWritten(name) ? claim.claimName : [],
    ),
    ...templates.map(({ metadata }) => metadata.name).filter(isWritten),
  ];
}

export function isOwnedBy({ metadata }: KubeObject, owner: KubeObject): boolean {
  return metadata.ownerReferences?.some(({ uid }) => uid === owner.metadata.uid) ?? false;
}
