// The queries of the usage charts for each kind of object.
import { type KubeObject, type Node, type Pod, type PodSpec, fieldAt } from "@/api/types";
import { parseQuantity } from "@/format";
import { defineMessages } from "@/i18n";
import type { ObjectRef } from "@/router";
import type { Unit } from "../shared/Chart";
import {
  type Allocation,
  type ResourceName,
  groupBy,
  longRunningContainers,
  ownAllocation,
  podAllocation,
  refOf,
  totalAllocation,
} from "../shared/pods";

const m = defineMessages({
  cpu: ["CPU", "CPU"],
  memory: ["Memory", "内存"],
  perPod: [
    (title: string) => `${title} per pod`,
    (title: string) => `每个 Pod 的${title.replace(/^\w/, " $&")}`,
  ],
  network: ["Network", "网络"],
  restarts: ["Container restarts", "容器重启次数"],
  fileSystems: ["File systems", "文件系统"],
  space: ["Space", "空间"],
  inodes: ["Files and directories", "文件和目录数"],
  capacity: ["Capacity", "容量"],
  used: ["Used", "已用"],
  total: ["Total", "总计"],
  host: ["Host", "主机"],
  pods: ["Pods", "Pod"],
  average: ["Average", "平均"],
  highest: ["Highest", "最高"],
  received: ["Received", "接收"],
  sent: ["Sent", "发送"],
  request: ["Request", "请求"],
  limit: ["Limit", "上限"],
  requests: ["Requests by status", "各状态码的请求速率"],
  requestsByRoute: ["Requests by host and path", "各主机和路径的请求速率"],
  latency: ["Response time", "响应时间"],
  median: ["Median", "中位数"],
  percentile95: ["95th percentile", "第 95 百分位"],
  responses: ["Response bodies", "响应正文流量"],
  noTraffic: [
    "They appear a minute after the first request, if clusterd serves the route.",
    "如果此路由由 clusterd 提供服务，数据会在首个请求约一分钟后出现。",
  ],
  requestsBySite: ["Requests by site", "各站点的请求速率"],
  errorsBySite: ["Share of server errors by site", "各站点的服务器错误比例"],
  latencyBySite: ["Response time by site, 95th percentile", "各站点的响应时间（第 95 百分位）"],
  volumes: ["Volumes, share used", "存储卷的使用比例"],
  noVolumes: ["A volume is measured while a pod mounts it.", "仅在有 Pod 挂载存储卷时测量用量。"],
  perNamespace: [
    (title: string) => `${title} per namespace`,
    (title: string) => `每个命名空间的${title.replace(/^\w/, " $&")}`,
  ],
  allocatable: ["Allocatable", "可分配"],
});

/** A rate needs several samples, and the default scrape interval is 30 s. */
const WINDOW = "2m";
/** A workload with more pods than this shows only their average and highest usage. */
const LINES_MAX = 12;
const RESOURCES = ["cpu", "memory"] as const;
const STATUS_COLORS = { "2xx": "--ok", "3xx": "--accent", "4xx": "--warn", "5xx": "--error" };
const UNITS = { cpu: "cores", memory: "bytes" } as const;

export interface ChartQuery {
  expression: string;
  /** The name of the line. Without it, each series is named by its label values. */
  label?: string;
  /** The colours of lines, by their names. See `Line`. */
  colors?: Record<string, string>;
}

export interface Threshold {
  label: string;
  /** 0 means that there is none. */
  value: number;
  color: string;
}

export interface ChartSpec {
  title: string;
  unit: Unit;
  queries: ChartQuery[];
  thresholds?: Threshold[];
  /** Says why there may be no samples. */
  emptyHint?: string;
}

/** Returns one expression for all lines of a chart. The label `line` tells its queries apart. */
export function combinedExpression({ queries }: ChartSpec): string {
  const named = ({ expression, label = "" }: ChartQuery) =>
    queries.length === 1
      ? expression
      : `label_replace(${expression}, "line", ${JSON.stringify(label)}, "line", "")`;
  return queries.map(named).join(" or ");
}

/** Whether a chart shows the same if the server reads only the series of `namespace`. */
export function isWithinNamespace({ queries }: ChartSpec, namespace: string): boolean {
  const matchers = [equal("namespace", namespace), oneOf("namespace", [namespace])];
  return queries.every(({ expression }) => matchers.some((one) => expression.includes(one)));
}

