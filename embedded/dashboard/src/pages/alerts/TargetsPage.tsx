// The endpoints that the nodes scrape, and why a scrape fails.
import { Crosshair } from "lucide-react";
import { useAsync } from "@/api/hooks";
import { formatNumber } from "@/format";
import { defineMessages } from "@/i18n";
import { Link, useNamespace, useParam } from "@/router";
import {
  Age,
  Badge,
  Card,
  Checkbox,
  type Column,
  Empty,
  ObjectLink,
  Page,
  SearchInput,
  Status,
  Table,
  Toolbar,
} from "@/ui";
import { FeatureAsync, Warnings } from "../shared/availability";
import { type Labels, explorerPath, getPrometheus, seriesName } from "../shared/prometheus";
import "./alerts.css";

const m = defineMessages({
  title: ["Scrape targets", "采集目标"],
  filter: ["Filter by job, address or label", "按任务、地址或标签筛选"],
  onlyDown: ["Only those that are down", "只看失败的"],
  state: ["State", "状态"],
  job: ["Job", "任务"],
  endpoint: ["Endpoint", "端点"],
  builtIn: ["built-in", "内置"],
  pod: ["Pod", "Pod"],
  node: ["Node", "节点"],
  lastScrape: ["Last scrape", "上次采集"],
  duration: ["Duration", "耗时"],
  up: ["Up", "正常"],
  down: ["Down", "失败"],
  unknown: ["Waiting", "等待中"],
  upCount: [
    (up: string, total: string) => `${up} of ${total} up`,
    (up: string, total: string) => `${total} 个中 ${up} 个正常`,
  ],
  none: ["No targets", "没有采集目标"],
  noneHint: [
    'Annotate a pod with prometheus.io/scrape: "true", or create a ServiceMonitor or PodMonitor.',
    '请为 Pod 添加注解 prometheus.io/scrape: "true"，或创建 ServiceMonitor、PodMonitor。',
  ],
  noMatch: ["Nothing matches the filter", "没有符合筛选条件的内容"],
});

const REFRESH_MS = 15_000;
const TONES = { down: "error", unknown: "muted", up: "ok" } as const;

interface Target {
  labels: Labels;
  scrapePool: string;
  scrapeUrl: string;
  health: keyof typeof TONES;
  lastError: string;
  lastScrape: string;
  /** In seconds. */
  lastScrapeDuration: number;
}

const rank = ({ health }: Target) => Object.keys(TONES).indexOf(health);
const keyOf = ({ scrapePool, scrapeUrl, labels }: Target) =>
  `${scrapePool} ${scrapeUrl} ${seriesName(labels)}`;

function Endpoint({ target: { labels, scrapeUrl, lastError } }: { target: Target }) {
  return (
    <div className="alert-text">
      <Link className="mono" to={explorerPath(seriesName({ ...labels, __name__: "up" }))}>
        {scrapeUrl || `${m.builtIn} ${labels.metrics_path ?? ""}`}
      </Link>
      {lastError && <p className="alert-error">{lastError}</p>}
    </div>
  );
}

function columns(): Column<Target>[] {
  const link = (kind: string, name?: string, namespace?: string) =>
    name && <ObjectLink to={{ apiVersion: "v1", kind, namespace, name }} />;
  return [
    {
      title: m.state,
      cell: ({ health }) => <Status tone={TONES[health]}>{m[health]}</Status>,
      sort: rank,
    },
    {
      title: m.job,
      cell: ({ labels, scrapePool }) => <span title={scrapePool}>{labels.job}</span>,
      sort: ({ labels }) => labels.job ?? "",
    },
    {
      title: m.endpoint,
      cell: (target) => <Endpoint target={target} />,
      sort: ({ scrapeUrl }) => scrapeUrl,
      wrap: true,
    },
    {
      title: m.pod,
      cell: ({ labels }) => link("Pod", labels.pod, labels.namespace),
      sort: ({ labels }) => labels.pod ?? "",
    },
    {
      title: m.node,
      cell: ({ labels }) => link("Node", labels.node),
      sort: ({ labels }) => labels.node ?? "",
    },
    {
      title: m.lastScrape,
      cell: ({ health, lastScrape }) => (health === "unknown" ? "–" : <Age time={lastScrape} />),
      align: "right",
    },
    {
      title: m.duration,
      cell: ({ health, lastScrapeDuration }) =>
        health === "unknown" ? "–" : `${(lastScrapeDuration * 1000).toFixed(1)} ms`,
      sort: ({ lastScrapeDuration }) => lastScrapeDuration,
      align: "right",
    },
  ];
}

export function TargetsPage() {
  const namespace = useNamespace();
  const [filter, setFilter] = useParam("q");
  const [onlyDown, setOnlyDown] = useParam("down");
  const state = useAsync(
    (signal) =>
      getPrometheus<{ activeTargets: Target[] }>("targets", { namespace, state: "active" }, signal),
    [namespace],
    REFRESH_MS,
  );
  const all = state.data?.data.activeTargets ?? [];
  const text = filter.trim().toLowerCase();
  const rows = all.filter(
    (target) =>
      (!onlyDown || target.health === "down") && keyOf(target).toLowerCase().includes(text),
  );
  rows.sort((a, b) => rank(a) - rank(b));
  const up = all.filter(({ health }) => health === "up").length;
  const tone = all.some(({ health }) => health === "down") ? "error" : "ok";
  const empty = (
    <Empty title={all.length > 0 ? m.noMatch : m.none} icon={Crosshair}>
      {all.length === 0 && m.noneHint}
    </Empty>
  );
  return (
    <Page
      title={m.title}
      status={
        all.length > 0 && (
          <Badge tone={tone}>{m.upCount(formatNumber(up), formatNumber(all.length))}</Badge>
        )
      }
    >
      <Toolbar>
        <SearchInput label={m.filter} value={filter} onChange={setFilter} />
        <Checkbox
          label={m.onlyDown}
          checked={Boolean(onlyDown)}
          onChange={(checked) => setOnlyDown(checked ? "true" : "")}
        />
      </Toolbar>
      <FeatureAsync feature="monitoring" state={state}>
        {({ warnings }) => (
          <>
            <Warnings warnings={warnings} />
            <Card flush className="alerts">
              <Table label={m.title} rows={rows} rowKey={keyOf} columns={columns()} empty={empty} />
            </Card>
          </>
        )}
      </FeatureAsync>
    </Page>
  );
}
