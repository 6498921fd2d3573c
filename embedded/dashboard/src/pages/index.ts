// The pages for monitoring, logs and the cluster's state.
import type { KubeObject, Pod } from "@/api/types";

const pending = () => null;
export const OverviewPage = pending,
  MapPage = pending,
  LogSearchPage = pending,
  MetricsPage = pending,
  AlertsPage = pending,
  TargetsPage = pending,
  MastersPage = pending;
export const PodLogs: (props: { pods: Pod[] }) => null = pending;
export const UsageCharts: (props: { object: KubeObject }) => null = pending;
export const Problems: (props: { object: KubeObject; pods: Pod[] }) => null = pending;
