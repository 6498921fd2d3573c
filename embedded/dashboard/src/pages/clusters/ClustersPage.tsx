// The health and capacity of every cluster of the federation, and the state of its policies.
import { CLUSTERS, type Cluster, member, memberName } from "@/api/cluster";
import { useList } from "@/api/hooks";
import type { Resource } from "@/api/resources";
import type { KubeObject } from "@/api/types";
import { formatBytes, formatCores, parseQuantity } from "@/format";
import { defineMessages } from "@/i18n";
import { clusterHref, useNamespace } from "@/router";
import {
  Async,
  Badge,
  Card,
  type Column,
  Empty,
  Labels,
  Meter,
  ObjectLink,
  Page,
  Status,
  Table,
} from "@/ui";
import { conditionOf, hasCondition, refOf } from "../shared/pods";
import "../shared/shared.css";
import { Tile } from "../shared/Tile";
import { useClusters } from "./useClusters";

const m = defineMessages({
  title: ["Clusters", "集群"],
  none: ["No cluster has joined", "尚无集群加入"],
  noneHint: [
    'Add one with "clusterd ctl cluster join".',
    "请使用“clusterd ctl cluster join”添加集群。",
  ],
  name: ["Name", "名称"],
  namespace: ["Namespace", "命名空间"],
  status: ["Status", "状态"],
  version: ["Version", "版本"],
  nodes: ["Ready nodes", "就绪节点"],
  cpu: ["CPU requested", "CPU 请求量"],
  memory: ["Memory requested", "内存请求量"],
  labels: ["Labels", "标签"],
  hub: ["Hub", "中心集群"],
  ready: ["Ready", "就绪"],
  notReady: ["Not ready", "未就绪"],
  unknown: ["Unknown", "未知"],
  allReady: ["All ready", "全部就绪"],
  someNotReady: [(n: number) => `${n} not ready`, (n: number) => `${n} 个未就绪`],
  inReady: ["In ready clusters", "就绪集群合计"],
  policies: ["Propagation policies", "分发策略"],
  objects: ["Objects", "对象数"],
});

interface Policy extends KubeObject {
  status?: { selected?: number };
}

const POLICIES: Resource<Policy> = {
  group: CLUSTERS.group,
  version: CLUSTERS.version,
  plural: "propagationpolicies",
  kind: "PropagationPolicy",
  namespaced: true,
};
const FORMATS = { cpu: formatCores, memory: formatBytes };
const uidOf = ({ metadata }: KubeObject) => metadata.uid;
const isReady = (object: KubeObject) => hasCondition(object, "Ready");

function sum(clusters: Cluster[], of: (status: Cluster["status"]) => number | undefined): number {
  return clusters.reduce((total, { status }) => total + (of(status) ?? 0), 0);
}

function capacity(clusters: Cluster[], name: keyof typeof FORMATS) {
  const value = sum(clusters, (status) => parseQuantity(status?.requested?.[name]));
  const max = sum(clusters, (status) => parseQuantity(status?.allocatable?.[name]));
  return { value, max, text: `${FORMATS[name](value)} / ${FORMATS[name](max)}` };
}

function Readiness({ object }: { object: KubeObject }) {
  const condition = conditionOf(object, "Ready");
  if (!condition) return <Status tone="muted">{m.unknown}</Status>;
  if (condition.status === "True") return <Status tone="ok">{m.ready}</Status>;
  return (
    <>
      <Status tone="error">{condition.reason ?? m.notReady}</Status>
      <div className="muted">{condition.message}</div>
    </>
  );
}

function Totals({ clusters }: { clusters: Cluster[] }) {
  const ready = clusters.filter(isReady);
  const down = clusters.length - ready.length;
  const total = { tone: "muted", note: m.inReady } as const;
  return (
    <div className="tiles">
      <Tile
        label={m.title}
        value={clusters.length}
        tone={down > 0 ? "error" : "ok"}
        note={down > 0 ? m.someNotReady(down) : m.allReady}
      />
      <Tile label={m.nodes} value={sum(ready, (status) => status?.readyNodes)} {...total} />
      <Tile label={m.cpu} value={capacity(ready, "cpu").text} {...total} />
      <Tile label={m.memory} value={capacity(ready, "memory").text} {...total} />
    </div>
  );
}

function ClustersCard({ clusters }: { clusters: Cluster[] }) {
  const namespace = useNamespace();
  const capacityColumn = (name: keyof typeof FORMATS): Column<Cluster> => ({
    title: m[name],
    cell: (cluster) => {
      const { value, max, text } = capacity([cluster], name);
      if (max === 0 || !isReady(cluster)) return <span className="muted">–</span>;
      return (
        <span className="row labelled-meter">
          <Meter value={value} max={max} />
          {text}
        </span>
      );
    },
  });
  const columns: Column<Cluster>[] = [
    {
      title: m.name,
      cell: (cluster) => (
        <span className="row">
          <a href={clusterHref(memberName(cluster), "/", namespace)}>{cluster.metadata.name}</a>
          {cluster.spec?.hub && <Badge tone="info">{m.hub}</Badge>}
        </span>
      ),
      sort: ({ metadata }) => metadata.name,
    },
    { title: m.status, cell: (cluster) => <Readiness object={cluster} />, wrap: true },
    { title: m.version, cell: ({ status }) => status?.version ?? "–" },
    {
      title: m.nodes,
      cell: (cluster) =>
        isReady(cluster)
          ? `${cluster.status?.readyNodes ?? 0} / ${cluster.status?.nodes ?? 0}`
          : "–",
      align: "right",
    },
    capacityColumn("cpu"),
    capacityColumn("memory"),
    { title: m.labels, cell: ({ metadata }) => <Labels labels={metadata.labels} />, wrap: true },
  ];
  return (
    <Card flush>
      <Table label={m.title} rows={failingFirst(clusters)} rowKey={uidOf} columns={columns} />
    </Card>
  );
}

function failingFirst<T extends KubeObject>(objects: T[]): T[] {
  const rank = (object: T) => Number(isReady(object));
  return objects.toSorted((a, b) => rank(a) - rank(b));
}

function PoliciesCard() {
  const { data } = useList(POLICIES, { namespace: useNamespace() });
  if (!data?.length) return null;
  const columns: Column<Policy>[] = [
    { title: m.name, cell: (policy) => <ObjectLink to={refOf(policy)} /> },
    { title: m.namespace, cell: ({ metadata }) => metadata.namespace },
    { title: m.objects, cell: ({ status }) => status?.selected ?? 0, align: "right" },
    { title: m.status, cell: (policy) => <Readiness object={policy} />, wrap: true },
  ];
  return (
    <Card title={m.policies} flush>
      <Table label={m.policies} rows={failingFirst(data)} rowKey={uidOf} columns={columns} />
    </Card>
  );
}

export function ClustersPage() {
  const state = useClusters();
  const isEmpty = state.data ? state.data.length === 0 : !state.loading && !state.error;
  return (
    <Page title={m.title}>
      {isEmpty ? (
        <Empty title={m.none}>{m.noneHint}</Empty>
      ) : (
        <Async state={state}>
          {(clusters) => (
            <>
              <Totals clusters={clusters} />
              <ClustersCard clusters={clusters} />
              {!member && <PoliciesCard />}
            </>
          )}
        </Async>
      )}
    </Page>
  );
}
