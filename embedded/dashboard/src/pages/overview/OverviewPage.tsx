// The start page: what is wrong and why, and how busy the cluster is.
import { CircleCheck, Rocket } from "lucide-react";
import { useState } from "react";
import { useAsync } from "@/api/hooks";
import { DEPLOYMENTS, EVENTS, NODES, PODS } from "@/api/resources";
import type { Event } from "@/api/types";
import { formatNumber } from "@/format";
import { defineMessages } from "@/i18n";
import { DeployLink } from "@/objects/deploy/DeployLink";
import { Link, listPath, useNamespace } from "@/router";
import { Age, Async, Badge, Button, Card, Empty, ObjectLink, Page } from "@/ui";
import { CauseList } from "../problems/CauseList";
import { type Problem, eventTime, newestFirst } from "../problems/model";
import { replicaCounts } from "../problems/objectProblems";
import { Tile } from "../shared/Tile";
import { groupBy, hasCondition, isFinished, isNodeReady, refKey, refOf } from "../shared/pods";
import { getAlerts } from "../shared/prometheus";
import { TimeRangePicker } from "../shared/timeRange";
import { UsageCard } from "../usage/UsageCharts";
import { hostCharts, podTotalCharts } from "../usage/charts";
import { NodesCard } from "./NodesCard";
import { type Overview, useInventory } from "./useInventory";
import "./overview.css";

const m = defineMessages({
  title: ["Overview", "概览"],
  nodes: ["Nodes", "节点"],
  workloads: ["Workloads", "工作负载"],
  pods: ["Pods", "Pod"],
  alerts: ["Alerts", "告警"],
  none: ["None", "无"],
  allReady: ["All ready", "全部就绪"],
  notReady: [(n: string) => `${n} not ready`, (n: string) => `${n} 个未就绪`],
  allHealthy: ["All healthy", "全部正常"],
  unhealthy: [(n: string) => `${n} not healthy`, (n: string) => `${n} 个异常`],
  firing: ["Firing", "正在触发"],
  noneFiring: ["None firing", "没有告警触发"],
  unknown: ["Unknown", "未知"],
  problems: ["Problems", "问题"],
  healthy: ["No problems found", "未发现问题"],
  healthyHint: [
    "Failing workloads, nodes, volumes and routes appear here with their causes.",
    "出现故障的工作负载、节点、存储卷和路由及其原因会显示在这里。",
  ],
  nothing: ["Nothing is running yet", "还没有运行任何应用"],
  create: ["Create a workload", "创建工作负载"],
  unchecked: [
    (names: string) => `Not checked, because they cannot be listed: ${names}.`,
    (names: string) => `以下资源无法列出，未作检查：${names}。`,
  ],
  more: [(n: number) => `Show more (${n} hidden)`, (n: number) => `显示更多（还有 ${n} 项）`],
  warnings: ["Recent warnings", "最近的警告"],
  noWarnings: ["No recent warnings", "最近没有警告"],
  allEvents: ["All events", "全部事件"],
});

const PROBLEMS_SHOWN = 6;
const PROBLEMS_WITH_LOGS = 24;
const WARNINGS_SHOWN = 6;
const ALERTS_REFRESH_MS = 15_000;
const CHART_HEIGHT = 120;

interface CountProps {
  label: string;
  good: number;
  total: number;
  to: string;
  notes: [allGood: string, someBad: (count: string) => string];
}

function CountTile({ label, good, total, to, notes: [allGood, someBad] }: CountProps) {
  const value = (
    <>
      {formatNumber(good)} <span className="muted tile-total">/ {formatNumber(total)}</span>
    </>
  );
  if (total === 0) return <Tile label={label} value={0} tone="muted" note={m.none} to={to} />;
  if (good === total) return <Tile label={label} value={value} tone="ok" note={allGood} to={to} />;
  return (
    <Tile
      label={label}
      value={value}
      tone="warn"
      note={someBad(formatNumber(total - good))}
      to={to}
    />
  );
}

function AlertsTile({ namespace }: { namespace: string }) {
  const { data, error } = useAsync(
    (signal) => getAlerts(namespace, signal),
    [namespace],
    ALERTS_REFRESH_MS,
  );
  if (error?.code === 404) return null;
  if (!data || error)
    return <Tile label={m.alerts} value="–" tone="muted" note={m.unknown} to="/alerts" />;
  const firing = data.data.alerts.filter(
    ({ state, labels }) => state === "firing" && labels.severity !== "none",
  );
  const tone = firing.some(({ labels }) => labels.severity === "critical") ? "error" : "warn";
  const status =
    firing.length > 0
      ? ({ tone, note: m.firing } as const)
      : ({ tone: "ok", note: m.noneFiring } as const);
  return <Tile label={m.alerts} value={formatNumber(firing.length)} {...status} to="/alerts" />;
}

