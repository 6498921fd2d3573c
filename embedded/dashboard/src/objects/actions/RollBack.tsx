// Asks the server to roll back a workload or its stack, and shows first what will serve.
import { type ReactNode, useState } from "react";
import { requestJson } from "@/api/client";
import { useList, useObject } from "@/api/hooks";
import { DEPLOYMENTS } from "@/api/resources";
import { type KubeObject, fieldAt } from "@/api/types";
import { formatTime } from "@/format";
import { defineMessages } from "@/i18n";
import { commandLine } from "@/pages/shared/shell";
import { Age, Async, Command, Empty, Notice, SelectField } from "@/ui";
import { Diff } from "../editor/Diff";
import { toYaml } from "../editor/yaml";
import { STACKS, STACK_LABEL, awaitAcceptance, stackOf } from "../stacks";
import { withMaskedVariables } from "../variables";
import { writtenClaims } from "../workloads";
import { type ActionProps, Confirm } from "./Confirm";
import {
  type History,
  PausedNotice,
  REVISIONS_API,
  RemovedImages,
  type Revision,
  imagesOf,
  isPaused,
  statesOf,
  useHistory,
} from "./history";

const m = defineMessages({
  rollBack: ["Roll back", "回滚"],
  revision: ["Revision", "修订版本"],
  done: [(n: number) => `rolling back to revision ${n}`, (n: number) => `正在回滚到修订版本 ${n}`],
  none: ["There is no earlier revision", "没有更早的修订版本"],
  choose: ["No earlier revision is known to work. Choose one.", "没有已知可用的更早版本，请选择。"],
  willServe: [
    (n: number) => `Revision ${n} will serve:`,
    (n: number) => `修订版本 ${n} 将提供服务：`,
  ],
  whole: [
    "This restores the images, settings, secrets, ports and routes of all services of the stack. No task runs again, and your Compose file stays as it is.",
    "此操作会恢复应用栈中所有服务的镜像、设置、密钥、端口和路由。任务不会再次运行，你的 Compose 文件保持不变。",
  ],
  undoes: ["It undoes these revisions:", "它会撤销以下修订版本："],
  stackWrites: [
    (claims: string) =>
      `This stack writes to the PVC ${claims}. The rollback does not restore that data, so make sure that the earlier version can read what the current one has written.`,
    (claims: string) =>
      `此应用栈会写入 ${claims}。回滚不会恢复这些数据，请确认较早的版本能够读取当前版本写入的内容。`,
  ],
  hasData: [
    'The cluster has kept the data of that revision. To restore both, cancel this and choose "Roll back with data" in the history of the application.',
    "集群保留了该修订版本的数据。如需同时恢复两者，请取消此操作，并在应用的历史中选择“连同数据回滚”。",
  ],
  writes: [
    (claims: string) =>
      `This workload writes to the PVC ${claims}. The rollback does not restore that data, so make sure that the earlier version can read what the current one has written.`,
    (claims: string) =>
      `此工作负载会写入 ${claims}。回滚不会恢复这些数据，请确认较早的版本能够读取当前版本写入的内容。`,
  ],
  inStack: [
    "This restores the image, variables and configs of this one service. The other services, ports and routes stay as they are, and so does your Compose file. To undo the stack's whole deployment instead, run:",
    "此操作仅恢复这一个服务的镜像、变量和配置。其他服务、端口、路由以及你的 Compose 文件保持不变。如需撤销应用栈的整次部署，请改为运行：",
  ],
  deletesPods: [
    "The rollback also replaces the pods that are not ready. Their PVCs stay.",
    "回滚还会替换未就绪的 Pod。它们的 PVC 会保留。",
  ],
  hiddenChange: [
    "The revisions differ only in values that are hidden here.",
    "这两个修订版本仅在此处隐藏的值上有差异。",
  ],
});

interface Props extends ActionProps {
  /** Restores this revision of the workload alone, in place of the server's choice. */
  initial?: number;
  children?: ReactNode;
}

interface EffectsProps extends ActionProps {
  history: History;
  target: Revision;
}

function StackEffects({ object, history, target }: EffectsProps) {
  const labelSelector = `${STACK_LABEL}=${stackOf(object)}`;
  const workloads = useList(DEPLOYMENTS, { namespace: object.metadata.namespace, labelSelector });
  const claims = new Set(workloads.data?.flatMap((one) => writtenClaims(DEPLOYMENTS, one)));
  const later = history.revisions.filter(({ number }) => number > target.number);
  const stack = useObject(STACKS, history.subject.namespace, history.subject.name).data;
  const data = stack?.status?.history?.find(({ number }) => number === target.number)?.data;

  return (
    <>
      {claims.size > 0 && <Notice tone="warn">{m.stackWrites([...claims].join(", "))}</Notice>}
      {data && !data.isGone && <Notice tone="info">{m.hasData}</Notice>}
      <p className="muted">{m.whole}</p>
      <p>{m.undoes}</p>
      <ul>
        {later.map(({ number, author, time, changes, outcome }) => (
          <li key={number}>
            {[number, outcome, author, changes.join("; ")].filter(Boolean).join(" · ")}
            {time && " · "}
            {time && <Age time={time} />}
          </li>
        ))}
      </ul>
    </>
  );
}

