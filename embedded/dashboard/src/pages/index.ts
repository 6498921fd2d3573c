// The pages and panels that show more than one object: health, usage, logs and monitoring.
export { AlertsPage } from "./alerts/AlertsPage";
export { TargetsPage } from "./alerts/TargetsPage";
export { LogSearchPage } from "./logs/LogSearchPage";
export { PodLogs } from "./logs/PodLogs";
export { MapPage } from "./map/MapPage";
export { MastersPage } from "./masters/MastersPage";
export { MetricsPage } from "./metrics/MetricsPage";
export { OverviewPage } from "./overview/OverviewPage";
export { Problems } from "./problems/Problems";
export { UsageCharts } from "./usage/UsageCharts";
