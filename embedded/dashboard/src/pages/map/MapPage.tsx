// A map of how traffic gets from routes through Services to pods and their nodes.
import { Network } from "lucide-react";
import { useMemo, useState } from "react";
import { useList } from "@/api/hooks";
import { INGRESSES, NODES, PODS, SERVICES, findKind } from "@/api/resources";
import type { Pod } from "@/api/types";
import { defineMessages, useTranslated } from "@/i18n";
import { Link, objectPath, useNamespace, useParam } from "@/router";
import { podStatus } from "@/status";
import {
  Async,
  Button,
  Checkbox,
  Empty,
  ObjectLink,
  Page,
  SearchInput,
  Status,
  Toolbar,
} from "@/ui";
import { useVerdicts } from "../diagnosis/hooks";
import { refOf } from "../shared/pods";
import {
  Column,
  TONE_ORDER,
  type Vertex,
  assignRows,
  buildGraph,
  pathsThrough,
  withNodesBeside,
} from "./graph";
import "./map.css";

const m = defineMessages({
  title: ["Map", "拓扑图"],
  filter: ["Filter by name or host", "按名称或主机名筛选"],
  failing: ["Only problems", "只看有问题的"],
  routes: ["Ingresses and routes", "Ingress 与路由"],
  services: ["Services", "Service"],
  workloads: ["Workloads and pods", "工作负载与 Pod"],
  nodes: ["Nodes", "节点"],
  nodesOfAnchor: ["Nodes (point at a workload)", "节点（指向工作负载查看）"],
  empty: ["Nothing to map", "没有可显示的内容"],
  emptyHint: [
    "Ingresses, Services and pods appear here as they are created.",
    "创建 Ingress、Service 和 Pod 后，它们会显示在这里。",
  ],
  noMatch: ["Nothing matches the filter", "没有符合筛选条件的内容"],
  more: [(n: number) => `Show more (${n} hidden)`, (n: number) => `显示更多（还有 ${n} 项）`],
});

const GATEWAY_API = "gateway.networking.k8s.io/v1";
const ROWS_SHOWN = 40;
const PODS_SHOWN = 12;
/** With more edges to nodes than this, only one workload's nodes are shown at a time. */
const NODE_EDGES_MAX = 60;
const ROW_PIXELS = 80;
const CARD_PIXELS = 68;
/** The left edge and the width of each column, in percent. */
const COLUMNS = {
  [Column.Routes]: [0, 21],
  [Column.Services]: [26, 20],
  [Column.Workloads]: [51, 24],
  [Column.Nodes]: [84, 16],
} as const;

function horizontalPlacement(column: Column) {
  const [left, width] = COLUMNS[column];
  return { left: `${left}%`, width: `${width}%` };
}

function PodSquares({ pods }: { pods: Pod[] }) {
  const states = pods.map((pod) => ({ pod, ...podStatus(pod) }));
  states.sort((a, b) => TONE_ORDER.indexOf(a.tone) - TONE_ORDER.indexOf(b.tone));
  return (
    <span className="map-pods">
      {states.slice(0, PODS_SHOWN).map(({ pod, text, tone }) => {
        const label = [pod.metadata.name, text, pod.spec?.nodeName].filter(Boolean).join(" · ");
        return (
          <Link
            key={pod.metadata.uid}
            to={objectPath(refOf(pod))}
            className={`tone-${tone}`}
            title={label}
            aria-label={label}
          />
        );
      })}
      {pods.length > PODS_SHOWN && "…"}
    </span>
  );
}

interface CardProps {
  vertex: Vertex;
  row: number;
  isDimmed: boolean;
  onPoint: (key?: string) => void;
}

function VertexCard({
  vertex: { key, object, column, tone, note, pods },
  row,
  isDimmed,
  onPoint,
}: CardProps) {
  return (
    <div
      role="group"
      aria-label={`${object.kind} ${object.name}`}
      className={`map-card tone-${tone}${isDimmed ? " map-dimmed" : ""}`}
      style={{ ...horizontalPlacement(column), top: row * ROW_PIXELS, height: CARD_PIXELS }}
      onMouseEnter={() => onPoint(key)}
      onMouseLeave={() => onPoint()}
      onFocus={() => onPoint(key)}
      onBlur={() => onPoint()}
    >
      <span className="muted truncate map-kind">
        {[object.kind, object.namespace].filter(Boolean).join(" · ")}
      </span>
      <strong className="truncate" title={object.name}>
        <Status tone={tone}>
          <ObjectLink to={object} />
        </Status>
      </strong>
      <span className="row map-note">
        {pods && <PodSquares pods={pods} />}
        <span className="truncate" title={note}>
          {note}
        </span>
      </span>
    </div>
  );
}

interface EdgesProps {
  rows: Map<Vertex, number>;
  highlighted: Set<Vertex> | undefined;
  /** Whether to draw the edges from a workload to its nodes. */
  showsNodesOf: (workload: Vertex) => boolean;
}

