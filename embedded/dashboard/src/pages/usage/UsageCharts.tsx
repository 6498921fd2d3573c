// Charts of an object's usage against its requests and limits.
import { ChartLine } from "lucide-react";
import { useMemo } from "react";
import { useAsync, useList } from "@/api/hooks";
import { PODS } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Link, useNamespace, useParam } from "@/router";
import { Card, Empty, Toolbar } from "@/ui";
import { ChangeMarks } from "../changes/marks";
import { Chart, type ChartData, type Line } from "../shared/Chart";
import { FeatureAsync, WarningsBadge } from "../shared/availability";
import { explorerPath } from "../shared/prometheus";
import { type TimeRange, TimeRangePicker, useTimeRange } from "../shared/timeRange";
import { loadSeries, refreshMsOf, stepsOf, summarizedSeconds, timesOf } from "../shared/timeSeries";
import {
  type ChartQuery,
  type ChartSpec,
  type Threshold,
  chartsOf,
  combinedExpression,
  isWithinNamespace,
} from "./charts";
import "./usage.css";

const m = defineMessages({
  explore: ["Query", "查询"],
  empty: ["No samples in this time range", "此时间范围内没有数据"],
  emptyHint: ["The first ones arrive within about a minute.", "首批数据约在一分钟内到达。"],
  zoom: ["Drag across a chart to zoom in.", "在图表上拖动可放大。"],
  dashed: ["Dashed lines show the current settings.", "虚线表示当前的设置。"],
});

async function loadLines(queries: ChartQuery[], range: TimeRange, signal: AbortSignal) {
  const steps = stepsOf(range);
  const results = await Promise.all(
    queries.map(async ({ expression, label, colors }) => {
      const request = { query: expression, namespace: "", steps, extremes: "peaks" } as const;
      const { series, warnings } = await loadSeries(request, signal);

      const lines = series.map(({ metric, values }): Line => {
        const name = label ?? Object.values(metric).join(" ");
        return { label: name, color: colors?.[name], values };
      });
      return { lines, warnings };
    }),
  );

  return {
    times: timesOf(steps),
    summarizedSeconds: summarizedSeconds(steps),
    lines: results.flatMap(({ lines }) => lines),
    warnings: results.flatMap(({ warnings }) => warnings),
  };
}

function LoadedChart({ spec, data, height }: { spec: ChartSpec; data: ChartData; height: number }) {
  // The specification is a new object in each render, which must not redraw the chart.
  const thresholds = JSON.stringify(spec.thresholds ?? []);
  const withThresholds = useMemo(() => {
    const present = (JSON.parse(thresholds) as Threshold[]).filter(({ value }) => value > 0);
    const lines = present.map(({ label, color, value }) => ({
      label,
      color,
      isThreshold: true,
      values: data.times.map(() => value),
    }));
    return { ...data, lines: [...data.lines, ...lines] };
  }, [data, thresholds]);
  if (data.lines.length > 0)
    return <Chart label={spec.title} data={withThresholds} unit={spec.unit} height={height} />;
  return (
    <Empty title={m.empty} icon={ChartLine}>
      {spec.emptyHint ?? m.emptyHint}
    </Empty>
  );
}

export function UsageCard({ spec, height = 190 }: { spec: ChartSpec; height?: number }) {
  const range = useTimeRange();
  const state = useAsync(
    (signal) => loadLines(spec.queries, range, signal),
    [JSON.stringify(spec.queries), range],
    refreshMsOf(range),
  );

  const selected = useNamespace();
  const explorer = explorerPath(combinedExpression(spec), {
    range: useParam("range")[0],
    unit: spec.unit,
    namespace: isWithinNamespace(spec, selected) ? selected : "",
  });
  return (
    <Card
      title={spec.title}
      actions={
        state.data && (
          <>
            <WarningsBadge warnings={state.data.warnings} />
            <Link to={explorer}>{m.explore}</Link>
          </>
        )
      }
    >
      <div className="usage-chart" style={{ minHeight: height + 22 }}>
        <FeatureAsync feature="monitoring" state={state}>
          {(data) => <LoadedChart spec={spec} data={data} height={height} />}
        </FeatureAsync>
      </div>
    </Card>
  );
}

export function ChartGrid({
  namespace,
  charts,
  height,
}: {
  namespace: string;
  charts: ChartSpec[];
  height?: number;
}) {
  return (
    <div className="usage-grid">
      <ChangeMarks namespace={namespace}>
        {charts.map((spec) => (
          <UsageCard key={spec.title} spec={spec} height={height} />
        ))}
      </ChangeMarks>
    </div>
  );
}

export function UsageCharts({ object }: { object: KubeObject }) {
  const { name } = object.metadata;
  const selection = {
    Node: { fieldSelector: `spec.nodeName=${name}` },
    Namespace: { namespace: name },
  }[object.kind];
  const pods = useList(selection && PODS, selection).data;
  const charts = chartsOf(object, pods ?? []);
  return (
    <div className="stack">
      <Toolbar>
        <TimeRangePicker />
        <span className="muted">
          {m.zoom} {charts.some(({ thresholds }) => thresholds) && m.dashed}
        </span>
      </Toolbar>
      <ChartGrid
        namespace={object.metadata.namespace ?? selection?.namespace ?? ""}
        charts={charts}
      />
    </div>
  );
}