function TemplateDiff({ object, target }: { object: KubeObject; target: History }) {
  const templates = [fieldAt(object, "spec", "template"), target.template];
  const [before = "", after = ""] = templates.map((one) => toYaml(withMaskedVariables(one)));
  const isHidden = before === after && toYaml(templates[0]) !== toYaml(templates[1]);
  return isHidden ? <p>{m.hiddenChange}</p> : <Diff before={before} after={after} />;
}

function WorkloadEffects({ resource, object, target }: EffectsProps) {
  const preview = useHistory(object, { to: target.number });
  const claims = writtenClaims(resource, object);
  const stack = stackOf(object);
  const namespace = object.metadata.namespace ?? "";

  return (
    <>
      <PausedNotice object={object} />
      {claims.length > 0 && <Notice tone="warn">{m.writes(claims.join(", "))}</Notice>}
      {object.kind === "StatefulSet" && <p className="muted">{m.deletesPods}</p>}
      {stack && (
        <>
          <p className="muted">{m.inStack}</p>
          <Command
            text={commandLine("clusterd", "ctl", "stack", "rollback", stack, "-n", namespace)}
          />
        </>
      )}
      <Async state={preview}>{(found) => <TemplateDiff object={object} target={found} />}</Async>
    </>
  );
}

function labelOf(revision: Revision): string {
  const { number, time, outcome, changes } = revision;
  const content = outcome ? changes[0] : imagesOf(revision);
  return [number, ...statesOf(revision), content, time && formatTime(time)]
    .filter(Boolean)
    .join(" · ");
}

interface ChoiceProps {
  history: History;
  target?: Revision;
  onChange: (number: number) => void;
}

function Choice({ history, target, onChange }: ChoiceProps) {
  const restorable = history.revisions.filter(({ isRestorable }) => isRestorable).reverse();
  if (restorable.length === 0) return <Empty title={m.none} />;

  const options = restorable.map((one) => ({ value: String(one.number), label: labelOf(one) }));
  return (
    <>
      <SelectField
        label={m.revision}
        value={String(target?.number ?? "")}
        onChange={(value) => onChange(Number(value))}
        options={target ? options : [{ value: "", label: m.choose }, ...options]}
      />
      {target && (
        <p>
          {m.willServe(target.number)} <code>{imagesOf(target)}</code>
        </p>
      )}
      <RemovedImages revision={target} />
    </>
  );
}

/** The server refuses if the history has changed since it was shown. */
async function rollBack({ subject, uid, revisions }: History, target: Revision): Promise<void> {
  const { namespace, kind, name } = subject;
  const query = { namespace, kind, name, uid, from: revisions.at(-1)?.number, to: target.number };
  const { generation } = await requestJson<{ generation: number }>(REVISIONS_API, {
    method: "POST",
    query,
  });

  if (kind === STACKS.kind) await awaitAcceptance(subject, generation);
}

export function RollBackDialog({ initial, children, ...props }: Props) {
  const state = useHistory(props.object, { whole: initial === undefined });
  const [chosen, setChosen] = useState(initial);

  const history = state.data;
  const wanted = chosen ?? history?.target;
  const target = history?.revisions.find((one) => one.isRestorable && one.number === wanted);

  // A stack's controller asks the nodes for the images, and refuses by itself if one is missing.
  const isStack = history?.subject.kind === STACKS.kind;
  const lacksImage = target?.images.some(({ isRemoved }) => isRemoved);
  const isRefused = !isStack && (lacksImage || isPaused(props.object));
  const Effects = isStack ? StackEffects : WorkloadEffects;

  const metadata = { ...props.object.metadata, name: history?.subject.name ?? "" };
  const subject = isStack ? { ...props.object, kind: STACKS.kind, metadata } : props.object;

  async function run() {
    if (!history || !target) return;
    await rollBack(history, target).catch((error: unknown) => {
      state.reload();
      throw error;
    });
  }

  return (
    <Confirm
      {...props}
      object={subject}
      wide
      label={m.rollBack}
      done={m.done(target?.number ?? 0)}
      disabled={!target || isRefused || state.loading}
      run={run}
    >
      {history && !isStack && children}
      <Async state={state}>
        {(found) => <Choice history={found} target={target} onChange={setChosen} />}
      </Async>
      {history && target && <Effects {...props} history={history} target={target} />}
    </Confirm>
  );
}
