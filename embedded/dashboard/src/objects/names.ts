// Display names of kinds, columns and fields that several views share.
import type { Resource } from "@/api/resources";
import { defineMessages, locale } from "@/i18n";

export const common = defineMessages({
  name: ["Name", "名称"],
  namespace: ["Namespace", "命名空间"],
  age: ["Age", "存在时间"],
  type: ["Type", "类型"],
  status: ["Status", "状态"],
  reason: ["Reason", "原因"],
  message: ["Message", "消息"],
  cancel: ["Cancel", "取消"],
  noMatches: ["Nothing matches the filter", "没有符合筛选条件的内容"],
});

/** Other kinds keep their English names, as in the Chinese documentation of Kubernetes. */
const CHINESE_KINDS = new Map([
  ["nodes", "节点"],
  ["namespaces", "命名空间"],
  ["events", "事件"],
]);

/** Returns the name of a list of this kind, such as "NetworkPolicies". */
export function kindTitle({ kind, plural, group }: Resource): string {
  if (locale() !== "en") return (group ? undefined : CHINESE_KINDS.get(plural)) ?? kind;
  let shared = 0;
  while (shared < kind.length && kind[shared]?.toLowerCase() === plural[shared]) shared += 1;
  return shared >= kind.length - 1 ? kind.slice(0, shared) + plural.slice(shared) : kind;
}

const CHINESE_COLUMNS = new Map(
  Object.entries({
    "access modes": "访问模式",
    active: "活跃",
    address: "地址",
    "address type": "地址类型",
    addresstype: "地址类型",
    available: "可用",
    capacity: "容量",
    claim: "申领",
    class: "类",
    "cluster-ip": "集群 IP",
    completions: "完成数",
    "container-runtime": "容器运行时",
    containers: "容器",
    controller: "控制器",
    "created at": "创建时间",
    current: "当前",
    data: "数据",
    desired: "期望",
    duration: "持续时间",
    endpoints: "端点",
    "external-ip": "外部 IP",
    hostnames: "主机名",
    hosts: "主机",
    images: "镜像",
    "internal-ip": "内部 IP",
    "kernel-version": "内核版本",
    "last schedule": "上次调度",
    maxpods: "最多 Pod 数",
    minpods: "最少 Pod 数",
    node: "节点",
    "node selector": "节点选择器",
    "nominated node": "提名节点",
    "os-image": "操作系统",
    "pod-selector": "Pod 选择器",
    "port(s)": "端口",
    ports: "端口",
    provisioner: "制备器",
    "readiness gates": "就绪门控",
    ready: "就绪",
    reason: "原因",
    "reclaim policy": "回收策略",
    reference: "引用",
    replicas: "副本数",
    restarts: "重启次数",
    role: "角色",
    roles: "角色",
    schedule: "调度计划",
    selector: "选择器",
    status: "状态",
    storageclass: "存储类",
    suspend: "挂起",
    targets: "目标",
    timezone: "时区",
    type: "类型",
    "up-to-date": "已更新",
    version: "版本",
    volume: "卷",
    volumemode: "卷模式",
  }),
);

/** Translates the name of a column that the server defines, if it is a common one. */
export function columnTitle(name: string): string {
  return (locale() === "en" ? undefined : CHINESE_COLUMNS.get(name.toLowerCase())) ?? name;
}
