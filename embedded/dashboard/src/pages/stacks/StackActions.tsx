// The actions that only a stack has: a rollback with data, stop, start and removal.
import { CirclePlay, CircleStop, Trash2 } from "lucide-react";
import { useState } from "react";
import { useCan } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { DeleteDialog } from "@/objects/actions/Delete";
import { STACKS, type Stack } from "@/objects/stacks";
import { Button } from "@/ui";
import { useMayChange } from "./links";
import { RequestButton } from "./RequestButton";
import { RollBackWithData } from "./RollBackWithData";

const m = defineMessages({
  stop: ["Stop", "停止"],
  stopHint: [
    "All services stop, and their sites go offline until you start them again. The data stays.",
    "所有服务都会停止，其站点将离线，直到你再次启动。数据会保留。",
  ],
  start: ["Start", "启动"],
  startHint: [
    (names: string) => `These services start again, in the order of depends_on: ${names}.`,
    (names: string) => `以下服务将按 depends_on 的顺序再次启动：${names}。`,
  ],
  delete: ["Delete", "删除"],
});

function Delete({ stack }: { stack: Stack }) {
  const { namespace, name } = stack.metadata;
  const [isOpen, setOpen] = useState(false);
  if (!useCan("delete", STACKS, { namespace, name })) return null;

  return (
    <>
      <Button icon={Trash2} title={m.delete} onClick={() => setOpen(true)} />
      {isOpen && <DeleteDialog resource={STACKS} object={stack} onClose={() => setOpen(false)} />}
    </>
  );
}

export function StackActions({ stack }: { stack: Stack }) {
  const { state, revision, stopped = [] } = stack.status ?? {};
  const mayOperate = useMayChange(stack) && Boolean(revision);

  return (
    <>
      {mayOperate && <RollBackWithData stack={stack} />}
      {mayOperate && stopped.length > 0 && (
        <RequestButton
          stack={stack}
          label={m.start}
          icon={CirclePlay}
          spec={{ operation: { action: "start" } }}
        >
          <p>{m.startHint(stopped.join(", "))}</p>
        </RequestButton>
      )}
      {mayOperate && state !== "Stopped" && (
        <RequestButton
          danger
          stack={stack}
          label={m.stop}
          icon={CircleStop}
          spec={{ operation: { action: "stop" } }}
        >
          <p>{m.stopHint}</p>
        </RequestButton>
      )}
      <Delete stack={stack} />
    </>
  );
}
