// Shows the cluster's plan for draining a node, and submits it. The node's page shows the progress.
import { useState } from "react";
import { useAsync } from "@/api/hooks";
import { defineMessages } from "@/i18n";
import { Async, Checkbox, Notice } from "@/ui";
import { DrainedPods } from "../drains/DrainedPods";
import { type Loss, loadPlan, submitDrain } from "../drains/drains";
import { type ActionProps, Confirm } from "./Confirm";

const m = defineMessages({
  drain: ["Drain", "排空"],
  started: ["Drain started", "已开始排空"],
  hint: [
    "The node is cordoned and these pods are evicted. Their successors stay Pending if no other node can take them. DaemonSet pods and static pods stay. The drain goes on if you leave this page.",
    "将停止向此节点调度并驱逐以下 Pod。如果没有其他节点可用，替代它们的 Pod 将保持 Pending。DaemonSet Pod 和静态 Pod 会保留。离开此页面后排空仍会继续。",
  ],
  localVolumes: [
    "Pods with a local volume cannot start on another node. To move the volumes too, run clusterd ctl drain with --move-volumes.",
    "使用本地卷的 Pod 无法在其他节点上启动。如需同时迁移卷，请运行 clusterd ctl drain 并加上 --move-volumes。",
  ],
  NoController: [
    "Evict the listed pods without a controller, which nothing recreates",
    "驱逐所列的没有控制器的 Pod（它们不会被重建）",
  ],
  EmptyDir: [
    "Evict the listed pods with emptyDir volumes, whose data is lost",
    "驱逐所列的使用 emptyDir 卷的 Pod（其数据会丢失）",
  ],
});

export function DrainDialog(props: ActionProps) {
  const node = props.object.metadata.name;
  const plan = useAsync((signal) => loadPlan(node, signal), [node]);
  const [accepted, setAccepted] = useState<Partial<Record<Loss, boolean>>>({});
  const pods = plan.data ?? [];
  const losses = [...new Set(pods.flatMap((pod) => pod.losses ?? []))];

  const run = () =>
    submitDrain({
      node,
      force: accepted.NoController,
      deleteEmptyDirData: accepted.EmptyDir,
      confirmedPods: pods.filter((pod) => pod.losses).map(({ uid }) => uid),
    });

  return (
    <Confirm
      {...props}
      wide
      danger
      label={m.drain}
      done={m.started}
      run={run}
      disabled={!plan.data || !losses.every((loss) => accepted[loss])}
    >
      <p>{m.hint}</p>
      {pods.some((pod) => pod.localClaims) && <Notice tone="warn">{m.localVolumes}</Notice>}
      {losses.map((loss) => (
        <Checkbox
          key={loss}
          label={m[loss]}
          checked={accepted[loss] ?? false}
          onChange={(checked) => setAccepted({ ...accepted, [loss]: checked })}
        />
      ))}
      <Async state={plan}>{() => <DrainedPods pods={pods} />}</Async>
    </Confirm>
  );
}
