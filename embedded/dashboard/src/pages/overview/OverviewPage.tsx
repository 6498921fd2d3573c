// The overview: what is wrong and why, and how busy the cluster is.
import { CircleCheck, CircleHelp, Rocket } from "lucide-react";
import { useState } from "react";
import { useAsync } from "@/api/hooks";
import { EVENTS, NODES, PODS } from "@/api/resources";
import type { Event } from "@/api/types";
import { formatNumber } from "@/format";
import { defineMessages } from "@/i18n";
import { DeployLink } from "@/objects/deploy/DeployLink";
import { Link, listPath, useNamespace } from "@/router";
import { Age, Async, Badge, Button, Card, Empty, ObjectLink, Page } from "@/ui";
import {
  type Application,
  type ApplicationReport,
  applicationPath,
  healthBadge,
  problemsOf,
} from "../applications/model";
import { ChangeMarks } from "../changes/marks";
import { DiagnosisAsync } from "../diagnosis/DiagnosisAsync";
import { FindingList } from "../diagnosis/FindingList";
import { type Report, SEVERITY_TONES, isProblem, verdictsOf } from "../diagnosis/model";
import { Tile } from "../shared/Tile";
import {
  groupBy,
  hasCondition,
  isFinished,
  isNodeReady,
  isStopped,
  refKey,
  refOf,
} from "../shared/pods";
import { getAlerts } from "../shared/prometheus";
import { TimeRangePicker } from "../shared/timeRange";
import { UsageCard } from "../usage/UsageCharts";
import { hostCharts, podTotalCharts } from "../usage/charts";
import { eventTime, newestFirst } from "./events";
import { NodesCard } from "./NodesCard";
import { type Overview, useInventory } from "./useInventory";
import "./overview.css";

const m = defineMessages({
  title: ["Overview", "概览"],
  nodes: ["Nodes", "节点"],
  applications: ["Applications", "应用"],
  pods: ["Pods", "Pod"],
  alerts: ["Alerts", "告警"],
  none: ["None", "无"],
  allReady: ["All ready", "全部就绪"],
  notReady: [(n: string) => `${n} not ready`, (n: string) => `${n} 个未就绪`],
  allHealthy: ["All healthy", "全部正常"],
  unhealthy: [(n: string) => `${n} not healthy`, (n: string) => `${n} 个异常`],
  stopped: [(n: string) => `${n} stopped`, (n: string) => `${n} 个已停止`],
  firing: ["Firing", "正在触发"],
  noneFiring: ["None firing", "没有告警触发"],
  silenced: [(n: number) => `${n} silenced`, (n: number) => `${n} 个已静默`],
  unknown: ["Unknown", "未知"],
  problems: ["Problems", "问题"],
  healthy: ["No problems found", "未发现问题"],
  healthyHint: [
    "Failing workloads, nodes, volumes and routes appear here with their causes.",
    "出现故障的工作负载、节点、存储卷和路由及其原因会显示在这里。",
  ],
  incomplete: ["Some applications could not be fully checked", "部分应用未能完全检查"],
  moreIdle: [(n: number) => `and ${n} more`, (n: number) => `另有 ${n} 个`],
  nothing: ["Nothing is running yet", "还没有运行任何应用"],
  create: ["Create a workload", "创建工作负载"],
  risks: ["Risks", "风险"],
  minor: [
    (n: number) => `Show all (${n} minor)`,
    (n: number) => `显示全部（还有 ${n} 项次要风险）`,
  ],
  accepted: [(n: number) => `Accepted: ${n}`, (n: number) => `已接受：${n} 项`],
  unchecked: [(n: number) => `Not checked: ${n}`, (n: number) => `未检查：${n} 项`],
  omitted: [
    (n: number) => `${n} more findings are left out. Select a namespace to see its own.`,
    (n: number) => `另有 ${n} 项未列出。请选择命名空间以查看其中的问题。`,
  ],
  warnings: ["Recent warnings", "最近的警告"],
  noWarnings: ["No recent warnings", "最近没有警告"],
  allEvents: ["All events", "全部事件"],
});

