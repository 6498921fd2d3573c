// The cluster that the dashboard shows. Members of a federation are reached through the hub's proxy.
import type { Resource } from "./resources";
import type { Condition, KubeObject } from "./types";

export interface Cluster extends KubeObject {
  spec?: { hub?: boolean };
  status?: {
    conditions?: Condition[];
    version?: string;
    nodes?: number;
    readyNodes?: number;
    allocatable?: Record<string, string>;
    requested?: Record<string, string>;
  };
}

export const CLUSTERS: Resource<Cluster> = {
  group: "federation.clusterd.io",
  version: "v1alpha1",
  plural: "clusters",
  kind: "Cluster",
  namespaced: false,
};

/**
 * The selected member, or "" for the cluster that serves the dashboard. Switching loads the page again,
 * so that no cached object and no running action can end up in another cluster.
 */
export const member =
  typeof location === "undefined"
    ? ""
    : (new URLSearchParams(location.search).get("cluster") ?? "");

/** Returns the path at which the selected cluster serves an API path. */
export function clusterPath(path: string): string {
  if (!member) return path;
  const { group, version, plural } = CLUSTERS;
  return `/apis/${group}/${version}/${plural}/${encodeURIComponent(member)}/proxy${path}`;
}

/** Returns what `member` is while this cluster is selected. */
export function memberName({ spec, metadata }: Cluster): string {
  return spec?.hub ? "" : metadata.name;
}
