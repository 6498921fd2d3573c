// The nodes with their current usage. Those that are not ready come first.
import { requestJson } from "@/api/client";
import { useAsync } from "@/api/hooks";
import { NODES } from "@/api/resources";
import type { Node } from "@/api/types";
import { parseQuantity } from "@/format";
import { defineMessages } from "@/i18n";
import { Link, listPath } from "@/router";
import type { Verdict } from "@/status";
import { Card, type Column, Meter, ObjectLink, Status, Table } from "@/ui";
import { type ResourceName, isNodeReady, refKey, refOf } from "../shared/pods";
import { allocatable } from "../usage/charts";

const m = defineMessages({
  title: ["Nodes", "节点"],
  all: ["All nodes", "全部节点"],
  name: ["Name", "名称"],
  status: ["Status", "状态"],
  cpu: ["CPU", "CPU"],
  memory: ["Memory", "内存"],
  ready: ["Ready", "就绪"],
  notReady: ["Not ready", "未就绪"],
  cordoned: ["Cordoned", "已停止调度"],
});

const NODES_SHOWN = 8;
const REFRESH_MS = 15_000;

interface NodeMetrics {
  metadata: { name: string };
  usage: Record<ResourceName, string>;
}

async function loadUsage(signal: AbortSignal) {
  const { items } = await requestJson<{ items: NodeMetrics[] }>(
    "/apis/metrics.k8s.io/v1beta1/nodes",
    { signal },
  );
  return new Map(items.map(({ metadata, usage }) => [metadata.name, usage]));
}

function NodeStatus({ node, problem }: { node: Node; problem: Verdict | undefined }) {
  if (!isNodeReady(node)) return <Status tone="error">{m.notReady}</Status>;
  if (problem) return <Status tone={problem.tone}>{problem.text}</Status>;
  return node.spec?.unschedulable ? (
    <Status tone="warn">{m.cordoned}</Status>
  ) : (
    <Status tone="ok">{m.ready}</Status>
  );
}

export function NodesCard({
  nodes,
  verdicts,
}: {
  nodes: Node[];
  verdicts: ReadonlyMap<string, Verdict>;
}) {
  const usage = useAsync(loadUsage, [], REFRESH_MS).data;
  const usageColumn = (name: ResourceName): Column<Node> => ({
    title: m[name],
    cell: (node) => {
      const [used, max] = [usage?.get(node.metadata.name)?.[name], allocatable([node], name)];
      if (!used || !max) return <span className="muted">–</span>;
      return (
        <span className="row overview-meter">
          <Meter value={parseQuantity(used)} max={max} />
          {Math.round((100 * parseQuantity(used)) / max)}%
        </span>
      );
    },
  });
  const columns: Column<Node>[] = [
    { title: m.name, cell: (node) => <ObjectLink to={refOf(node)} /> },
    {
      title: m.status,
      cell: (node) => <NodeStatus node={node} problem={verdicts.get(refKey(refOf(node)))} />,
    },
    usageColumn("cpu"),
    usageColumn("memory"),
  ];
  const rank = (node: Node) => Number(isNodeReady(node));
  const rows = nodes
    .toSorted(
      (a, b) =>
        rank(a) - rank(b) ||
        a.metadata.name.localeCompare(b.metadata.name, "en", { numeric: true }),
    )
    .slice(0, NODES_SHOWN);
  return (
    <Card title={m.title} actions={<Link to={listPath(NODES)}>{m.all}</Link>} flush>
      <Table
        label={m.title}
        rows={rows}
        rowKey={({ metadata }) => metadata.uid}
        columns={columns}
      />
    </Card>
  );
}
