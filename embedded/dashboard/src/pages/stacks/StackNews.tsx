// What a stack is doing, and what waits for its user. It is at the top of the application's summary.
import { useNow, useOperation } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { type Stack, annotate } from "@/objects/stacks";
import { Link } from "@/router";
import { Button, ErrorNotice, Notice } from "@/ui";
import { applicationPath } from "../applications/model";
import { GitNews } from "./GitNews";
import { useMayChange } from "./links";
import { NewImagesNotice } from "./NewImages";
import { Progress, isWaiting, latestRequest } from "./Progress";

const m = defineMessages({
  copy: ["This is a staging copy of", "这是以下应用的预发布副本："],
  outgoing: [
    (isOn: boolean) => `Its outgoing connections are ${isOn ? "on" : "off"}.`,
    (isOn: boolean) => `其出站连接已${isOn ? "开启" : "关闭"}。`,
  ],
  schedules: [
    (isOn: boolean) => `Its schedules are ${isOn ? "on" : "off"}.`,
    (isOn: boolean) => `其定时任务已${isOn ? "开启" : "关闭"}。`,
  ],
  turnOn: ["Turn on", "开启"],
  turnOff: ["Turn off", "关闭"],
  credentials: [
    "This copy has the credentials of its original, so it may send real mail or make real payments. Turn this on?",
    "此副本持有原应用的凭据，因此可能发送真实的邮件或发起真实的支付。确定开启吗？",
  ],
});

/** A request that has succeeded is shown for so long after it was made. The history has it after that. */
const RECENT_MS = 15 * 60_000;

function CopySwitch({ stack, name }: { stack: Stack; name: "outgoing" | "schedules" }) {
  const key = `stack.clusterd.io/${name}`;
  const isOn = stack.metadata.annotations?.[key] === "on";
  const change = useOperation();

  function toggle() {
    if (isOn || confirm(m.credentials)) change.run(() => annotate(stack, key, isOn ? null : "on"));
  }

  return (
    <div className="toolbar" role="group" aria-label={m[name](isOn)}>
      {m[name](isOn)}
      {useMayChange(stack) && (
        <Button variant="ghost" busy={change.busy} onClick={toggle}>
          {isOn ? m.turnOff : m.turnOn}
        </Button>
      )}
      <ErrorNotice error={change.error} />
    </div>
  );
}

export function StackNews({ stack }: { stack: Stack }) {
  const { git, copy } = stack.status ?? {};
  const request = latestRequest(stack);
  const age = useNow(60_000) - Date.parse(request?.author.time ?? "");
  const isOld = request?.outcome === "Succeeded" && !(age < RECENT_MS);

  return (
    <>
      {copy && (
        <Notice tone="muted">
          {m.copy} <Link to={applicationPath({ kind: "stack", ...copy })}>{copy.name}</Link>
          <CopySwitch stack={stack} name="outgoing" />
          <CopySwitch stack={stack} name="schedules" />
        </Notice>
      )}
      {git && <GitNews stack={stack} git={git} />}
      <NewImagesNotice stack={stack} />
      {(!isOld || isWaiting(stack)) && <Progress stack={stack} />}
    </>
  );
}
