// The active alerts, and the rules that produce them.
import { BellOff } from "lucide-react";
import { useAsync } from "@/api/hooks";
import { formatAge, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { Link, type ObjectRef, useNamespace, useParam } from "@/router";
import type { Tone } from "@/status";
import {
  Age,
  Badge,
  Card,
  type Column,
  Empty,
  Labels,
  ObjectLink,
  Page,
  Prose,
  SearchInput,
  Segmented,
  Status,
  Table,
  Toolbar,
} from "@/ui";
import { FeatureAsync, Warnings } from "../shared/availability";
import {
  type Alert,
  explorerPath,
  getAlerts,
  getPrometheus,
  seriesName,
} from "../shared/prometheus";
import { Receivers } from "./Receivers";
import { SilenceButton, Silences } from "./Silences";
import "./alerts.css";

const m = defineMessages({
  title: ["Alerts", "告警"],
  view: ["View", "视图"],
  active: ["Active", "当前告警"],
  rules: ["Rules", "规则"],
  receivers: ["Receivers", "接收器"],
  filter: ["Filter by name or label", "按名称或标签筛选"],
  state: ["State", "状态"],
  alert: ["Alert", "告警"],
  rule: ["Rule", "规则"],
  severity: ["Severity", "级别"],
  object: ["Object", "对象"],
  since: ["Active for", "持续时间"],
  wait: ["Fires after", "触发等待"],
  group: ["Group", "分组"],
  firing: ["Firing", "触发中"],
  pending: ["Pending", "等待中"],
  silenced: ["Silenced", "已静默"],
  until: [(time: string) => `until ${time}`, (time: string) => `至 ${time}`],
  inactive: ["Inactive", "未触发"],
  recording: ["Recording", "记录规则"],
  failed: ["Failed", "执行失败"],
  none: ["No active alerts", "没有告警"],
  noneHint: [
    "An alert appears here while the condition of its rule holds.",
    "规则的条件成立时，告警会显示在这里。",
  ],
  noRules: ["No rules", "没有规则"],
  noMatch: ["Nothing matches the filter", "没有符合筛选条件的内容"],
});

const REFRESH_MS = 10_000;
const SEVERITIES = ["critical", "warning", "info"];
const STATE_TONES = {
  failed: "error",
  firing: "error",
  pending: "warn",
  inactive: "ok",
  recording: "muted",
} as const;
/** The labels that name an object, most specific first. */
const OBJECT_LABELS = [
  ["deployment", "Deployment"],
  ["statefulset", "StatefulSet"],
  ["daemonset", "DaemonSet"],
  ["cronjob", "CronJob"],
  ["job_name", "Job"],
  ["horizontalpodautoscaler", "HorizontalPodAutoscaler"],
  ["persistentvolumeclaim", "PersistentVolumeClaim"],
  ["pod", "Pod"],
  ["node", "Node"],
] as const;

interface Rule {
  name: string;
  query: string;
  state?: "firing" | "pending" | "inactive";
  /** In seconds. */
  duration?: number;
  labels?: Alert["labels"];
  annotations?: Alert["labels"];
  lastError?: string;
}

interface RuleGroup {
  name: string;
  file: string;
  rules: Rule[];
}

const severityRank = (severity = "") => (SEVERITIES.indexOf(severity) + 4) % 4;
const contains = (filter: string, ...texts: string[]) =>
  texts.join(" ").toLowerCase().includes(filter.trim().toLowerCase());

function Severity({ severity }: { severity: string | undefined }) {
  const tone: Tone = (["error", "warn", "info"] as const)[severityRank(severity)] ?? "muted";
  return severity && <Badge tone={tone}>{severity}</Badge>;
}

function objectOf({ labels }: Alert): ObjectRef | undefined {
  if (labels.kind && labels.name) {
    return { kind: labels.kind, namespace: labels.namespace, name: labels.name };
  }

  const [label = "", kind] = OBJECT_LABELS.find(([name]) => labels[name]) ?? [];
  return (
    kind && {
      kind,
      namespace: kind === "Node" ? undefined : labels.namespace,
      name: labels[label] ?? "",
    }
  );
}

function AlertState({ state, silencedUntil }: Alert) {
  if (!silencedUntil) return <Status tone={STATE_TONES[state]}>{m[state]}</Status>;
  return (
    <>
      <Status tone="muted">
        {m[state]} · {m.silenced}
      </Status>
      <p className="muted">{m.until(formatTime(silencedUntil))}</p>
    </>
  );
}

function AlertText({ alert: { labels, annotations } }: { alert: Alert }) {
  const others = Object.entries(labels).filter(
    ([name]) => name !== "alertname" && name !== "severity",
  );
  return (
    <div className="alert-text">
      <Link to={`/alerts?view=rules&q=${encodeURIComponent(labels.alertname ?? "")}`}>
        <strong>{labels.alertname}</strong>
      </Link>
      <p>
        <Prose text={annotations?.description ?? annotations?.summary ?? annotations?.message} />
      </p>
      <Labels labels={Object.fromEntries(others)} />
    </div>
  );
}

function AlertObject({ alert }: { alert: Alert }) {
  const object = objectOf(alert);
  if (!object) return null;
  return (
    <>
      <ObjectLink to={object} />
      <p className="muted">{[object.kind, object.namespace].filter(Boolean).join(" · ")}</p>
    </>
  );
}

function ActiveAlerts({ namespace, filter }: { namespace: string; filter: string }) {
  const state = useAsync((signal) => getAlerts(namespace, signal), [namespace], REFRESH_MS);
  const rank = (alert: Alert) =>
    (alert.silencedUntil ? 8 : 0) +
    (alert.state === "firing" ? 0 : 4) +
    severityRank(alert.labels.severity);
  const columns: Column<Alert>[] = [
    {
      title: m.state,
      cell: (alert) => <AlertState {...alert} />,
      sort: rank,
    },
    {
      title: m.severity,
      cell: ({ labels }) => <Severity severity={labels.severity} />,
      sort: ({ labels }) => severityRank(labels.severity),
    },
    {
      title: m.alert,
      cell: (alert) => <AlertText alert={alert} />,
      sort: ({ labels }) => labels.alertname ?? "",
      wrap: true,
    },
    { title: m.object, cell: (alert) => <AlertObject alert={alert} /> },
    {
      title: m.since,
      cell: ({ activeAt }) => <Age time={activeAt} />,
      sort: ({ activeAt = "" }) => -Date.parse(activeAt),
      align: "right",
    },
    {
      title: "",
      align: "right",
      cell: (alert) =>
        !alert.silencedUntil && <SilenceButton alert={alert} onAdded={state.reload} />,
    },
  ];
  const empty = (
    <Empty title={filter ? m.noMatch : m.none} icon={BellOff}>
      {!filter && m.noneHint}
    </Empty>
  );
  return (
    <FeatureAsync feature="monitoring" state={state}>
      {({ data, warnings }) => {
        const rows = data.alerts.filter(({ labels }) =>
          contains(filter, ...Object.entries(labels).map((pair) => pair.join("="))),
        );
        rows.sort((a, b) => rank(a) - rank(b));
        return (
          <>
            <Warnings warnings={warnings} />
            <Card flush className="alerts">
              <Table
                label={m.title}
                rows={rows}
                rowKey={({ labels }) => seriesName(labels)}
                columns={columns}
                empty={empty}
              />
            </Card>
            <Silences namespace={namespace} alerts={data.alerts} />
          </>
        );
      }}
    </FeatureAsync>
  );
}

function RuleText({ rule: { name, query, annotations, lastError } }: { rule: Rule }) {
  return (
    <div className="alert-text">
      <p>
        <strong>{name}</strong> <span className="muted">{annotations?.summary}</span>
      </p>
      <Link className="mono muted" to={explorerPath(query)}>
        {query}
      </Link>
      {lastError && <p className="alert-error">{lastError}</p>}
    </div>
  );
}

function Rules({ namespace, filter }: { namespace: string; filter: string }) {
  const state = useAsync(
    (signal) =>
      getPrometheus<{ groups: RuleGroup[] }>("rules", { namespace, exclude_alerts: true }, signal),
    [namespace],
    REFRESH_MS,
  );
  type Row = { key: string; rule: Rule; group: RuleGroup };
  const stateOf = ({ rule }: Row) => (rule.lastError ? "failed" : (rule.state ?? "recording"));
  const rank = (row: Row) => Object.keys(STATE_TONES).indexOf(stateOf(row));
  const groupCell = ({ group }: Row) => (
    <>
      {group.name}
      <p className="muted">{group.file}</p>
    </>
  );
  const columns: Column<Row>[] = [
    {
      title: m.state,
      cell: (row) => <Status tone={STATE_TONES[stateOf(row)]}>{m[stateOf(row)]}</Status>,
      sort: rank,
    },
    {
      title: m.severity,
      cell: ({ rule }) => <Severity severity={rule.labels?.severity} />,
      sort: ({ rule }) => severityRank(rule.labels?.severity),
    },
    {
      title: m.rule,
      cell: ({ rule }) => <RuleText rule={rule} />,
      sort: ({ rule }) => rule.name,
      wrap: true,
    },
    { title: m.group, cell: groupCell, sort: ({ group }) => group.name },
    {
      title: m.wait,
      cell: ({ rule }) => (rule.duration ? formatAge(0, rule.duration * 1000) : "–"),
      align: "right",
    },
  ];
  return (
    <FeatureAsync feature="monitoring" state={state}>
      {({ data, warnings }) => {
        const rows = data.groups
          .flatMap((group, position) =>
            group.rules.map((rule, index) => ({ key: `${position}/${index}`, rule, group })),
          )
          .filter(({ rule, group }) =>
            contains(
              filter,
              rule.name,
              group.name,
              group.file,
              ...Object.values(rule.labels ?? {}),
            ),
          )
          .sort((a, b) => rank(a) - rank(b));
        return (
          <>
            <Warnings warnings={warnings} />
            <Card flush className="alerts">
              <Table
                label={m.rules}
                rows={rows}
                rowKey={({ key }) => key}
                columns={columns}
                empty={filter ? m.noMatch : m.noRules}
              />
            </Card>
          </>
        );
      }}
    </FeatureAsync>
  );
}

export function AlertsPage() {
  const namespace = useNamespace();
  const [view, setView] = useParam("view", "active");
  const [filter, setFilter] = useParam("q");
  const View = view === "rules" ? Rules : ActiveAlerts;
  const views = [
    { value: "active", label: m.active },
    { value: "rules", label: m.rules },
    { value: "receivers", label: m.receivers },
  ];
  return (
    <Page title={m.title}>
      <Toolbar>
        <Segmented label={m.view} value={view} onChange={setView} options={views} />
        {view !== "receivers" && (
          <SearchInput label={m.filter} value={filter} onChange={setFilter} />
        )}
      </Toolbar>
      {view === "receivers" ? <Receivers /> : <View namespace={namespace} filter={filter} />}
    </Page>
  );
}
