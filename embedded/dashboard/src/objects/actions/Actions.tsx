// The actions on an object. Only those that the user may perform are offered.
import {
  Ban,
  CirclePause,
  CirclePlay,
  DoorOpen,
  type LucideIcon,
  Play,
  RotateCw,
  Scaling,
  Trash2,
  Undo2,
} from "lucide-react";
import { type ComponentType, type ReactNode, useState } from "react";
import { requestJson } from "@/api/client";
import { useAsync, useCan, useList } from "@/api/hooks";
import { patchObject } from "@/api/objects";
import {
  CRON_JOBS,
  HPAS,
  JOBS,
  NODES,
  type ServedResource,
  isOneOf,
  objectUrl,
} from "@/api/resources";
import { type KubeObject, fieldAt } from "@/api/types";
import { serverNow } from "@/clock";
import { defineMessages } from "@/i18n";
import { Async, Button, Notice } from "@/ui";
import { claimsDeletedByScaling } from "../claims/deletion";
import { DeletionWarning, useClaimsAtRisk } from "../claims/DeletionWarning";
import { ROLLING } from "../workloads";
import { type ActionProps, Confirm } from "./Confirm";
import { ResumeDialog, RunNowDialog, SuspendDialog, cronJobText } from "./cronJobs";
import { DeleteDialog } from "./Delete";
import { DrainDialog } from "./Drain";
import { RESTARTED_AT, RestartNotice, ensureSameBuilds, isPaused, useHistory } from "./history";
import { RollBackDialog } from "./RollBack";

const m = defineMessages({
  scale: ["Scale", "扩缩容"],
  restart: ["Restart", "重启"],
  rollBack: ["Roll back", "回滚"],
  cordon: ["Cordon", "停止调度"],
  uncordon: ["Uncordon", "恢复调度"],
  drain: ["Drain", "排空"],
  delete: ["Delete", "删除"],
  replicas: ["Replicas", "副本数"],
  scaled: [(n: string) => `scaled to ${n}`, (n: string) => `副本数已设为 ${n}`],
  autoscaled: [
    (name: string) => `The HorizontalPodAutoscaler ${name} will change this number again.`,
    (name: string) => `HorizontalPodAutoscaler ${name} 会再次调整此数量。`,
  ],
  restartHint: [
    "The pods are replaced according to the update strategy.",
    "将按照更新策略替换所有 Pod。",
  ],
  restarted: ["restart requested", "已请求重启"],
  cordonHint: [
    "No new pods are scheduled on this node. Its pods keep running.",
    "新的 Pod 不会调度到此节点，已有的 Pod 继续运行。",
  ],
  uncordonHint: [
    "New pods can be scheduled on this node again.",
    "新的 Pod 可以再次调度到此节点。",
  ],
  cordoned: ["cordoned", "已停止调度"],
  uncordoned: ["uncordoned", "已恢复调度"],
  losesClaims: [
    "The StatefulSet has the policy whenScaled: Delete, so the PVCs of the removed pods are deleted too.",
    "此 StatefulSet 的策略为 whenScaled: Delete，因此被移除 Pod 的存储声明也会被删除。",
  ],
});

function ScaleDialog(props: ActionProps) {
  const { resource, object } = props;
  const { name, namespace } = object.metadata;
  const url = objectUrl(resource, object, "scale");
  const scale = useAsync(
    (signal) => requestJson<{ spec?: { replicas?: number } }>(url, { signal }),
    [url],
  );
  const [typed, setTyped] = useState<string>();
  const replicas = typed ?? String(scale.data?.spec?.replicas ?? 0);
  const autoscaler = useList(HPAS, { namespace }).data?.find(
    ({ spec }) => spec?.scaleTargetRef.kind === object.kind && spec.scaleTargetRef.name === name,
  );
  const isChosen = scale.data && replicas !== "";
  const lost = claimsDeletedByScaling(resource, object, isChosen ? Number(replicas) : Infinity);
  const atRisk = useClaimsAtRisk(lost);

  const run = () => patchObject(props, { spec: { replicas: Number(replicas) } }, "merge", "scale");
  return (
    <Confirm
      {...props}
      label={m.scale}
      done={m.scaled(replicas)}
      danger={lost?.isExpected}
      disabled={!scale.data || atRisk.loading}
      run={run}
    >
      <Async state={scale}>
        {() => (
          <label className="field">
            {m.replicas}
            <input
              className="input"
              type="number"
              min={0}
              required
              autoFocus
              value={replicas}
              onFocus={(event) => event.target.select()}
              onChange={(event) => setTyped(event.target.value)}
            />
          </label>
        )}
      </Async>
      {autoscaler && <Notice tone="warn">{m.autoscaled(autoscaler.metadata.name)}</Notice>}
      {lost?.isExpected && <p>{m.losesClaims}</p>}
      <DeletionWarning {...atRisk} />
    </Confirm>
  );
}

