// The resources that the server offers, and their URLs.
import { Store, useStore } from "@/store";
import { requestJson } from "./client";
import type * as types from "./types";

export interface Resource<T = types.KubeObject> {
  group: string;
  version: string;
  plural: string;
  kind: string;
  namespaced: boolean;
  /** Never set. It gives the hooks the type of the objects. */
  objectType?: T;
}

export interface ServedResource extends Resource {
  verbs: string[];
  shortNames: string[];
  subresources: string[];
}

function builtIn<T>(group: string, plural: string, kind: string, namespaced = true): Resource<T> {
  return { group, version: "v1", plural, kind, namespaced };
}

export const SYSTEM_NAMESPACE = "kube-system";

export const PODS = builtIn<types.Pod>("", "pods", "Pod");
export const NODES = builtIn<types.Node>("", "nodes", "Node", false);
export const NAMESPACES = builtIn<types.Namespace>("", "namespaces", "Namespace", false);
export const EVENTS = builtIn<types.Event>("", "events", "Event");
export const SERVICES = builtIn<types.Service>("", "services", "Service");
export const SECRETS = builtIn<types.KubeObject>("", "secrets", "Secret");
export const SERVICE_ACCOUNTS = builtIn<types.KubeObject>("", "serviceaccounts", "ServiceAccount");
export const CONFIG_MAPS = builtIn<types.ConfigMap>("", "configmaps", "ConfigMap");
export const PVCS = builtIn<types.PersistentVolumeClaim>(
  "",
  "persistentvolumeclaims",
  "PersistentVolumeClaim",
);
export const PVS = builtIn<types.PersistentVolume>(
  "",
  "persistentvolumes",
  "PersistentVolume",
  false,
);
export const STORAGE_CLASSES = builtIn<types.StorageClass>(
  "storage.k8s.io",
  "storageclasses",
  "StorageClass",
  false,
);
export const VOLUME_BACKUPS: Resource<types.VolumeBackup> = {
  ...builtIn("storage.clusterd.io", "volumebackups", "VolumeBackup"),
  version: "v1alpha1",
};
export const VOLUME_OPERATIONS: Resource<types.VolumeOperation> = {
  ...builtIn("storage.clusterd.io", "volumeoperations", "VolumeOperation"),
  version: "v1alpha1",
};
export const INGRESSES = builtIn<types.Ingress>("networking.k8s.io", "ingresses", "Ingress");
export const INGRESS_CLASSES = builtIn<types.KubeObject>(
  "networking.k8s.io",
  "ingressclasses",
  "IngressClass",
  false,
);
export const POD_METRICS: Resource = {
  ...builtIn("metrics.k8s.io", "pods", "PodMetrics"),
  version: "v1beta1",
};
export const DEPLOYMENTS = builtIn<types.Deployment>("apps", "deployments", "Deployment");
export const REPLICA_SETS = builtIn<types.ReplicaSet>("apps", "replicasets", "ReplicaSet");
export const STATEFUL_SETS = builtIn<types.StatefulSet>("apps", "statefulsets", "StatefulSet");
export const DAEMON_SETS = builtIn<types.DaemonSet>("apps", "daemonsets", "DaemonSet");
export const CONTROLLER_REVISIONS = builtIn<types.ControllerRevision>(
  "apps",
  "controllerrevisions",
  "ControllerRevision",
);
export const JOBS = builtIn<types.Job>("batch", "jobs", "Job");
export const CRON_JOBS = builtIn<types.CronJob>("batch", "cronjobs", "CronJob");
export const HPAS: Resource<types.HorizontalPodAutoscaler> = {
  ...builtIn("autoscaling", "horizontalpodautoscalers", "HorizontalPodAutoscaler"),
  version: "v2",
};

interface DiscoveredResource {
  resource: string;
  responseKind?: { kind: string };
  scope: string;
  verbs?: string[];
  shortNames?: string[];
  subresources?: { subresource: string }[];
}

interface Discovery {
  items?: {
    metadata?: { name?: string };
    versions?: { version: string; resources?: DiscoveredResource[] }[];
  }[];
}

/** Every served resource once, in its preferred version. The core group comes first. */
export const servedResources = new Store<ServedResource[]>([]);

export async function discover(signal?: AbortSignal): Promise<void> {
  const accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
  const read = (path: string) => requestJson<Discovery>(path, { accept, signal });
  const documents = await Promise.all([read("/api"), read("/apis")]);
  const found = new Map<string, ServedResource>();
  for (const { metadata, versions = [] } of documents.flatMap(({ items }) => items ?? [])) {
    for (const { version, resources } of versions) {
      for (const entry of resources ?? []) {
        const resource = {
          group: metadata?.name ?? "",
          version,
          plural: entry.resource,
          kind: entry.responseKind?.kind ?? "",
          namespaced: entry.scope === "Namespaced",
          verbs: entry.verbs ?? [],
          shortNames: entry.shortNames ?? [],
          subresources: entry.subresources?.map(({ subresource }) => subresource) ?? [],
        };
        const id = resourceId(resource);
        if (resource.kind && !found.has(id)) found.set(id, resource);
      }
    }
  }
  const all = [...found.values()];
  if (JSON.stringify(all) !== JSON.stringify(servedResources.get())) servedResources.set(all);
}

/** Returns the name that kubectl accepts, such as "pods" or "deployments.apps". */
export function resourceId({ plural, group }: Resource<unknown>): string {
  return group ? `${plural}.${group}` : plural;
}

export function apiVersionOf({ group, version }: Resource<unknown>): string {
  return group ? `${group}/${version}` : version;
}

export function findResource(id: string): ServedResource | undefined {
  return servedResources.get().find((resource) => resourceId(resource) === id);
}

/** Finds a kind in the group of `apiVersion`, or in any group if that is missing. */
export function findKind(apiVersion: string | undefined, kind: string): ServedResource | undefined {
  const group = apiVersion?.includes("/") ? apiVersion.split("/")[0] : "";
  return servedResources
    .get()
    .find((resource) => resource.kind === kind && (!apiVersion || resource.group === group));
}

export function isOneOf(resource: Resource<unknown>, ...others: Resource<unknown>[]): boolean {
  return others.some((other) => resourceId(other) === resourceId(resource));
}

export function useIsServed(resource: Resource<unknown>): boolean {
  return isOneOf(resource, ...useStore(servedResources));
}

export function resourceUrl(
  resource: Resource<unknown>,
  namespace = "",
  name = "",
  subresource = "",
): string {
  const root = resource.group ? ["apis", resource.group] : ["api"];
  const scope = resource.namespaced && namespace ? ["namespaces", namespace] : [];
  const segments = [...root, resource.version, ...scope, resource.plural, name, subresource];
  return `/${segments.filter(Boolean).map(encodeURIComponent).join("/")}`;
}

export function objectUrl(
  resource: Resource<unknown>,
  { metadata }: types.KubeObject,
  subresource = "",
): string {
  return resourceUrl(resource, metadata.namespace, metadata.name, subresource);
}
