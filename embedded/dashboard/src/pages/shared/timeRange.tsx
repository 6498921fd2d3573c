// The time range of charts and searches. It is kept in the URL.
import { useMemo, useState } from "react";
import { serverNow } from "@/clock";
import { formatTime, parseAge } from "@/format";
import { defineMessages } from "@/i18n";
import { setParams, useParam } from "@/router";
import { Button, Dialog, Notice, Select } from "@/ui";

const m = defineMessages({
  label: ["Time range", "时间范围"],
  custom: ["Custom range…", "自定义范围…"],
  from: ["From", "开始"],
  to: ["To", "结束"],
  apply: ["Apply", "应用"],
  reversed: ["The start must be before the end.", "开始时间必须早于结束时间。"],
  "5m": ["Last 5 minutes", "最近 5 分钟"],
  "15m": ["Last 15 minutes", "最近 15 分钟"],
  "1h": ["Last hour", "最近 1 小时"],
  "6h": ["Last 6 hours", "最近 6 小时"],
  "24h": ["Last 24 hours", "最近 24 小时"],
  "7d": ["Last 7 days", "最近 7 天"],
  "30d": ["Last 30 days", "最近 30 天"],
});

const PRESETS = ["5m", "15m", "1h", "6h", "24h", "7d", "30d"] as const;
type Preset = (typeof PRESETS)[number];
const DEFAULT_PRESET = "1h";

/** Unix times in milliseconds. */
export interface Interval {
  start: number;
  end: number;
}

/** Either the time up to now, or a fixed interval. */
export type TimeRange = Preset | Interval;

export function useTimeRange(): TimeRange {
  const [text] = useParam("range");
  return useMemo(() => {
    const [start = 0, end = 0] = /^\d{1,14}-\d{1,14}$/.test(text)
      ? text.split("-").map(Number)
      : [];
    return start < end ? { start, end } : (PRESETS.find((one) => one === text) ?? DEFAULT_PRESET);
  }, [text]);
}

/** Adds a history entry, so that the Back button undoes a zoom. */
export function setTimeRange(range: TimeRange): void {
  const text = isLive(range) ? range : `${Math.floor(range.start)}-${Math.ceil(range.end)}`;
  setParams({ range: text === DEFAULT_PRESET ? null : text }, { push: true });
}

export function isLive(range: TimeRange): range is Preset {
  return typeof range === "string";
}

export function intervalOf(range: TimeRange): Interval {
  const end = serverNow();
  return isLive(range) ? { start: end - 1000 * (parseAge(range) ?? 0), end } : range;
}

function CustomRangeDialog({ initial, onClose }: { initial: Interval; onClose: () => void }) {
  const inputValue = (time: number) => formatTime(time).replace(" ", "T");
  const [texts, setTexts] = useState({
    start: inputValue(initial.start),
    end: inputValue(initial.end),
  });
  const [start, end] = [Date.parse(texts.start), Date.parse(texts.end)];
  const submit = () => {
    setTimeRange({ start, end });
    onClose();
  };
  const field = (label: string, name: keyof Interval) => (
    <label className="field">
      {label}
      <input
        className="input"
        type="datetime-local"
        step={1}
        value={texts[name]}
        onChange={(event) => setTexts({ ...texts, [name]: event.target.value })}
      />
    </label>
  );
  const footer = (
    <Button type="submit" variant="primary" disabled={!(start < end)}>
      {m.apply}
    </Button>
  );
  return (
    <Dialog title={m.label} onClose={onClose} onSubmit={submit} footer={footer}>
      {field(m.from, "start")}
      {field(m.to, "end")}
      {start >= end && <Notice tone="warn">{m.reversed}</Notice>}
    </Dialog>
  );
}

export function TimeRangePicker() {
  const range = useTimeRange();
  const [isEditing, setEditing] = useState(false);
  const options: { value: Preset | "fixed" | "custom"; label: string }[] = [
    ...PRESETS.map((value) => ({ value, label: m[value] })),
    { value: "custom", label: m.custom },
  ];
  if (!isLive(range)) {
    const label = [range.start, range.end].map((time) => formatTime(time).slice(5)).join(" – ");
    options.unshift({ value: "fixed", label });
  }
  return (
    <>
      <Select
        label={m.label}
        value={isLive(range) ? range : "fixed"}
        options={options}
        onChange={(value) => {
          if (value === "custom") setEditing(true);
          else if (value !== "fixed") setTimeRange(value);
        }}
      />
      {isEditing && (
        <CustomRangeDialog initial={intervalOf(range)} onClose={() => setEditing(false)} />
      )}
    </>
  );
}
