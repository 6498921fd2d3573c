// The pages and panels that show more than one object: health, usage, logs and monitoring.
export { AlertsPage } from "./alerts/AlertsPage";
export { TargetsPage } from "./alerts/TargetsPage";
export { ClustersPage } from "./clusters/ClustersPage";
export { useClusters, useMemberFailure } from "./clusters/useClusters";
export { LogSearchPage } from "./logs/LogSearchPage";
export { PodLogs } from "./logs/PodLogs";
export { MapPage } from "./map/MapPage";
export { MastersPage } from "./masters/MastersPage";
export { MetricsPage } from "./metrics/MetricsPage";
export { OverviewPage } from "./overview/OverviewPage";
export { Problems } from "./problems/Problems";
export { useHealthIfIngress, useIngressHealth } from "./problems/useIngressHealth";
export { QueuesPage } from "./queues/QueuesPage";
export { useQueues } from "./queues/useQueues";
export { UsageCharts } from "./usage/UsageCharts";
export { ClaimUsage } from "./usage/ClaimUsage";
