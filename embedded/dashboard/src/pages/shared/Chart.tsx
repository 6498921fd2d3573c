// A time series chart with a legend that shows the values under the pointer.
import { useEffect, useRef, useState } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import {
  formatAge,
  formatBytes,
  formatCompact,
  formatCores,
  formatNumber,
  formatTime,
} from "@/format";
import { defineMessages } from "@/i18n";
import { useStore } from "@/store";
import { cssVariable, theme } from "@/theme";
import { MarksLegend, drawMarks, useMarks } from "../changes/marks";
import { setTimeRange } from "./timeRange";
import "./shared.css";

const m = defineMessages({
  toggle: [
    "Click to show or hide. Shift-click to show only this series.",
    "单击以显示或隐藏，按住 Shift 单击则只显示此序列。",
  ],
  extremes: [(time: string) => `Peaks per ${time}`, (time: string) => `每 ${time}的峰值`],
  extremesHint: [
    "Each point is the most extreme value of its time. The last point and the legend have the newest value.",
    "每个点是该时段内最极端的值，最后一个点和图例是最新的值。",
  ],
});

const COLOR_COUNT = 8;
const DAY_SECONDS = 86_400;
/** The distances that time labels may have, in seconds. */
const TIME_STEPS = [
  [1, 5, 15, 30],
  [1, 2, 5, 10, 15, 30].map((minutes) => minutes * 60),
  [1, 2, 3, 6, 12].map((hours) => hours * 3600),
  [1, 2, 7, 14, 60, 365, 3650].map((days) => days * DAY_SECONDS),
].flat();
const POWERS_OF_TWO = Array.from({ length: 60 }, (_, power) => 2 ** power);
const WHOLE_STEPS = Array.from({ length: 15 }, (_, power) =>
  [1, 2, 5].map((n) => n * 10 ** power),
).flat();
const formatSeconds = (value: number) =>
  Math.abs(value) < 1
    ? `${formatNumber(Number((value * 1000).toPrecision(3)))} ms`
    : `${formatCompact(value)} s`;

/** How the values of each unit are written, and the distances that axis labels may have. */
const UNITS = {
  number: { format: formatCompact, steps: undefined },
  count: { format: formatCompact, steps: WHOLE_STEPS },
  cores: { format: formatCores, steps: undefined },
  bytes: { format: formatBytes, steps: POWERS_OF_TWO },
  bytesPerSecond: { format: (value: number) => `${formatBytes(value)}/s`, steps: POWERS_OF_TWO },
  perSecond: { format: (value: number) => `${formatCompact(value)}/s`, steps: undefined },
  seconds: { format: formatSeconds, steps: undefined },
  ratio: { format: (value: number) => `${Math.round(value * 1000) / 10}%`, steps: undefined },
};

export type Unit = keyof typeof UNITS;

export function isUnit(name: string): name is Unit {
  return Object.hasOwn(UNITS, name);
}

export interface Line {
  /** Unique in its chart. */
  label: string;
  values: (number | null)[];
  /** The name of a CSS variable. By default each line takes the next chart colour. */
  color?: string;
  /** A request, limit or capacity. It is dashed. */
  isThreshold?: boolean;
}

export interface ChartData {
  /** Unix times in seconds. Those of bars are at equal distances. */
  times: number[];
  /** Set if each point but the last is the most extreme value of so many seconds. */
  summarizedSeconds?: number;
  lines: Line[];
}

interface ChartProps {
  label: string;
  /** The chart is drawn again when this is another object. */
  data: ChartData;
  unit: Unit;
  height: number;
  /** Draws each value as a bar from its time to the next. */
  bars?: boolean;
  /** Gives each line its own row in the legend, for long labels. */
  tallLegend?: boolean;
}

const colorOf = (line: Line, index: number) => line.color ?? `--chart-${(index % COLOR_COUNT) + 1}`;

function timeLabels(_plot: uPlot, times: number[], _axis: number, _space: number, step: number) {
  return times.map((time) => {
    const text = formatTime(time * 1000);
    if (step >= DAY_SECONDS || text.endsWith("00:00:00")) return text.slice(5, 10);
    return text.slice(11, step < 60 ? 19 : 16);
  });
}

function axes(unit: Unit): uPlot.Axis[] {
  const { format, steps } = UNITS[unit];
  const common = {
    stroke: cssVariable("--text-2"),
    font: `11px ${getComputedStyle(document.body).fontFamily}`,
    ticks: { show: false },
  };
  const width = (labels: string[] | null) =>
    14 + 6.5 * Math.max(4, ...(labels ?? []).map(({ length }) => length));
  return [
    {
      ...common,
      size: 24,
      space: 60,
      incrs: TIME_STEPS,
      grid: { show: false },
      values: timeLabels,
    },
    {
      ...common,
      ...(steps && { incrs: steps }),
      space: 28,
      size: (_plot, labels) => width(labels),
      grid: { stroke: cssVariable("--border"), width: 1 },
      values: (_plot, values) => values.map(format),
    },
  ];
}

/** Returns the indexes of the values that stand alone or in a pair, which a line would hardly show. */
function isolatedPoints({ values }: Line): number[] {
  const has = (index: number) => typeof values[index] === "number";
  const startsThree = (index: number) => has(index) && has(index + 1) && has(index + 2);
  return [...values.keys()].filter(
    (index) => has(index) && ![index - 2, index - 1, index].some(startsThree),
  );
}