const equal = (label: string, value = "") => `${label}=${JSON.stringify(value)}`;
const matching = (label: string, pattern: string) => `${label}=~${JSON.stringify(pattern)}`;
const escapeName = (name: string) => name.replace(/[\\.+*?()|[\]{}^$]/g, "\\$&");
const oneOf = (label: string, values: string[]) =>
  matching(label, [...new Set(values)].map(escapeName).join("|"));

function containerUsage(name: ResourceName, ...matchers: string[]): string {
  const selector = `{${[...matchers, 'container!=""'].join(", ")}}`;
  return name === "cpu"
    ? `rate(container_cpu_usage_seconds_total${selector}[${WINDOW}])`
    : `container_memory_working_set_bytes${selector}`;
}

function hostUsage(name: ResourceName, ...matchers: string[]): string {
  const selector = matchers.length > 0 ? `{${matchers.join(", ")}}` : "";
  const busy = [...matchers, 'mode!~"idle|iowait|steal"'].join(", ");
  return name === "cpu"
    ? `sum(rate(node_cpu_seconds_total{${busy}}[${WINDOW}]))`
    : `sum(node_memory_MemTotal_bytes${selector} - node_memory_MemAvailable_bytes${selector})`;
}

function allocationThresholds({ request, limit }: Allocation): Threshold[] {
  return [
    { label: m.request, value: request, color: "--warn" },
    { label: m.limit, value: limit, color: "--error" },
  ];
}

export function allocatable(nodes: Node[], name: ResourceName): number {
  return nodes.reduce((sum, { status }) => sum + parseQuantity(status?.allocatable?.[name]), 0);
}

/** `filter` is appended to the selected series, to keep only some of them. */
function networkChart(prefix: string, matchers: string, filter = ""): ChartSpec {
  const rate = (direction: string) =>
    `sum(rate(${prefix}_network_${direction}_bytes_total{${matchers}}[${WINDOW}])${filter})`;
  const queries = [
    { label: m.received, expression: rate("receive") },
    { label: m.sent, expression: rate("transmit") },
  ];
  return { title: m.network, unit: "bytesPerSecond", queries };
}

function restartsChart(matchers: string, filter = ""): ChartSpec {
  const expression = `sum(kube_pod_container_status_restarts_total{${matchers}}${filter})`;
  return { title: m.restarts, unit: "count", queries: [{ label: m.total, expression }] };
}

function podCharts({ metadata, spec }: Pod): ChartSpec[] {
  const pod = `${equal("namespace", metadata.namespace)}, ${equal("pod", metadata.name)}`;
  const containers = longRunningContainers(spec);
  const isAlone = containers.length === 1;
  const charts = containers.flatMap((container) =>
    RESOURCES.map((name) => ({
      title: isAlone ? m[name] : `${m[name]} · ${container.name}`,
      unit: UNITS[name],
      // For some minutes after a restart there are two series, and their sum would be too high.
      queries: [
        {
          label: m.used,
          expression: `max(${containerUsage(name, pod, equal("container", container.name))})`,
        },
      ],
      thresholds: allocationThresholds(
        isAlone ? podAllocation(spec, name) : ownAllocation(container, name),
      ),
    })),
  );
  return [...charts, networkChart("container", pod), restartsChart(pod)];
}

/** The kinds that own their pods through objects of another kind, which are named NAME-SUFFIX. */
const INTERMEDIATE_KINDS: Record<string, string> = { Deployment: "ReplicaSet", CronJob: "Job" };

/** Returns a filter that keeps the series of the pods which some workloads had at each time. */
function ownedBy(namespace: string | undefined, workloads: KubeObject[]): string {
  const selectors = [...groupBy(workloads, ({ kind }) => kind)].map(([kind, group]) => {
    const names = `(${group.map(({ metadata }) => escapeName(metadata.name)).join("|")})`;
    const scope = equal("namespace", namespace);
    if (kind === "Pod") return `kube_pod_info{${scope}, ${matching("pod", names)}}`;

    const between = INTERMEDIATE_KINDS[kind];
    const owner = matching("owner_name", between ? `${names}-(manual-)?[^-]+` : names);
    return `kube_pod_owner{${scope}, ${equal("owner_kind", between ?? kind)}, ${owner}}`;
  });
  return ` and on (pod) (${selectors.join(" or ")})`;
}

