// Rolls back the stack that a workload belongs to, or else the workload alone.
import { useState } from "react";
import { useList } from "@/api/hooks";
import { DEPLOYMENTS } from "@/api/resources";
import { defineMessages } from "@/i18n";
import { Age, Empty, Notice, SelectField } from "@/ui";
import { STACKS, STACK_LABEL, type Stack, restorable, rollBackStack, stackOf } from "../stacks";
import { writtenClaims } from "../workloads";
import { Confirm } from "./Confirm";
import { type RollBackProps, WorkloadRollBackDialog } from "./revisions";

const m = defineMessages({
  rollBack: ["Roll back", "回滚"],
  revision: ["Revision", "修订版本"],
  done: [(n: number) => `rolling back to revision ${n}`, (n: number) => `正在回滚到修订版本 ${n}`],
  none: ["There is no earlier revision", "没有更早的修订版本"],
  whole: [
    "This restores the images, settings, secrets, ports and routes of all services of the stack. No task runs again, and your Compose file stays as it is.",
    "此操作会恢复应用栈中所有服务的镜像、设置、密钥、端口和路由。任务不会再次运行，你的 Compose 文件保持不变。",
  ],
  undoes: ["It undoes these revisions:", "它会撤销以下修订版本："],
  writes: [
    (claims: string) =>
      `This stack writes to the PVC ${claims}. The rollback does not restore that data, so make sure that the earlier version can read what the current one has written.`,
    (claims: string) =>
      `此应用栈会写入 ${claims}。回滚不会恢复这些数据，请确认较早的版本能够读取当前版本写入的内容。`,
  ],
});

function StackRollBackDialog({ stack, onClose }: { stack: Stack; onClose: () => void }) {
  const [chosen, setChosen] = useState(stack.status?.rollbackTo);
  const revisions = restorable(stack);
  const target = revisions.find(({ number }) => number === chosen) ?? revisions[0];
  const later = stack.status?.history?.filter(({ number }) => number > (target?.number ?? 0));

  const labelSelector = `${STACK_LABEL}=${stackOf(stack)}`;
  const workloads = useList(DEPLOYMENTS, { namespace: stack.metadata.namespace, labelSelector });
  const claims = new Set(workloads.data?.flatMap((one) => writtenClaims(DEPLOYMENTS, one)));

  return (
    <Confirm
      resource={STACKS}
      object={stack}
      onClose={onClose}
      label={m.rollBack}
      done={m.done(target?.number ?? 0)}
      disabled={!target}
      run={async () => target && rollBackStack(stack, target.number)}
    >
      {target ? (
        <>
          <SelectField
            label={m.revision}
            value={String(target.number)}
            onChange={(value) => setChosen(Number(value))}
            options={revisions.map(({ number, outcome, changes }) => ({
              value: String(number),
              label: `${number} · ${outcome} · ${changes[0] ?? ""}`,
            }))}
          />
          {claims.size > 0 && <Notice tone="warn">{m.writes([...claims].join(", "))}</Notice>}
          <p className="muted">{m.whole}</p>
          <p>{m.undoes}</p>
          <ul>
            {later?.map(({ number, author, time, changes, outcome }) => (
              <li key={number}>
                {[number, outcome, author, changes.join("; ")].filter(Boolean).join(" · ")}
                {time && " · "}
                {time && <Age time={time} />}
              </li>
            ))}
          </ul>
        </>
      ) : (
        <Empty title={m.none} />
      )}
    </Confirm>
  );
}

export function RollBackDialog(props: RollBackProps) {
  const name = stackOf(props.object);
  const { namespace } = props.object.metadata;
  const stacks = useList(name ? STACKS : undefined, { namespace });
  if (name && !stacks.data && !stacks.error) return null;

  // Objects that somebody has applied from `stack config` have no Stack.
  const stack = stacks.data?.find((one) => (stackOf(one) ?? one.metadata.name) === name);
  if (!stack) return <WorkloadRollBackDialog {...props} />;
  return <StackRollBackDialog stack={stack} onClose={props.onClose} />;
}
