// Saved charts are ConfigMaps, so that they are shared, backed up and covered by RBAC.
import type { ConfigMap } from "@/api/types";
import type { Unit } from "../shared/Chart";

/** The label's value is the version of the format. */
const LABEL = "clusterd.io/chart";
const VERSION = "v1";
export const CHART_SELECTOR = `${LABEL}=${VERSION}`;

export const CHART_UNITS = [
  "number",
  "cores",
  "bytes",
  "bytesPerSecond",
  "perSecond",
  "seconds",
  "ratio",
] as const satisfies Unit[];

export interface SavedChart {
  title: string;
  query: string;
  unit: (typeof CHART_UNITS)[number];
  /** The namespace that the query is limited to, or "" for all that the reader may see. */
  namespace: string;
}

export function storageNamespace(namespace: string): string {
  return namespace || "default";
}

export function toConfigMap({ title, query, unit, namespace }: SavedChart) {
  return {
    apiVersion: "v1",
    kind: "ConfigMap",
    metadata: { generateName: "chart-", labels: { [LABEL]: VERSION } },
    data: { title, query, unit, scope: namespace ? "namespace" : "cluster" },
  };
}

/** People also write these ConfigMaps themselves, so everything but the query has a default. */
export function fromConfigMap({ metadata, data = {} }: ConfigMap): SavedChart {
  return {
    title: data.title || metadata.name,
    query: data.query ?? "",
    unit: CHART_UNITS.find((unit) => unit === data.unit) ?? "number",
    namespace: data.scope === "cluster" ? "" : (metadata.namespace ?? ""),
  };
}
