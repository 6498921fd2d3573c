// The unfinished drains of a node, or else the result of its latest drain.
import { CirclePause, CirclePlay } from "lucide-react";
import { useCan, useList, useOperation } from "@/api/hooks";
import { patchObject } from "@/api/objects";
import { useIsServed } from "@/api/resources";
import type { KubeObject, Node } from "@/api/types";
import { defineMessages } from "@/i18n";
import { Button, Card, ErrorNotice, Notice } from "@/ui";
import { DrainedPods } from "./DrainedPods";
import { NODE_DRAINS, type NodeDrain, affectedPods, isFinished } from "./drains";

const m = defineMessages({
  title: ["Drain", "排空"],
  stop: ["Stop", "停止"],
  resume: ["Resume", "继续"],
  running: ["The node is being drained.", "正在排空节点。"],
  stopped: [
    "The drain is stopped. The node stays cordoned until you uncordon it.",
    "排空已停止。在恢复调度之前，此节点不会接收新的 Pod。",
  ],
  failed: ["The drain has failed.", "排空失败。"],
  cancelled: ["The drain was cancelled.", "排空已取消。"],
  drained: ["The node is drained.", "节点已排空。"],
  selected: [
    (selector: string) => `The pods that match ${selector} have left the node.`,
    (selector: string) => `匹配 ${selector} 的 Pod 已离开节点。`,
  ],
  stranded: [
    "The pods are evicted, but those that no other node can run stay Pending until you uncordon the node.",
    "Pod 已被驱逐，但无法在其他节点上运行的 Pod 在恢复调度前将保持 Pending。",
  ],
  unplanned: [
    "Pods that arrived during the drain are still on the node. Drain it again to evict them.",
    "排空期间出现的 Pod 仍在节点上。请再次排空以驱逐它们。",
  ],
});

function Result({ drain }: { drain: NodeDrain }) {
  const pods = affectedPods(drain);
  const { podSelector } = drain.spec;
  const warnings = [
    pods.some(({ action }) => action === "Unplanned") && m.unplanned,
    pods.some((pod) => pod.localClaims ?? pod.hasNoOtherNode) && m.stranded,
  ].filter(Boolean);

  if (warnings.length > 0) return <Notice tone="warn" title={warnings.join(" ")} />;
  return <Notice tone="ok" title={podSelector ? m.selected(podSelector) : m.drained} />;
}

function Progress({ drain }: { drain: NodeDrain }) {
  const { phase, message, errors = [] } = drain.status ?? {};
  switch (phase) {
    case "Succeeded":
      return <Result drain={drain} />;
    case "Suspended":
      return <Notice tone="warn" title={m.stopped} />;
    case "Failed":
      return (
        <Notice tone="error" title={m.failed}>
          {errors.map((error) => (
            <div key={error}>{error}</div>
          ))}
        </Notice>
      );
    case "Cancelled":
      return (
        <Notice tone="muted" title={m.cancelled}>
          {message}
        </Notice>
      );
    default:
      return (
        <Notice tone="info" title={m.running}>
          {message}
        </Notice>
      );
  }
}

function DrainCard({ drain }: { drain: NodeDrain }) {
  const mayPatch = useCan("patch", NODE_DRAINS, { name: drain.metadata.name });
  const { busy, error, run } = useOperation();
  const { suspend } = drain.spec;
  const pods = affectedPods(drain);

  const toggle = () =>
    patchObject({ resource: NODE_DRAINS, object: drain }, { spec: { suspend: !suspend } });
  const actions = mayPatch && !isFinished(drain) && (
    <Button icon={suspend ? CirclePlay : CirclePause} busy={busy} onClick={() => run(toggle)}>
      {suspend ? m.resume : m.stop}
    </Button>
  );

  return (
    <Card title={m.title} actions={actions}>
      <div className="stack">
        <Progress drain={drain} />
        <ErrorNotice error={error} />
        {pods.length > 0 && drain.status?.phase !== "Cancelled" && <DrainedPods pods={pods} />}
      </div>
    </Card>
  );
}

const created = ({ metadata }: NodeDrain) => metadata.creationTimestamp ?? "";

export function NodeDrains({ node }: { node: KubeObject }) {
  const fieldSelector = `spec.node=${node.metadata.name}`;
  const all = useList(useIsServed(NODE_DRAINS) ? NODE_DRAINS : undefined, { fieldSelector });
  const isCordoned = (node as Node).spec?.unschedulable;

  // A node that takes pods again is no longer drained.
  const drains = (all.data ?? [])
    .filter(({ spec, status }) => !spec.preview && (isCordoned || status?.phase !== "Succeeded"))
    .sort((left, right) => created(right).localeCompare(created(left)));
  const unfinished = drains.filter((drain) => !isFinished(drain));

  const shown = unfinished.length > 0 ? unfinished : drains.slice(0, 1);
  return shown.map((drain) => <DrainCard key={drain.metadata.uid} drain={drain} />);
}
