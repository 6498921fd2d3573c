// Deletes or evicts several pods, and shows the outcome for each.
import { DoorOpen, Trash2 } from "lucide-react";
import { useEffect, useRef, useState } from "react";
import { toApiError } from "@/api/client";
import { useCan, useOperation } from "@/api/hooks";
import { PODS } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Button, type Column, Dialog, Notice, Table, Toolbar, toast } from "@/ui";
import { common } from "../names";
import { deletePod, evictPod } from "./removal";

const podCount = (n: number) => (n === 1 ? "1 pod" : `${n} pods`);
const m = defineMessages({
  selected: [(n: number) => `${n} selected`, (n: number) => `已选择 ${n} 项`],
  clear: ["Clear", "取消选择"],
  delete: ["Delete", "删除"],
  evict: ["Evict", "驱逐"],
  title: [
    (action: string, n: number) => `${action} ${podCount(n)}`,
    (action: string, n: number) => `${action} ${n} 个 Pod`,
  ],
  deleteHint: [
    "These pods stop, whatever their disruption budgets say. Their controllers replace them.",
    "这些 Pod 将被停止，不受干扰预算限制。其控制器会重建它们。",
  ],
  evictHint: [
    "These pods stop if their disruption budgets allow it. Their controllers replace them.",
    "在干扰预算允许时停止这些 Pod。其控制器会重建它们。",
  ],
  unmanaged: ["No controller: nothing recreates it", "没有控制器：不会被重建"],
  done: ["Done", "已完成"],
  allDone: [(n: number) => `Stopping ${podCount(n)}`, (n: number) => `正在停止 ${n} 个 Pod`],
  failed: [
    (n: number, total: number) => `${n} of ${podCount(total)} failed.`,
    (n: number, total: number) => `${total} 个 Pod 中有 ${n} 个失败。`,
  ],
  retry: ["Try again", "重试"],
  stop: ["Stop", "停止"],
  close: ["Close", "关闭"],
});

const ACTIONS = {
  evict: { icon: DoorOpen, hint: "evictHint", run: evictPod },
  delete: { icon: Trash2, hint: "deleteHint", run: deletePod },
} as const;

type Action = keyof typeof ACTIONS;

interface Batch {
  action: Action;
  /** The pods that were selected when the dialog opened. */
  pods: KubeObject[];
}

interface Outcome {
  error?: string;
}

/** Returns what the user may do to the pods of a namespace, or of all for "". */
export function useBulkActions(namespace: string | undefined): Action[] {
  const mayEvict = useCan("create", PODS, { namespace, subresource: "eviction" });
  const mayDelete = useCan("delete", PODS, { namespace });
  return (["evict", "delete"] as const).filter((name) => (name === "evict" ? mayEvict : mayDelete));
}

async function attempt(action: Action, pod: KubeObject, signal: AbortSignal): Promise<Outcome> {
  try {
    await ACTIONS[action].run(pod, signal);
    return {};
  } catch (thrown) {
    const { code, message } = toApiError(thrown);
    return code === 404 ? {} : { error: message };
  }
}

function PodLine({ pod: { metadata }, outcome }: { pod: KubeObject; outcome?: Outcome }) {
  const isManaged = metadata.ownerReferences?.some(({ controller }) => controller);
  return (
    <>
      {metadata.namespace}/{metadata.name}
      {outcome ? (
        <div className={`outcome tone-${outcome.error ? "error" : "ok"}`}>
          {outcome.error ?? m.done}
        </div>
      ) : (
        !isManaged && <div className="outcome tone-warn">{m.unmanaged}</div>
      )}
    </>
  );
}

function BatchDialog({ action, pods, onClose }: Batch & { onClose: () => void }) {
  const [outcomes, setOutcomes] = useState<ReadonlyMap<KubeObject, Outcome>>(new Map());
  const { busy, run } = useOperation();
  const stop = useRef<AbortController>(null);
  useEffect(() => () => stop.current?.abort(), []);

  const failed = pods.filter((pod) => outcomes.get(pod)?.error);
  const runAll = async () => {
    const { signal } = (stop.current = new AbortController());
    const results = new Map(outcomes);
    for (const pod of failed.length > 0 ? failed : pods) {
      results.set(pod, await attempt(action, pod, signal));
      if (signal.aborted) return;
      setOutcomes(new Map(results));
    }

    if ([...results.values()].some(({ error }) => error)) return;
    toast(m.allDone(pods.length));
    onClose();
  };

  const footer = (
    <>
      <Button onClick={onClose}>
        {busy ? m.stop : outcomes.size > 0 ? m.close : common.cancel}
      </Button>
      <Button type="submit" variant="danger" busy={busy}>
        {failed.length > 0 && !busy ? m.retry : m[action]}
      </Button>
    </>
  );
  const column: Column<KubeObject> = {
    title: common.name,
    cell: (pod) => <PodLine pod={pod} outcome={outcomes.get(pod)} />,
    wrap: true,
  };
  const title = m.title(m[action], pods.length);

  return (
    <Dialog title={title} onClose={onClose} onSubmit={() => run(runAll)} footer={footer}>
      <p>{m[ACTIONS[action].hint]}</p>
      {failed.length > 0 && <Notice tone="error">{m.failed(failed.length, pods.length)}</Notice>}
      <Table
        label={title}
        rows={[...new Set([...failed, ...pods])]}
        rowKey={({ metadata }) => metadata.uid}
        columns={[column]}
      />
    </Dialog>
  );
}

interface BulkActionsProps {
  actions: Action[];
  selected: KubeObject[];
  onClear: () => void;
}

export function BulkActions({ actions, selected, onClear }: BulkActionsProps) {
  const [batch, setBatch] = useState<Batch>();

  return (
    <>
      {selected.length > 0 && (
        <div className="bulk-actions">
          <Toolbar>
            <strong>{m.selected(selected.length)}</strong>
            {actions.map((action) => (
              <Button
                key={action}
                icon={ACTIONS[action].icon}
                onClick={() => setBatch({ action, pods: selected })}
              >
                {m[action]}
              </Button>
            ))}
            <Button variant="ghost" onClick={onClear}>
              {m.clear}
            </Button>
          </Toolbar>
        </div>
      )}
      {batch && <BatchDialog {...batch} onClose={() => setBatch(undefined)} />}
    </>
  );
}