const WARNINGS_SHOWN = 6;
const IDLE_SHOWN = 8;
const ALERTS_REFRESH_MS = 15_000;
const CHART_HEIGHT = 120;

interface CountProps {
  label: string;
  good: number;
  total: number;
  to: string;
  notes: [allGood: string, someBad: (count: string) => string];
}

function Share({ good, total }: Pick<CountProps, "good" | "total">) {
  return (
    <>
      {formatNumber(good)} <span className="muted tile-total">/ {formatNumber(total)}</span>
    </>
  );
}

function CountTile({ label, good, total, to, notes: [allGood, someBad] }: CountProps) {
  const value = <Share good={good} total={total} />;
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
  const audible = firing.filter(({ silencedUntil }) => !silencedUntil);
  const silenced = firing.length - audible.length;
  if (firing.length === 0)
    return <Tile label={m.alerts} value={0} tone="ok" note={m.noneFiring} to="/alerts" />;

  const tone = audible.some(({ labels }) => labels.severity === "critical") ? "error" : "warn";
  return (
    <Tile
      label={m.alerts}
      value={formatNumber(firing.length)}
      tone={audible.length > 0 ? tone : "muted"}
      note={silenced > 0 ? `${m.firing} · ${m.silenced(silenced)}` : m.firing}
      to="/alerts"
    />
  );
}

/** Counts the verdicts of the server. A stopped application is neither good nor bad. */
function ApplicationsTile({ report: { data, error } }: Pick<Overview, "report">) {
  const tile = { label: m.applications, to: "/" };
  if (!data?.applications || error)
    return <Tile {...tile} value="–" tone="muted" note={m.unknown} />;

  const all = data.applications;
  const count = (health: Application["health"]) =>
    all.filter((one) => one.health === health).length;
  const good = count("healthy");
  const stopped = count("stopped");
  const total = all.length + (data.applicationsOmitted ?? 0);
  if (stopped > 0 && good + stopped === total) {
    const value = <Share good={good} total={total} />;
    return <Tile {...tile} value={value} tone="muted" note={m.stopped(formatNumber(stopped))} />;
  }
  return <CountTile {...tile} good={good} total={total} notes={[m.allHealthy, m.unhealthy]} />;
}

function NodesTile({ nodes, report }: Pick<Overview, "nodes" | "report">) {
  if (!nodes) return null;

  const tile = { label: m.nodes, to: listPath(NODES) };
  if (!report.data || report.error)
    return <Tile {...tile} value="–" tone="muted" note={m.unknown} />;

  const failing = verdictsOf(report.data);
  const good = nodes.filter((node) => isNodeReady(node) && !failing.has(refKey(refOf(node))));
  return (
    <CountTile
      {...tile}
      good={good.length}
      total={nodes.length}
      notes={[m.allHealthy, m.unhealthy]}
    />
  );
}

function Tiles({ overview, namespace }: { overview: Overview; namespace: string }) {
  const pods = overview.pods.filter((pod) => !isFinished(pod) && !isStopped(pod));
  return (
    <div className="tiles">
      <NodesTile {...overview} />
      <ApplicationsTile {...overview} />
      <CountTile
        label={m.pods}
        to={listPath(PODS)}
        good={pods.filter((pod) => hasCondition(pod, "Ready")).length}
        total={pods.length}
        notes={[m.allReady, m.notReady]}
      />
      <AlertsTile namespace={namespace} />
    </div>
  );
}

export function Gaps({ omitted, notChecked }: Report) {
  return (
    <>
      {omitted > 0 && <p className="muted card-note">{m.omitted(omitted)}</p>}
      {notChecked.length > 0 && (
        <details className="muted card-note">
          <summary>{m.unchecked(notChecked.length)}</summary>
          {notChecked.map((text, index) => (
            <p key={index}>{text}</p>
          ))}
        </details>
      )}
    </>
  );
}

