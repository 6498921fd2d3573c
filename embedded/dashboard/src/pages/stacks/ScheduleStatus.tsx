// The last run of a scheduled service, and the time of its next one.
import { defineMessages } from "@/i18n";
import type { Schedule } from "@/objects/stacks";
import { Status } from "@/ui";
import { formatTime } from "@/format";

const m = defineMessages({
  Succeeded: ["Last run succeeded", "上次运行成功"],
  Failed: ["Last run failed", "上次运行失败"],
  Missed: ["Last run was missed", "上次运行被错过"],
  Stopped: ["Last run was stopped", "上次运行已停止"],
  never: ["Has not run yet", "尚未运行"],
  running: ["Running since", "运行开始于"],
  next: ["Next run", "下次运行"],
  stopped: ["Stopped", "已停止"],
});

const TONES = { Succeeded: "ok", Failed: "error", Missed: "error", Stopped: "muted" } as const;

function outlook({ running, next }: Schedule): string {
  if (running) return `${m.running} ${formatTime(running.time)}`;
  return next ? `${m.next}: ${formatTime(next)}` : m.stopped;
}

export function ScheduleStatus({ schedule }: { schedule: Schedule }) {
  const { last } = schedule;
  return (
    <>
      <Status tone={last ? TONES[last.result] : "muted"}>
        {last ? `${m[last.result]} (${formatTime(last.time)})` : m.never} {last?.reason}
      </Status>
      <div className="muted">{outlook(schedule)}</div>
    </>
  );
}
