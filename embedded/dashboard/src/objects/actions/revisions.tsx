// The rollout history of a Deployment, StatefulSet or DaemonSet, and rolling back as kubectl does.
import { type ReactNode, useState } from "react";
import { toApiError } from "@/api/client";
import { type Loaded, useCan, useList } from "@/api/hooks";
import { patchObject } from "@/api/objects";
import {
  CONTROLLER_REVISIONS,
  DEPLOYMENTS,
  REPLICA_SETS,
  type Resource,
  isOneOf,
} from "@/api/resources";
import {
  type ControllerRevision,
  type KubeObject,
  type PodTemplateSpec,
  type ReplicaSet,
  fieldAt,
} from "@/api/types";
import { defineMessages } from "@/i18n";
import { commandLine } from "@/pages/shared/shell";
import {
  Age,
  Async,
  Badge,
  Button,
  Card,
  Command,
  Empty,
  Notice,
  ObjectLink,
  Select,
  Table,
  toast,
} from "@/ui";
import { refTo } from "../cells";
import { Diff } from "../editor/Diff";
import { toYaml } from "../editor/yaml";
import { common } from "../names";
import { stackOf } from "../stacks";
import { withMaskedVariables } from "../variables";
import { isOwnedBy, podSelection, writtenClaims } from "../workloads";
import { type ActionProps, Confirm } from "./Confirm";
import { deleteStuckPods } from "./stuckPods";

export const RESTARTED_AT = "kubectl.kubernetes.io/restartedAt";
const REVISION = "deployment.kubernetes.io/revision";
/** The annotations that a rollback keeps from the Deployment. The others come from the ReplicaSet. */
const KEPT_ANNOTATIONS =
  /^(deployment\.kubernetes\.io\/|kubectl\.kubernetes\.io\/last-applied-configuration$)/;
const m = defineMessages({
  revision: ["Revision", "修订版本"],
  current: ["Current", "当前"],
  images: ["Images", "镜像"],
  ready: ["Ready", "就绪"],
  cause: ["Change cause", "变更原因"],
  rollBack: ["Roll back", "回滚"],
  restore: ["Restore…", "恢复…"],
  done: [(n: number) => `rolled back to revision ${n}`, (n: number) => `已回滚到修订版本 ${n}`],
  none: ["There is no earlier revision", "没有更早的修订版本"],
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
    "A StatefulSet does not replace a pod that is not ready, so the rollback deletes such pods. Their PVCs stay.",
    "StatefulSet 不会替换未就绪的 Pod，因此回滚会删除这些 Pod。它们的 PVC 会保留。",
  ],
  undeleted: [
    (error: string) => `The template is rolled back, but a failing pod was not deleted: ${error}`,
    (error: string) => `模板已回滚，但未能删除故障 Pod：${error}`,
  ],
  hiddenChange: [
    "The revisions differ only in values that are hidden here.",
    "这两个修订版本仅在此处隐藏的值上有差异。",
  ],
  paused: [
    "The rollout is paused. Remove spec.paused first.",
    "发布已暂停，请先移除 spec.paused。",
  ],
});

interface Revision {
  number: number;
  source: ReplicaSet | ControllerRevision;
  template: PodTemplateSpec;
}

type Workload = Omit<ActionProps, "onClose">;

export const isPaused = (object: KubeObject) => fieldAt(object, "spec", "paused") === true;

export function PausedNotice({ object }: { object: KubeObject }) {
  return isPaused(object) && <Notice tone="warn">{m.paused}</Notice>;
}

function toRevision(source: ReplicaSet | ControllerRevision): Revision {
  const isSet = !("revision" in source);
  const template = structuredClone((isSet ? source : source.data)?.spec?.template ?? {});
  Reflect.deleteProperty(template, "$patch");
  if (isSet) delete template.metadata?.labels?.["pod-template-hash"];
  return {
    number: isSet ? Number(source.metadata.annotations?.[REVISION] ?? 0) : source.revision,
    source,
    template,
  };
}

/** Returns the revisions, newest first. */
function useRevisions({ resource, object }: Workload): Loaded<Revision[]> {
  const history: Resource<Revision["source"]> = isOneOf(resource, DEPLOYMENTS)
    ? REPLICA_SETS
    : CONTROLLER_REVISIONS;
  const state = useList(history, podSelection(resource, object));
  const owned = state.data?.filter((source) => isOwnedBy(source, object));
  return { ...state, data: owned?.map(toRevision).sort((a, b) => b.number - a.number) };
}

function restoreTemplate(workload: Workload, { source, template }: Revision): Promise<void> {
  if ("revision" in source) return patchObject(workload, source.data, "strategic-merge");
  const annotations = ({ metadata }: KubeObject, isKept: boolean) =>
    Object.entries(metadata.annotations ?? {}).filter(
      ([key]) => KEPT_ANNOTATIONS.test(key) === isKept,
    );
  const merged = Object.fromEntries([
    ...annotations(workload.object, true),
    ...annotations(source, false),
  ]);
  const operations = [
    { op: "replace", path: "/spec/template", value: template },
    { op: "add", path: "/metadata/annotations", value: merged },
  ];
  return patchObject(workload, operations, "json");
}

