// The pods of a drain, with what their eviction costs and how far it is.
import { defineMessages } from "@/i18n";
import { Table } from "@/ui";
import type { DrainedPod } from "./drains";

const m = defineMessages({
  pods: ["Pods of the drain", "排空涉及的 Pod"],
  pod: ["Pod", "Pod"],
  none: ["No pods to evict", "没有需要驱逐的 Pod"],
  NoController: ["No controller", "没有控制器"],
  EmptyDir: ["Has an emptyDir volume", "使用 emptyDir 卷"],
  localClaims: [
    (claims: string) => `Stays Pending until the uncordon, because PVC ${claims} is on this node`,
    (claims: string) => `PVC ${claims} 位于此节点，恢复调度前 Pod 将保持 Pending`,
  ],
  noOtherNode: [
    "Stays Pending until the uncordon, because no other node can run it",
    "没有其他节点可以运行此 Pod，恢复调度前它将保持 Pending",
  ],
  unplanned: ["Arrived during the drain, and stays", "在排空期间出现，未被驱逐"],
  Terminating: ["Terminating", "正在终止"],
  Evicted: ["Evicted", "已驱逐"],
  Gone: ["Has left the node", "已离开节点"],
});

function note(pod: DrainedPod): string {
  const { action, state, message, losses = [], localClaims, hasNoOtherNode } = pod;
  if (action === "Unplanned") return m.unplanned;

  const hasBegun = state === "Terminating" || state === "Evicted" || state === "Gone";
  const notes = [
    hasBegun ? m[state] : message,
    ...losses.map((loss) => m[loss]),
    localClaims ? m.localClaims(localClaims.join(", ")) : hasNoOtherNode && m.noOtherNode,
  ];
  return notes.filter(Boolean).join(" · ");
}

/** The note is below the name, so that a phone shows it without scrolling. */
function podCell(pod: DrainedPod) {
  return (
    <>
      <div>{`${pod.namespace}/${pod.name}`}</div>
      <div className="muted">{note(pod)}</div>
    </>
  );
}

export function DrainedPods({ pods }: { pods: DrainedPod[] }) {
  return (
    <Table
      label={m.pods}
      rows={pods}
      rowKey={({ uid }) => uid}
      columns={[{ title: m.pod, cell: podCell, wrap: true }]}
      empty={m.none}
    />
  );
}
