// The entries of the sidebar.
import {
  Bell,
  Boxes,
  ChartLine,
  Crosshair,
  Database,
  KeyRound,
  Layers,
  LayoutDashboard,
  LayoutGrid,
  ListOrdered,
  type LucideIcon,
  Network,
  Package,
  Stethoscope,
  TextSearch,
} from "lucide-react";
import type { ComponentType } from "react";
import { defineMessages } from "@/i18n";
import * as pages from "@/pages";

export const names = defineMessages({
  applications: ["Applications", "应用"],
  overview: ["Overview", "概览"],
  map: ["Map", "拓扑图"],
  why: ["Check a URL", "检查 URL"],
  stacks: ["Stacks", "应用栈"],
  images: ["Images", "镜像"],
  logs: ["Logs", "日志"],
  metrics: ["Metrics", "指标"],
  alerts: ["Alerts", "告警"],
  targets: ["Targets", "采集目标"],
  access: ["Access", "访问授权"],
  masters: ["Masters", "主节点"],
  clusters: ["Clusters", "集群"],
  queues: ["Queues", "队列"],
  workloads: ["Workloads", "工作负载"],
  network: ["Network", "网络"],
  configuration: ["Config and storage", "配置与存储"],
  cluster: ["Cluster", "集群"],
  allKinds: ["All kinds", "所有类型"],
});

type Name = keyof typeof names;

export const PAGES: { path: string; name: Name; icon: LucideIcon; component: ComponentType }[] = [
  { path: "/", name: "applications", icon: LayoutGrid, component: pages.ApplicationsPage },
  { path: "/overview", name: "overview", icon: LayoutDashboard, component: pages.OverviewPage },
  { path: "/map", name: "map", icon: Network, component: pages.MapPage },
  { path: "/why", name: "why", icon: Stethoscope, component: pages.WhyPage },
  { path: "/stacks", name: "stacks", icon: Layers, component: pages.StacksPage },
  { path: "/images", name: "images", icon: Package, component: pages.ImagesPage },
  { path: "/logs", name: "logs", icon: TextSearch, component: pages.LogSearchPage },
  { path: "/metrics", name: "metrics", icon: ChartLine, component: pages.MetricsPage },
  { path: "/alerts", name: "alerts", icon: Bell, component: pages.AlertsPage },
  { path: "/targets", name: "targets", icon: Crosshair, component: pages.TargetsPage },
  { path: "/access", name: "access", icon: KeyRound, component: pages.AccessPage },
  { path: "/masters", name: "masters", icon: Database, component: pages.MastersPage },
  { path: "/clusters", name: "clusters", icon: Boxes, component: pages.ClustersPage },
  { path: "/queues", name: "queues", icon: ListOrdered, component: pages.QueuesPage },
];

/** Returns the pages to offer: those of Clusters and Queues only while there are any. */
export function usePages(): typeof PAGES {
  const [clusters, queues] = [pages.useClusters().data, pages.useQueues().data];
  return PAGES.filter(
    ({ name }) =>
      (name !== "clusters" || Boolean(clusters?.length)) &&
      (name !== "queues" || Boolean(queues?.length)),
  );
}

/** Resources by section. Those that the server does not have are not shown. */
export const SECTIONS: { name: Name; resources: string[] }[] = [
  {
    name: "workloads",
    resources: [
      "pods",
      "deployments.apps",
      "statefulsets.apps",
      "daemonsets.apps",
      "jobs.batch",
      "cronjobs.batch",
    ],
  },
  {
    name: "network",
    resources: ["services", "ingresses.networking.k8s.io", "httproutes.gateway.networking.k8s.io"],
  },
  { name: "configuration", resources: ["configmaps", "secrets", "persistentvolumeclaims"] },
  { name: "cluster", resources: ["nodes", "namespaces", "events"] },
];