/** Says that there is no finding, which is good news only if every application was checked. */
function NoProblems({ report, hasPods }: { report: ApplicationReport; hasPods: boolean }) {
  const { applications = [] } = report;
  if (!hasPods && applications.length === 0) {
    return (
      <Empty title={m.nothing} icon={Rocket}>
        <Link to="/create">{m.create}</Link>
      </Empty>
    );
  }

  if (applications.some(({ health }) => health === "unknown"))
    return <Empty title={m.incomplete} icon={CircleHelp} />;
  return (
    <Empty title={m.healthy} icon={CircleCheck}>
      {m.healthyHint}
    </Empty>
  );
}

/** Names the first few applications that have no finding, and are not healthy either. */
function IdleApplications({ report }: { report: ApplicationReport }) {
  const idle = report.applications?.filter(
    (one) => one.health !== "healthy" && problemsOf(one, report).length === 0,
  );
  if (!idle?.length) return null;

  return (
    <div className="toolbar card-note">
      {idle.slice(0, IDLE_SHOWN).map((application) => {
        const path = applicationPath(application);
        const { text, tone } = healthBadge(application, report, false);
        return (
          <span key={path}>
            <Link to={path}>{application.name}</Link> <Badge tone={tone}>{text}</Badge>
          </span>
        );
      })}
      {idle.length > IDLE_SHOWN && <Link to="/">{m.moreIdle(idle.length - IDLE_SHOWN)}</Link>}
    </div>
  );
}

function ProblemsCard({ report, pods }: Overview) {
  const problems = report.data?.findings.filter(isProblem) ?? [];
  const count = problems[0] && (
    <Badge tone={SEVERITY_TONES[problems[0].severity]}>{problems.length}</Badge>
  );

  return (
    <section aria-label={m.problems}>
      <Card title={m.problems} actions={count} flush>
        <DiagnosisAsync state={report}>
          {(data) => (
            <>
              {problems.length > 0 ? (
                <FindingList findings={problems} />
              ) : (
                <NoProblems report={data} hasPods={pods.length > 0} />
              )}
              <IdleApplications report={data} />
              <Gaps {...data} />
            </>
          )}
        </DiagnosisAsync>
      </Card>
    </section>
  );
}

function RisksCard({ findings, accepted = [] }: Report) {
  const [showsAll, setShowsAll] = useState(false);
  const all = findings.filter((finding) => !isProblem(finding));
  const risks = all.filter(({ isMinor }) => showsAll || !isMinor);
  if (all.length + accepted.length === 0) return null;

  return (
    <section aria-label={m.risks}>
      <Card title={m.risks} actions={<Badge tone="info">{risks.length}</Badge>} flush>
        <FindingList
          key={String(showsAll)}
          findings={risks}
          initial={showsAll ? all.length : undefined}
        />
        {risks.length < all.length && (
          <Button variant="ghost" className="table-more" onClick={() => setShowsAll(true)}>
            {m.minor(all.length - risks.length)}
          </Button>
        )}
        {accepted.length > 0 && (
          <details className="card-note">
            <summary>{m.accepted(accepted.length)}</summary>
            <FindingList findings={accepted} />
          </details>
        )}
      </Card>
    </section>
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
          <ProblemsCard {...overview} />
          {overview.report.data && <RisksCard {...overview.report.data} />}
          <WarningsCard warnings={overview.warnings} />
        </div>
        <div>
          <ChangeMarks namespace={namespace}>
            {charts.map((spec) => (
              <UsageCard key={spec.title} spec={spec} height={CHART_HEIGHT} />
            ))}
          </ChangeMarks>
          {nodes && <NodesCard nodes={nodes} verdicts={verdictsOf(overview.report.data)} />}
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