function Edges({ rows, highlighted, showsNodesOf }: EdgesProps) {
  const middle = (vertex: Vertex) => (rows.get(vertex) ?? 0) * ROW_PIXELS + CARD_PIXELS / 2;
  const edges = [...rows.keys()]
    .filter((source) => source.column !== Column.Workloads || showsNodesOf(source))
    .flatMap((source) =>
      [...source.targets]
        .filter((target) => rows.has(target))
        .map((target) => ({ source, target })),
    );
  const height = (Math.max(...rows.values()) + 1) * ROW_PIXELS;
  return (
    <svg viewBox={`0 0 100 ${height}`} height={height} preserveAspectRatio="none" aria-hidden>
      {edges.map(({ source, target }) => {
        const [[left, width], [right]] = [COLUMNS[source.column], COLUMNS[target.column]];
        const bend = (left + width + right) / 2;
        const path = `M${left + width},${middle(source)} C${bend},${middle(source)} ${bend},${middle(target)} ${right},${middle(target)}`;
        const isHighlighted = highlighted?.has(source) && highlighted.has(target);
        const state = isHighlighted ? "map-highlighted" : highlighted && "map-dimmed";
        return <path key={`${source.key} ${target.key}`} d={path} className={state} />;
      })}
    </svg>
  );
}

function Diagram({ vertices }: { vertices: Vertex[] }) {
  const [rowsMax, setRowsMax] = useState(ROWS_SHOWN);
  const [pointedKey, setPointedKey] = useState<string>();
  const [anchorKey, setAnchorKey] = useState<string>();
  const allRows = useMemo(() => assignRows(vertices, rowsMax), [vertices, rowsMax]);
  const placed = [...allRows.keys()];
  const pointed = vertices.find(({ key }) => key === pointedKey);
  const highlighted = pointed && pathsThrough([pointed]);

  const workloads = placed.filter(({ column }) => column === Column.Workloads);
  const isCrowded = workloads.reduce((sum, { targets }) => sum + targets.size, 0) > NODE_EDGES_MAX;
  const anchor = isCrowded
    ? (workloads.find(({ key }) => key === anchorKey) ?? workloads[0])
    : undefined;
  const rows = anchor ? withNodesBeside(anchor, allRows) : allRows;
  const point = (key?: string) => {
    setPointedKey(key);
    if (workloads.some((workload) => workload.key === key)) setAnchorKey(key);
  };
  const hiddenCount = vertices.filter(
    (vertex) => vertex.column !== Column.Nodes && !rows.has(vertex),
  ).length;
  const headings = [
    [Column.Routes, m.routes],
    [Column.Services, m.services],
    [Column.Workloads, m.workloads],
    [Column.Nodes, anchor ? m.nodesOfAnchor : m.nodes],
  ] as const;
  return (
    <div className="map">
      <div className="map-headings muted">
        {headings.map(([column, heading]) => (
          <span key={column} style={horizontalPlacement(column)}>
            {heading}
          </span>
        ))}
      </div>
      <div className="map-canvas">
        <Edges
          rows={rows}
          highlighted={highlighted}
          showsNodesOf={(workload) => !anchor || workload === anchor}
        />
        {[...rows].map(([vertex, row]) => (
          <VertexCard
            key={vertex.key}
            vertex={vertex}
            row={row}
            isDimmed={highlighted?.has(vertex) === false}
            onPoint={point}
          />
        ))}
      </div>
      {hiddenCount > 0 && (
        <Button onClick={() => setRowsMax(rowsMax * 2)}>{m.more(hiddenCount)}</Button>
      )}
    </div>
  );
}

function useGraph(namespace: string) {
  const pods = useList(PODS, { namespace });
  const services = useList(SERVICES, { namespace });
  const nodes = useList(NODES).data;
  const ingresses = useList(INGRESSES, { namespace }).data;
  const httpRoutes = useList(findKind(GATEWAY_API, "HTTPRoute"), { namespace }).data;
  const grpcRoutes = useList(findKind(GATEWAY_API, "GRPCRoute"), { namespace }).data;
  const verdicts = useVerdicts({ namespace });
  const data = useTranslated(() => {
    if (!pods.data || services.loading) return undefined;
    const routes = [ingresses, httpRoutes, grpcRoutes].flatMap((list) => list ?? []);
    return buildGraph({
      namespace,
      routes,
      services: services.data,
      pods: pods.data,
      nodes: nodes ?? [],
      verdicts,
    });
  }, [namespace, pods.data, services, nodes, ingresses, httpRoutes, grpcRoutes, verdicts]);
  return { data, error: pods.error, loading: !data && !pods.error };
}

export function MapPage() {
  const graph = useGraph(useNamespace());
  const [filter, setFilter] = useParam("q");
  const [failing, setFailing] = useParam("failing");
  const vertices = useMemo(() => {
    const text = filter.trim().toLowerCase();
    const matches = ({ object, note, tone, pods = [] }: Vertex) =>
      (!failing || tone === "error" || tone === "warn") &&
      [object.name, note, ...pods.map(({ metadata }) => metadata.name)].some((one) =>
        one.toLowerCase().includes(text),
      );
    const shown = pathsThrough(graph.data?.filter(matches) ?? []);
    return graph.data?.filter((vertex) => shown.has(vertex)) ?? [];
  }, [graph.data, filter, failing]);
  const content = (all: Vertex[]) => {
    if (vertices.length > 0) return <Diagram vertices={vertices} />;
    return (
      <Empty title={all.length > 0 ? m.noMatch : m.empty} icon={Network}>
        {all.length === 0 && m.emptyHint}
      </Empty>
    );
  };
  return (
    <Page title={m.title}>
      <Toolbar>
        <SearchInput label={m.filter} value={filter} onChange={setFilter} />
        <Checkbox
          label={m.failing}
          checked={Boolean(failing)}
          onChange={(checked) => setFailing(checked ? "true" : "")}
        />
      </Toolbar>
      <Async state={graph}>{content}</Async>
    </Page>
  );
}