function Tiles({ overview, namespace }: { overview: Overview; namespace: string }) {
  const { nodes, workloads, problems } = overview;
  const pods = overview.pods.filter((pod) => !isFinished(pod));
  const failing = new Set(problems.map(({ object }) => refKey(object)));
  const healthy = workloads.filter((workload) => {
    const { ready, desired } = replicaCounts(workload);
    return ready >= desired && !failing.has(refKey(refOf(workload)));
  });
  const readiness = (
    all: typeof workloads,
    isReady = (one: (typeof all)[number]) => hasCondition(one, "Ready"),
  ) => ({
    good: all.filter(isReady).length,
    total: all.length,
    notes: [m.allReady, m.notReady] satisfies CountProps["notes"],
  });
  return (
    <div className="tiles">
      {nodes && (
        <CountTile label={m.nodes} to={listPath(NODES)} {...readiness(nodes, isNodeReady)} />
      )}
      <CountTile
        label={m.workloads}
        to={listPath(DEPLOYMENTS)}
        good={healthy.length}
        total={workloads.length}
        notes={[m.allHealthy, m.unhealthy]}
      />
      <CountTile label={m.pods} to={listPath(PODS)} {...readiness(pods)} />
      <AlertsTile namespace={namespace} />
    </div>
  );
}

function ProblemItem({
  problem: { object, tone, summary, causes },
  showLogs,
}: {
  problem: Problem;
  showLogs: boolean;
}) {
  return (
    <article className={`problem tone-${tone}`} aria-label={`${object.kind} ${object.name}`}>
      <header>
        <ObjectLink to={object} />
        <span className="muted">{[object.kind, object.namespace].filter(Boolean).join(" · ")}</span>
        <span className="problem-summary">{summary}</span>
      </header>
      <CauseList causes={causes} showPods={object.kind !== "Pod"} showLogs={showLogs} />
    </article>
  );
}

function ProblemsCard({
  overview: { problems, pods, workloads, unchecked },
}: {
  overview: Overview;
}) {
  const [limit, setLimit] = useState(PROBLEMS_SHOWN);
  const empty =
    pods.length + workloads.length === 0 ? (
      <Empty title={m.nothing} icon={Rocket}>
        <Link to="/create">{m.create}</Link>
      </Empty>
    ) : (
      <Empty title={m.healthy} icon={CircleCheck}>
        {m.healthyHint}
      </Empty>
    );
  return (
    <Card
      title={m.problems}
      actions={problems[0] && <Badge tone={problems[0].tone}>{problems.length}</Badge>}
      flush
    >
      {problems.length === 0 && empty}
      {problems.slice(0, limit).map((problem, index) => (
        <ProblemItem
          key={refKey(problem.object)}
          problem={problem}
          showLogs={index < PROBLEMS_WITH_LOGS}
        />
      ))}
      {problems.length > limit && (
        <Button variant="ghost" className="table-more" onClick={() => setLimit(limit * 4)}>
          {m.more(problems.length - limit)}
        </Button>
      )}
      {unchecked.length > 0 && (
        <p className="muted overview-note">{m.unchecked(unchecked.join(", "))}</p>
      )}
    </Card>
  );
}

function WarningItem({ event }: { event: Event }) {
  const { apiVersion, kind = "", namespace, name = "" } = event.involvedObject;
  const count = event.series?.count ?? event.count ?? 1;
  return (
    <li>
      <div className="row">
        <strong>{event.reason}</strong>
        <span className="truncate grow">
          <ObjectLink to={{ apiVersion, kind, namespace, name }} />
        </span>
        <span className="muted overview-age">
          {count > 1 && `×${count} · `}
          <Age time={eventTime(event)} />
        </span>
      </div>
      <p className="muted truncate" title={event.message}>
        {event.message}
      </p>
    </li>
  );
}

/** Returns the newest event of each object and reason, newest first. */
function withoutRepeats(events: Event[]): Event[] {
  const keyOf = ({ involvedObject: { uid, name }, reason }: Event) => `${uid} ${name} ${reason}`;
  return [...groupBy(newestFirst(events), keyOf).values()].flatMap((group) => group.slice(0, 1));
}

function WarningsCard({ warnings }: { warnings: Overview["warnings"] }) {
  const list = (events: Event[]) =>
    events.length === 0 ? (
      <Empty title={m.noWarnings} icon={CircleCheck} />
    ) : (
      <ul className="overview-list">
        {withoutRepeats(events)
          .slice(0, WARNINGS_SHOWN)
          .map((event) => (
            <WarningItem key={event.metadata.uid} event={event} />
          ))}
      </ul>
    );
  return (
    <Card title={m.warnings} actions={<Link to={listPath(EVENTS)}>{m.allEvents}</Link>} flush>
      <Async state={warnings}>{list}</Async>
    </Card>
  );
}

function Content({ overview, namespace }: { overview: Overview; namespace: string }) {
  const { nodes, pods } = overview;
  const charts = nodes && !namespace ? hostCharts(nodes, pods) : podTotalCharts(namespace, pods);
  return (
    <>
      <Tiles overview={overview} namespace={namespace} />
      <div className="overview">
        <div>
          <ProblemsCard overview={overview} />
          <WarningsCard warnings={overview.warnings} />
        </div>
        <div>
          {charts.map((spec) => (
            <UsageCard key={spec.title} spec={spec} height={CHART_HEIGHT} />
          ))}
          {nodes && <NodesCard nodes={nodes} />}
        </div>
      </div>
    </>
  );
}

export function OverviewPage() {
  const namespace = useNamespace();
  return (
    <Page
      title={m.title}
      actions={
        <>
          <DeployLink />
          <TimeRangePicker />
        </>
      }
    >
      <Async state={useInventory(namespace)}>
        {(overview) => <Content overview={overview} namespace={namespace} />}
      </Async>
    </Page>
  );
}
