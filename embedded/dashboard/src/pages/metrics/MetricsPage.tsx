// The PromQL explorer.
import { SearchX } from "lucide-react";
import { useEffect, useState } from "react";
import { useAsync } from "@/api/hooks";
import { formatNumber, formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { Link, setParams, useNamespace, useParam } from "@/router";
import { Button, Card, type Column, Empty, Notice, Page, Segmented, Table } from "@/ui";
import { ChangeMarks } from "../changes/marks";
import { Chart, isUnit } from "../shared/Chart";
import { FeatureAsync, Warnings } from "../shared/availability";
import {
  type QueryResult,
  type Reply,
  explorerPath,
  queryInstant,
  seriesName,
} from "../shared/prometheus";
import { TimeRangePicker, isLive, useTimeRange } from "../shared/timeRange";
import { ChartGrid } from "../usage/UsageCharts";
import { startCharts } from "../usage/charts";
import { ExpressionInput } from "./ExpressionInput";
import { SaveChart } from "./SaveChart";
import { SavedChartList } from "./SavedChartList";
import { type GraphQuery, SERIES_DRAWN, useGraph } from "./graph";
import "./metrics.css";

const m = defineMessages({
  title: ["Metrics", "指标"],
  run: ["Run", "执行"],
  view: ["View", "视图"],
  graph: ["Graph", "图表"],
  table: ["Table", "表格"],
  series: ["Series", "序列"],
  value: ["Value", "值"],
  count: [(n: string) => `${n} series`, (n: string) => `${n} 个序列`],
  drawn: [
    (shown: number, total: string) =>
      `${shown} of ${total} series; narrow the query, or use topk or sum`,
    (shown: number, total: string) =>
      `${total} 个序列中的 ${shown} 个；请缩小查询范围，或使用 topk、sum`,
  ],
  empty: ["The query returned no series", "查询没有返回任何序列"],
  emptyHint: [
    "Check the metric name, the label filters and the selected namespace.",
    "请检查指标名称、标签筛选条件和所选的命名空间。",
  ],
  examples: ["Examples", "示例"],
  cpu: ["CPU by namespace", "各命名空间的 CPU 用量"],
  memory: ["Pods that use the most memory", "内存用量最高的 Pod"],
  restarts: ["Restarts in the last hour", "最近一小时的重启次数"],
  nodeMemory: ["Available memory by node", "各节点的可用内存"],
  requests: ["API requests by status code", "各状态码的 API 请求速率"],
  down: ["Targets that are down", "无法采集的目标"],
});

const TABLE_REFRESH_MS = 30_000;

function Annotations({ reply }: { reply: Reply<unknown> }) {
  return (
    <>
      <Warnings warnings={reply.warnings} />
      {reply.infos?.length ? <Notice tone="info">{reply.infos.join("\n")}</Notice> : null}
    </>
  );
}

function NoSeries() {
  return (
    <Empty title={m.empty} icon={SearchX}>
      {m.emptyHint}
    </Empty>
  );
}

function GraphResult({ query, range, namespace }: GraphQuery) {
  const state = useGraph({ query, range, namespace });
  const [unit] = useParam("unit");
  const title = (total: number) =>
    total > SERIES_DRAWN
      ? m.drawn(SERIES_DRAWN, formatNumber(total))
      : m.count(formatNumber(total));
  return (
    <FeatureAsync feature="monitoring" state={state}>
      {(reply) => (
        <>
          <Annotations reply={reply} />
          <Card title={reply.total > 0 && title(reply.total)}>
            {reply.total > 0 ? (
              <ChangeMarks namespace={namespace}>
                <Chart
                  label={query}
                  data={reply.data}
                  unit={isUnit(unit) ? unit : "number"}
                  height={340}
                  tallLegend
                />
              </ChangeMarks>
            ) : (
              <NoSeries />
            )}
          </Card>
        </>
      )}
    </FeatureAsync>
  );
}

interface Row {
  series: string;
  value: string;
}

function rowsOf(data: QueryResult): Row[] {
  const sampleText = ([time, value]: [number, string]) => `${value} @ ${formatTime(time * 1000)}`;
  switch (data.resultType) {
    case "vector":
      return data.result.map(({ metric, value }) => ({
        series: seriesName(metric),
        value: value[1],
      }));
    case "matrix":
      return data.result.map(({ metric, values }) => ({
        series: seriesName(metric),
        value: values.map(sampleText).join("\n"),
      }));
    default:
      return [{ series: data.resultType, value: data.result[1] }];
  }
}

function TableResult({ query, range, namespace }: GraphQuery) {
  const time = isLive(range) ? undefined : range.end / 1000;
  const state = useAsync(
    (signal) => queryInstant(query, time, namespace, signal),
    [query, time, namespace],
    time ? undefined : TABLE_REFRESH_MS,
  );
  const columns: Column<Row>[] = [
    {
      title: m.series,
      cell: ({ series }) => <code>{series}</code>,
      sort: ({ series }) => series,
      wrap: true,
    },
    {
      title: m.value,
      cell: ({ value }) => <pre className="metric-value">{value}</pre>,
      sort: ({ value }) => parseFloat(value) || 0,
      align: "right",
    },
  ];
  const content = (reply: Reply<QueryResult>) => {
    const rows = rowsOf(reply.data);
    return (
      <>
        <Annotations reply={reply} />
        <Card title={rows.length > 0 && m.count(formatNumber(rows.length))} flush>
          <Table
            label={m.series}
            rows={rows}
            rowKey={({ series }) => series}
            columns={columns}
            empty={<NoSeries />}
          />
        </Card>
      </>
    );
  };
  return (
    <FeatureAsync feature="monitoring" state={state}>
      {content}
    </FeatureAsync>
  );
}

function Examples() {
  const examples = [
    [m.cpu, 'sum by (namespace) (rate(container_cpu_usage_seconds_total{container!=""}[5m]))'],
    [
      m.memory,
      'topk(5, sum by (namespace, pod) (container_memory_working_set_bytes{container!=""}))',
    ],
    [m.restarts, "increase(kube_pod_container_status_restarts_total[1h]) > 0"],
    [m.nodeMemory, "sum by (node) (node_memory_MemAvailable_bytes)"],
    [m.requests, "sum by (code) (rate(apiserver_request_total[5m]))"],
    [m.down, "up == 0"],
  ] as const;
  return (
    <Card title={m.examples} flush>
      {examples.map(([title, query]) => (
        <Link key={title} className="metric-example" to={explorerPath(query)}>
          <span>{title}</span>
          <code className="muted">{query}</code>
        </Link>
      ))}
    </Card>
  );
}

export function MetricsPage() {
  const [query] = useParam("q");
  const [view, setView] = useParam("view", "graph");
  const [draft, setDraft] = useState(query);
  const [runs, setRuns] = useState(0);
  useEffect(() => setDraft(query), [query]);

  const typed = draft.trim();
  const submit = () => {
    // The unit comes from the chart that had the former query.
    if (typed !== query) setParams({ q: typed, unit: null }, { push: true });
    setRuns(runs + 1);
  };

  const scope = { query, range: useTimeRange(), namespace: useNamespace() };
  const Result = view === "table" ? TableResult : GraphResult;
  const views = [
    { value: "graph", label: m.graph },
    { value: "table", label: m.table },
  ];
  const actions = (
    <>
      {typed && (
        <SaveChart query={typed} onSaved={() => setDraft("")} namespace={scope.namespace} />
      )}
      {query && <Segmented label={m.view} value={view} onChange={setView} options={views} />}
      <TimeRangePicker />
    </>
  );
  return (
    <Page title={m.title} actions={actions}>
      <div className="metric-query">
        <ExpressionInput value={draft} onChange={setDraft} onSubmit={submit} />
        <Button variant="primary" onClick={submit}>
          {m.run}
        </Button>
      </div>
      {query ? (
        <Result key={runs} {...scope} />
      ) : (
        <>
          <SavedChartList />
          <ChartGrid
            namespace={scope.namespace}
            charts={startCharts(scope.namespace)}
            height={150}
          />
          <Examples />
        </>
      )}
    </Page>
  );
}
