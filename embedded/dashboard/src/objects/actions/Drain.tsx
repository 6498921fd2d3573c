// Drains a node as kubectl does: cordons it, then evicts its pods within their disruption budgets.
import { useEffect, useRef, useState } from "react";
import { requestJson, sleep, toApiError } from "@/api/client";
import { useList, useOperation } from "@/api/hooks";
import { patchObject } from "@/api/objects";
import { PODS, resourceUrl } from "@/api/resources";
import type { Pod } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Async, Button, Checkbox, Dialog, ErrorNotice, Notice, Table } from "@/ui";
import { common } from "../names";
import { evictPod } from "../pods/removal";
import { type ActionProps, actionTitle } from "./Confirm";

const RETRY_MS = 5000;
const m = defineMessages({
  drain: ["Drain", "排空"],
  hint: [
    "The node is cordoned and these pods are evicted. DaemonSet pods and static pods stay. Keep this dialog open until the drain is complete.",
    "将停止向此节点调度并驱逐以下 Pod。DaemonSet Pod 和静态 Pod 会保留。排空完成前请勿关闭此对话框。",
  ],
  allowUnmanaged: [
    "Evict pods without a controller, which nothing recreates",
    "驱逐没有控制器的 Pod（它们不会被重建）",
  ],
  allowLocalData: [
    "Evict pods with emptyDir volumes, whose data is lost",
    "驱逐使用 emptyDir 卷的 Pod（其数据会丢失）",
  ],
  unmanaged: ["No controller", "没有控制器"],
  localData: ["Has an emptyDir volume", "使用 emptyDir 卷"],
  terminating: ["Terminating", "正在终止"],
  none: ["No pods to evict", "没有需要驱逐的 Pod"],
  done: ["The node is drained.", "节点已排空。"],
  needsConsent: [
    "A pod that needs your consent has started on the node.",
    "节点上出现了需要你确认才能驱逐的 Pod。",
  ],
  stop: ["Stop", "停止"],
  close: ["Done", "完成"],
});

const controllerOf = ({ metadata }: Pod) => metadata.ownerReferences?.find((one) => one.controller);
const isFinished = ({ status }: Pod) => ["Succeeded", "Failed"].includes(status?.phase ?? "");
const isUnmanaged = (pod: Pod) => !isFinished(pod) && !controllerOf(pod);
const hasLocalData = (pod: Pod) =>
  !isFinished(pod) && Boolean(pod.spec?.volumes?.some((volume) => volume.emptyDir));

function mustLeave(pod: Pod): boolean {
  if (pod.metadata.annotations?.["kubernetes.io/config.mirror"] !== undefined) return false;
  return isFinished(pod) || controllerOf(pod)?.kind !== "DaemonSet";
}

/** Evicts a pod. Returns the reason if it must be tried again. */
async function evict(pod: Pod, signal: AbortSignal): Promise<string | undefined> {
  try {
    await evictPod(pod, signal);
  } catch (thrown) {
    const error = toApiError(thrown);
    if (error.code === 429 || /being terminated/.test(error.message)) return error.message;
    if (error.code !== 404 && error.code !== 409) throw error;
  }
  return undefined;
}

/** Evicts pods until none of `fieldSelector` must leave. `report` gets the refusals by pod UID. */
async function evictAll(
  fieldSelector: string,
  isAllowed: (pod: Pod) => boolean,
  report: (refusals: Map<string, string | undefined>) => void,
  signal: AbortSignal,
): Promise<void> {
  for (;;) {
    const list = await requestJson<{ items: Pod[] }>(resourceUrl(PODS), {
      query: { fieldSelector },
      signal,
    });
    const pods = list.items.filter(mustLeave);
    if (pods.length === 0) return;
    if (!pods.every(isAllowed)) throw new Error(m.needsConsent);
    const refusals = new Map<string, string | undefined>();
    for (const pod of pods.filter(({ metadata }) => !metadata.deletionTimestamp)) {
      refusals.set(pod.metadata.uid, await evict(pod, signal));
    }
    report(refusals);
    await sleep([...refusals.values()].some(Boolean) ? RETRY_MS : 2000, signal);
  }
}

export function DrainDialog(props: ActionProps) {
  const { object, onClose } = props;
  const fieldSelector = `spec.nodeName=${object.metadata.name}`;
  const state = useList(PODS, { fieldSelector });
  const pods = state.data?.filter(mustLeave) ?? [];
  const [allowUnmanaged, setAllowUnmanaged] = useState(false);
  const [allowLocalData, setAllowLocalData] = useState(false);
  const [refusals, setRefusals] = useState(new Map<string, string | undefined>());
  const [isDone, setDone] = useState(false);
  const { busy, error, run } = useOperation();
  const stop = useRef<AbortController>(null);
  useEffect(() => () => stop.current?.abort(), []);
  const isAllowed = (pod: Pod) =>
    (allowUnmanaged || !isUnmanaged(pod)) && (allowLocalData || !hasLocalData(pod));
  const drain = async () => {
    const { signal } = (stop.current = new AbortController());
    await patchObject(props, { spec: { unschedulable: true } });
    await evictAll(fieldSelector, isAllowed, setRefusals, signal);
    setDone(true);
  };
  const note = (pod: Pod) => {
    if (pod.metadata.deletionTimestamp) return m.terminating;
    const risks = [isUnmanaged(pod) && m.unmanaged, hasLocalData(pod) && m.localData];
    return refusals.get(pod.metadata.uid) ?? risks.filter(Boolean).join(", ");
  };
  const footer = (
    <>
      <Button onClick={onClose}>{isDone ? m.close : busy ? m.stop : common.cancel}</Button>
      {!isDone && (
        <Button
          type="submit"
          variant="danger"
          busy={busy}
          disabled={!state.data || !pods.every(isAllowed)}
        >
          {m.drain}
        </Button>
      )}
    </>
  );
  const columns = [
    { title: common.name, cell: ({ metadata }: Pod) => metadata.name },
    { title: common.namespace, cell: ({ metadata }: Pod) => metadata.namespace },
    { title: common.message, cell: note, wrap: true },
  ];
  return (
    <Dialog
      wide
      title={actionTitle(m.drain, object)}
      onClose={onClose}
      onSubmit={() => run(drain)}
      footer={footer}
    >
      {isDone ? <Notice tone="ok">{m.done}</Notice> : <p>{m.hint}</p>}
      <ErrorNotice error={error} />
      {!busy && pods.some(isUnmanaged) && (
        <Checkbox label={m.allowUnmanaged} checked={allowUnmanaged} onChange={setAllowUnmanaged} />
      )}
      {!busy && pods.some(hasLocalData) && (
        <Checkbox label={m.allowLocalData} checked={allowLocalData} onChange={setAllowLocalData} />
      )}
      {!isDone && (
        <Async state={state}>
          {() => (
            <Table
              label={m.drain}
              rows={pods}
              rowKey={({ metadata }) => metadata.uid}
              columns={columns}
              empty={m.none}
            />
          )}
        </Async>
      )}
    </Dialog>
  );
}