function seriesOptions(
  { lines }: ChartData,
  hidden: ReadonlySet<string>,
  bars: boolean,
): uPlot.Series[] {
  const isFilled = lines.filter((line) => !line.isThreshold).length <= 2;
  return lines.map((line, index) => {
    const stroke = cssVariable(colorOf(line, index));
    const common = { stroke, show: !hidden.has(line.label), points: { show: false } };
    if (bars)
      return {
        ...common,
        width: 0,
        fill: stroke,
        paths: uPlot.paths.bars?.({ align: 1, size: [0.85] }),
      };
    if (line.isThreshold) return { ...common, width: 1, dash: [5, 4] };
    const points = { show: false, size: 4, fill: stroke, filter: isolatedPoints(line) };
    return { ...common, width: 1.5, fill: isFilled ? `${stroke}1f` : undefined, points };
  });
}

/** Starts the value axis at zero unless there are negative values. */
function valueRange(_plot: uPlot, min: number | null, max: number | null): uPlot.Range.MinMax {
  const [low, high] = [Math.min(0, min ?? 0), Math.max(0, max ?? 0)];
  return low === high ? [0, 1] : [low * 1.08, high * 1.08];
}

/** Covers 0 to 100 %, and any values beyond. */
function ratioRange(_plot: uPlot, min: number | null, max: number | null): uPlot.Range.MinMax {
  return [Math.min(0, min ?? 0), Math.max(1, max ?? 1)];
}

function zoomToSelection(plot: uPlot): void {
  const { left, width } = plot.select;
  const timeAt = (position: number) => plot.posToVal(position, "x") * 1000;
  if (width > 4) setTimeRange({ start: timeAt(left), end: timeAt(left + width) });
}

export function Chart({ label, data, unit, height, bars = false, tallLegend }: ChartProps) {
  const container = useRef<HTMLDivElement>(null);
  const [hidden, setHidden] = useState<ReadonlySet<string>>(new Set());
  const [cursor, setCursor] = useState<number>();
  const marks = useMarks();
  const currentTheme = useStore(theme);

  useEffect(() => {
    const element = container.current;
    if (!element) return;
    const [first = 0, second = first] = data.times;
    const last = (data.times.at(-1) ?? 0) + (bars ? second - first : 0);
    const barAt = (plot: uPlot, _series: number, nearest: number, time: number) =>
      time < (plot.data[0][nearest] ?? 0) ? Math.max(0, nearest - 1) : nearest;
    const options: uPlot.Options = {
      width: element.clientWidth,
      height,
      padding: [8, 16, 0, 0],
      legend: { show: false },
      cursor: {
        y: false,
        drag: { x: true, y: false, setScale: false },
        ...(bars && { points: { show: false }, dataIdx: barAt }),
      },
      scales: {
        x: { range: [first, last] },
        y: { range: unit === "ratio" ? ratioRange : valueRange },
      },
      axes: axes(unit),
      series: [{}, ...seriesOptions(data, hidden, bars)],
      hooks: {
        setCursor: [(plot) => setCursor(plot.cursor.idxs?.[0] ?? undefined)],
        setSelect: [zoomToSelection],
      },
    };
    const plot = new uPlot(
      options,
      [data.times, ...data.lines.map(({ values }) => values)],
      element,
    );
    drawMarks(plot.over, marks, first, last);

    const observer = new ResizeObserver(() => plot.setSize({ width: element.clientWidth, height }));
    observer.observe(element);
    return () => {
      observer.disconnect();
      plot.destroy();
    };
  }, [data, unit, height, bars, hidden, marks, currentTheme]);

  const toggle = (name: string, alone: boolean) => {
    const others = data.lines.map((line) => line.label).filter((other) => other !== name);
    if (alone) setHidden(new Set(others.every((other) => hidden.has(other)) ? [] : others));
    else
      setHidden(
        new Set(hidden.has(name) ? [...hidden].filter((one) => one !== name) : [...hidden, name]),
      );
  };
  const legendValue = ({ values }: Line) => {
    const resting = bars ? values.reduce((sum: number, one) => sum + (one ?? 0), 0) : values.at(-1);
    const value = cursor === undefined ? resting : values[cursor];
    return typeof value === "number" ? UNITS[unit].format(value) : "–";
  };
  return (
    <figure className="chart">
      <div
        ref={container}
        role="img"
        aria-label={label}
        style={{ height }}
        onMouseLeave={() => setCursor(undefined)}
      />
      {cursor !== undefined && <time>{formatTime((data.times[cursor] ?? NaN) * 1000)}</time>}
      <figcaption className={tallLegend ? "legend legend-tall mono" : "legend"}>
        {data.lines.map((line, index) => (
          <button
            key={line.label}
            type="button"
            title={m.toggle}
            aria-pressed={!hidden.has(line.label)}
            onClick={(event) => toggle(line.label, event.shiftKey)}
          >
            <i
              className={line.isThreshold ? "dashed" : undefined}
              style={{ color: `var(${colorOf(line, index)})` }}
            />
            <span>{line.label}</span>
            <b>{legendValue(line)}</b>
          </button>
        ))}
        {data.summarizedSeconds && (
          <span className="muted" title={m.extremesHint}>
            {m.extremes(formatAge(0, data.summarizedSeconds * 1000))}
          </span>
        )}
        <MarksLegend />
      </figcaption>
    </figure>
  );
}