export function RestartDialog({ children, ...props }: ActionProps & { children?: ReactNode }) {
  // A user who may not read the revisions can still restart.
  const history = useHistory(props.object);

  const run = async () => {
    if (history.data) {
      await ensureSameBuilds(history.data).catch((error: unknown) => {
        history.reload();
        throw error;
      });
    }

    const annotations = { [RESTARTED_AT]: new Date(serverNow()).toISOString() };
    await patchObject(props, { spec: { template: { metadata: { annotations } } } });
  };

  return (
    <Confirm
      {...props}
      label={m.restart}
      done={m.restarted}
      disabled={history.loading || isPaused(props.object)}
      run={run}
    >
      {children}
      <p>{m.restartHint}</p>
      <RestartNotice object={props.object} history={history.data} />
    </Confirm>
  );
}

function CordonDialog(props: ActionProps) {
  const run = () => patchObject(props, { spec: { unschedulable: true } });
  return (
    <Confirm {...props} label={m.cordon} done={m.cordoned} run={run}>
      <p>{m.cordonHint}</p>
    </Confirm>
  );
}

function UncordonDialog(props: ActionProps) {
  const run = () => patchObject(props, { spec: { unschedulable: null } });
  return (
    <Confirm {...props} label={m.uncordon} done={m.uncordoned} run={run}>
      <p>{m.uncordonHint}</p>
    </Confirm>
  );
}

export function Actions({ resource, object }: { resource: ServedResource; object: KubeObject }) {
  const [{ Dialog }, setOpen] = useState<{ Dialog?: ComponentType<ActionProps> }>({});
  const { namespace, name } = object.metadata;
  const mayPatch = useCan("patch", resource, { namespace, name });
  const mayScale = useCan("patch", resource, { namespace, name, subresource: "scale" });
  const mayDelete = useCan("delete", resource, { namespace, name });
  const isCronJob = isOneOf(resource, CRON_JOBS);
  const mayRun = useCan("create", JOBS, { namespace });
  const isSuspended = fieldAt(object, "spec", "suspend") === true;
  const isRolling = mayPatch && isOneOf(resource, ...ROLLING);
  const isNode = mayPatch && isOneOf(resource, NODES);
  const isCordoned = fieldAt(object, "spec", "unschedulable") === true;
  const button = (label: string, icon: LucideIcon, dialog: ComponentType<ActionProps>) => (
    <Button icon={icon} onClick={() => setOpen({ Dialog: dialog })}>
      {label}
    </Button>
  );
  return (
    <>
      {mayScale && resource.subresources.includes("scale") && button(m.scale, Scaling, ScaleDialog)}
      {isRolling && button(m.restart, RotateCw, RestartDialog)}
      {isRolling && button(m.rollBack, Undo2, RollBackDialog)}
      {isNode &&
        (isCordoned
          ? button(m.uncordon, CirclePlay, UncordonDialog)
          : button(m.cordon, Ban, CordonDialog))}
      {isNode && button(m.drain, DoorOpen, DrainDialog)}
      {isCronJob && mayRun && button(cronJobText.run, Play, RunNowDialog)}
      {isCronJob &&
        mayPatch &&
        (isSuspended
          ? button(cronJobText.resume, CirclePlay, ResumeDialog)
          : button(cronJobText.suspend, CirclePause, SuspendDialog))}
      {mayDelete && resource.verbs.includes("delete") && button(m.delete, Trash2, DeleteDialog)}
      {Dialog && <Dialog resource={resource} object={object} onClose={() => setOpen({})} />}
    </>
  );
}
