// The CPU and memory columns of a list of pods.
import { requestJson } from "@/api/client";
import { useAsync } from "@/api/hooks";
import { POD_METRICS, resourceUrl, useIsServed } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import type { Selection, TableRow } from "@/api/watch";
import { formatBytes, formatCores, parseQuantity } from "@/format";
import { defineMessages, useTranslated } from "@/i18n";
import type { Column } from "@/ui";

const m = defineMessages({ cpu: ["CPU", "CPU"], memory: ["Memory", "内存"] });

const REFRESH_MS = 15_000;
const RESOURCES = ["cpu", "memory"] as const;
const FORMATS = { cpu: formatCores, memory: formatBytes };

type ResourceName = (typeof RESOURCES)[number];

interface PodMetrics extends KubeObject {
  containers?: { usage?: Partial<Record<ResourceName, string>> }[];
}

const keyOf = ({ metadata }: KubeObject) => `${metadata.namespace}/${metadata.name}`;

/** The metrics API cannot select by node, so a field selector is left out. */
async function loadMetrics({ namespace, labelSelector }: Selection, signal: AbortSignal) {
  const url = resourceUrl(POD_METRICS, namespace);
  const list = await requestJson<{ items?: PodMetrics[] }>(url, {
    query: { labelSelector },
    signal,
  });
  return new Map(list.items?.map((item) => [keyOf(item), item]));
}

function usageColumn(name: ResourceName, metrics?: Map<string, PodMetrics>): Column<TableRow> {
  const usageOf = (row: TableRow) =>
    metrics
      ?.get(keyOf(row))
      ?.containers?.reduce((sum, { usage }) => sum + parseQuantity(usage?.[name]), 0);

  return {
    title: m[name],
    align: "right",
    width: 8,
    sort: (row) => usageOf(row) ?? -1,
    cell: (row) => {
      const usage = usageOf(row);
      return usage === undefined ? <span className="muted">–</span> : FORMATS[name](usage);
    },
  };
}

/** Returns no columns if the user cannot read the metrics API. */
export function useUsageColumns(selection: Selection): Column<TableRow>[] {
  const isUsed = useIsServed(POD_METRICS);
  const { data, error } = useAsync(
    async (signal) => (isUsed ? loadMetrics(selection, signal) : undefined),
    [isUsed, selection.namespace, selection.labelSelector],
    isUsed ? REFRESH_MS : undefined,
  );

  return useTranslated(() => {
    if (!isUsed || error?.code === 403) return [];
    // After a failed refresh, the old numbers would pass for current ones.
    return RESOURCES.map((name) => usageColumn(name, error ? undefined : data));
  }, [isUsed, data, error]);
}