function workloadCharts(workload: KubeObject): ChartSpec[] {
  const { namespace, name } = workload.metadata;
  const filter = ownedBy(namespace, [workload]);
  // This only narrows the selection. A generated pod name keeps at least this much of its prefix.
  const pods = `${equal("namespace", namespace)}, ${matching("pod", `${escapeName(name.slice(0, 50))}.*`)}`;
  const counts = ["replicas", "desiredNumberScheduled", "active", "succeeded"].map((field) =>
    fieldAt(workload, "status", field),
  );
  const isLarge = counts.some((count) => Number(count) > LINES_MAX);
  const template = fieldAt(workload, "spec", "template", "spec") as PodSpec | undefined;
  const charts = RESOURCES.map((resource) => {
    const perPod = `sum by (pod) (max by (pod, container) (${containerUsage(resource, pods)}${filter}))`;
    const summary = [
      { label: m.average, expression: `avg(${perPod})` },
      { label: m.highest, expression: `max(${perPod})` },
    ];
    return {
      title: m.perPod(m[resource]),
      unit: UNITS[resource],
      queries: isLarge ? summary : [{ expression: perPod }],
      thresholds: allocationThresholds(podAllocation(template, resource)),
    };
  });
  return [...charts, networkChart("container", pods, filter), restartsChart(pods, filter)];
}

/** Returns the CPU and memory charts of the pods in a namespace, or in all visible ones for "". */
export function podTotalCharts(namespace: string, pods: Pod[]): ChartSpec[] {
  const matchers = namespace ? [equal("namespace", namespace)] : [];
  return RESOURCES.map((name) => ({
    title: m[name],
    unit: UNITS[name],
    queries: [{ label: m.used, expression: `sum(${containerUsage(name, ...matchers)})` }],
    thresholds: allocationThresholds(totalAllocation(pods, name)),
  }));
}

/** Returns the CPU and memory charts of the nodes that `matchers` select. */
export function hostCharts(nodes: Node[], pods: Pod[], ...matchers: string[]): ChartSpec[] {
  return RESOURCES.map((name) => ({
    title: m[name],
    unit: UNITS[name],
    queries: [
      { label: matchers.length > 0 ? m.host : m.used, expression: hostUsage(name, ...matchers) },
      // For a whole cluster this would read the series of every container.
      ...(matchers.length > 0
        ? [{ label: m.pods, expression: `sum(${containerUsage(name, ...matchers)})` }]
        : []),
    ],
    thresholds: [
      { label: m.request, value: totalAllocation(pods, name).request, color: "--warn" },
      { label: m.allocatable, value: allocatable(nodes, name), color: "--text-2" },
    ],
  }));
}

function nodeCharts(node: Node, pods: Pod[]): ChartSpec[] {
  const matcher = equal("node", node.metadata.name);
  const disks = `{${matcher}, fstype!~"tmpfs|ramfs"}`;
  const expression = `max by (mountpoint) (1 - node_filesystem_avail_bytes${disks} / node_filesystem_size_bytes${disks})`;
  return [
    ...hostCharts([node], pods, matcher),
    networkChart("node", `${matcher}, device!~"lo|veth.*|docker.*|cld.*|clusterd.*"`),
    { title: m.fileSystems, unit: "ratio", queries: [{ expression }] },
  ];
}

/** Selects one of a claim's `kubelet_volume_stats_` metrics, which each node that mounts it reports. */
export function volumeStat({ metadata }: KubeObject, name: string): string {
  const claim = `${equal("namespace", metadata.namespace)}, ${equal("persistentvolumeclaim", metadata.name)}`;
  return `max(kubelet_volume_stats_${name}{${claim}})`;
}

function claimCharts(claim: KubeObject): ChartSpec[] {
  const space = [
    { label: m.used, expression: volumeStat(claim, "used_bytes") },
    { label: m.capacity, expression: volumeStat(claim, "capacity_bytes") },
  ];
  const inodes = [{ label: m.total, expression: volumeStat(claim, "inodes_used") }];
  return [
    { title: m.space, unit: "bytes", queries: space },
    { title: m.inodes, unit: "count", queries: inodes },
  ];
}