async function rollBack(workload: Workload, revision: Revision): Promise<void> {
  await restoreTemplate(workload, revision);
  if (workload.object.kind === "StatefulSet") {
    await deleteStuckPods(workload.resource, workload.object).catch((error: unknown) =>
      toast(m.undeleted(toApiError(error).message), "warn"),
    );
  }
}

/** Says what a rollback does not restore. */
function Limits({ resource, object }: Workload) {
  const claims = writtenClaims(resource, object);
  const stack = stackOf(object);
  const namespace = object.metadata.namespace ?? "";

  return (
    <>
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
    </>
  );
}

function TemplateDiff({ object, target }: { object: KubeObject; target: Revision }) {
  const templates = [fieldAt(object, "spec", "template"), target.template];
  const [before = "", after = ""] = templates.map((one) => toYaml(withMaskedVariables(one)));
  const isHidden = before === after && toYaml(templates[0]) !== toYaml(templates[1]);
  return isHidden ? <p>{m.hiddenChange}</p> : <Diff before={before} after={after} />;
}

const images = ({ template }: Revision) =>
  template.spec?.containers.map(({ image }) => image).join(", ");

/** Returns the newest of the earlier revisions that was replaced by more than a restart. */
function beforeDeployment(revisions: Revision[]): Revision | undefined {
  const restartOf = (one?: Revision) => one?.template.metadata?.annotations?.[RESTARTED_AT];
  return revisions.slice(1).find((one, index) => {
    const next = restartOf(revisions[index]);
    return next === undefined || next === restartOf(one);
  });
}

export interface RollBackProps extends ActionProps {
  initial?: number;
  /** Whether to start with the version before the last deployment, however often it was restarted. */
  skipsRestarts?: boolean;
  children?: ReactNode;
}

export function WorkloadRollBackDialog({
  initial,
  skipsRestarts,
  children,
  ...props
}: RollBackProps) {
  const state = useRevisions(props);
  const [chosen, setChosen] = useState(initial);
  const earlier = state.data?.slice(1) ?? [];
  const suggested = skipsRestarts ? beforeDeployment(state.data ?? []) : undefined;
  const target = earlier.find(({ number }) => number === chosen) ?? suggested ?? earlier[0];
  const options = earlier.map((one) => ({
    value: String(one.number),
    label: `${one.number} · ${images(one)}`,
  }));
  return (
    <Confirm
      {...props}
      wide
      label={m.rollBack}
      done={m.done(target?.number ?? 0)}
      disabled={!target || isPaused(props.object)}
      run={async () => target && rollBack(props, target)}
    >
      {children}
      <PausedNotice object={props.object} />
      <Async state={state}>
        {() =>
          target ? (
            <>
              <label className="field">
                {m.revision}
                <Select
                  label={m.revision}
                  value={String(target.number)}
                  onChange={(value) => setChosen(Number(value))}
                  options={options}
                />
              </label>
              <Limits {...props} />
              <TemplateDiff object={props.object} target={target} />
            </>
          ) : (
            <Empty title={m.none} />
          )
        }
      </Async>
    </Confirm>
  );
}

export function RevisionsTab(workload: Workload) {
  const state = useRevisions(workload);
  const [restoring, setRestoring] = useState<number>();
  const { namespace, name } = workload.object.metadata;
  const mayPatch = useCan("patch", workload.resource, { namespace, name });
  const ready = ({ source }: Revision) =>
    "revision" in source
      ? "–"
      : `${source.status?.readyReplicas ?? 0}/${source.spec?.replicas ?? 0}`;
  const action = ({ number }: Revision) =>
    number === state.data?.[0]?.number ? (
      <Badge tone="info">{m.current}</Badge>
    ) : (
      mayPatch && (
        <Button variant="ghost" onClick={() => setRestoring(number)}>
          {m.restore}
        </Button>
      )
    );
  return (
    <Card flush>
      <Async state={state}>
        {(revisions) => (
          <Table
            label={m.revision}
            rows={revisions}
            rowKey={({ source }) => source.metadata.uid}
            columns={[
              { title: m.revision, cell: ({ number }) => number },
              { title: common.name, cell: ({ source }) => <ObjectLink to={refTo(source)} /> },
              { title: m.images, cell: (one) => <code>{images(one)}</code>, wrap: true },
              { title: m.ready, cell: ready },
              {
                title: m.cause,
                cell: ({ source }) =>
                  source.metadata.annotations?.["kubernetes.io/change-cause"] ?? "–",
              },
              {
                title: common.age,
                cell: ({ source }) => <Age time={source.metadata.creationTimestamp} />,
              },
              { title: "", cell: action, align: "right", className: "table-action" },
            ]}
          />
        )}
      </Async>
      {restoring !== undefined && (
        <WorkloadRollBackDialog
          {...workload}
          initial={restoring}
          onClose={() => setRestoring(undefined)}
        />
      )}
    </Card>
  );
}