/** Returns the traffic of some routes together: requests, response times, paths and bytes. */
export function routeCharts(routes: ObjectRef[]): ChartSpec[] {
  const ingress = (["kind", "namespace", "name"] as const).map((label) =>
    oneOf(
      label,
      routes.map((route) => route[label] ?? ""),
    ),
  );
  const rate = (metric: string, ...matchers: string[]) =>
    `rate(clusterd_ingress_${metric}{${[...ingress, ...matchers].join(", ")}}[${WINDOW}])`;
  const quantile = (share: number) =>
    `histogram_quantile(${share}, sum by (le) (${rate("request_duration_seconds_bucket")}))`;

  const byStatus = {
    expression: `sum by (code) (${rate("requests_total")})`,
    colors: STATUS_COLORS,
  };
  const latency = [
    { label: m.median, expression: quantile(0.5) },
    { label: m.percentile95, expression: quantile(0.95) },
  ];
  const byRoute = `topk(${LINES_MAX}, sum by (host, path) (${rate("requests_total")}))`;
  const sent = { label: m.sent, expression: `sum(${rate("response_bytes_total")})` };

  const charts: ChartSpec[] = [
    { title: m.requests, unit: "perSecond", queries: [byStatus] },
    { title: m.latency, unit: "seconds", queries: latency },
    { title: m.requestsByRoute, unit: "perSecond", queries: [{ expression: byRoute }] },
    { title: m.responses, unit: "bytesPerSecond", queries: [sent] },
  ];
  return charts.map((chart) => ({ ...chart, emptyHint: m.noTraffic }));
}

function usageBy(
  label: string,
  title: (name: string) => string,
  matchers: string[],
  filter = "",
): ChartSpec[] {
  return RESOURCES.map((name) => {
    const containers = `max by (namespace, pod, container) (${containerUsage(name, ...matchers)}${filter})`;
    const expression = `topk(${LINES_MAX}, sum by (${label}) (${containers}))`;
    return { title: title(m[name]), unit: UNITS[name], queries: [{ expression }] };
  });
}

/** Returns the CPU and memory charts of some workloads of one namespace, with their former pods. */
export function applicationCharts(namespace: string, workloads: KubeObject[]): ChartSpec[] {
  return usageBy("pod", m.perPod, [equal("namespace", namespace)], ownedBy(namespace, workloads));
}

/** Returns the charts with which the Metrics page opens. "" selects all visible namespaces. */
export function startCharts(namespace: string): ChartSpec[] {
  const scope = namespace ? [equal("namespace", namespace)] : [];
  const rate = (metric: string, ...matchers: string[]) =>
    `rate(clusterd_ingress_${metric}{${[...scope, 'host!=""', ...matchers].join(", ")}}[${WINDOW}])`;
  const top = (title: string, unit: Unit, expression: string, emptyHint = m.noTraffic) => ({
    title,
    unit,
    queries: [{ expression: `topk(${LINES_MAX}, ${expression})` }],
    emptyHint,
  });

  const requests = `sum by (host) (${rate("requests_total")})`;
  const errors = `sum by (host) (${rate("requests_total", 'code="5xx"')})`;
  const buckets = `sum by (host, le) (${rate("request_duration_seconds_bucket")})`;
  const volume = (name: string) =>
    `max by (namespace, persistentvolumeclaim) (kubelet_volume_stats_${name}_bytes{${scope.join()}})`;
  return [
    ...(namespace ? usageBy("pod", m.perPod, scope) : usageBy("namespace", m.perNamespace, scope)),
    top(m.requestsBySite, "perSecond", requests),
    top(m.errorsBySite, "ratio", `(${errors} or 0 * ${requests}) / (${requests} > 0)`),
    top(m.latencyBySite, "seconds", `histogram_quantile(0.95, ${buckets})`),
    top(m.volumes, "ratio", `${volume("used")} / ${volume("capacity")}`, m.noVolumes),
  ];
}

/** `pods` are those of a node or a namespace. */
export function chartsOf(object: KubeObject, pods: Pod[]): ChartSpec[] {
  if (object.kind === "Pod") return podCharts(object);
  if (object.kind === "Node") return nodeCharts(object, pods);
  if (object.kind === "PersistentVolumeClaim") return claimCharts(object);
  if (object.kind === "Ingress") return routeCharts([refOf(object)]);
  if (object.kind !== "Namespace") return workloadCharts(object);
  const matcher = equal("namespace", object.metadata.name);
  return [
    ...podTotalCharts(object.metadata.name, pods),
    networkChart("container", matcher),
    restartsChart(matcher),
  ];
}
