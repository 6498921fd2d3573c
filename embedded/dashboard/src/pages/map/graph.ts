// The graph from routes through Services and workloads to nodes, and its layout.
import type { KubeObject, Node, Pod, Service } from "@/api/types";
import { defineMessages } from "@/i18n";
import type { ObjectRef } from "@/router";
import { type Tone, type Verdict, podStatus } from "@/status";
import {
  groupBy,
  hasCondition,
  hasSelector,
  isFinished,
  isNodeReady,
  refKey,
  refOf,
  servicePodFinder,
  workloadOf,
} from "../shared/pods";
import { routingOf } from "../shared/routes";

const m = defineMessages({
  anyHost: ["Any host", "任意主机名"],
  missing: ["Does not exist", "不存在"],
  elsewhere: ["Not loaded", "未加载"],
  noPods: ["No pods", "没有 Pod"],
  notReady: ["Not ready", "未就绪"],
  pods: [(n: number) => `${n} ${n === 1 ? "pod" : "pods"}`, (n: number) => `${n} 个 Pod`],
});

export enum Column {
  Routes,
  Services,
  Workloads,
  Nodes,
}

export interface Vertex {
  key: string;
  object: ObjectRef;
  column: Column;
  tone: Tone;
  note: string;
  pods?: Pod[];
  sources: Set<Vertex>;
  targets: Set<Vertex>;
}

export interface Objects {
  /** The selected namespace, or "" for all. */
  namespace: string;
  routes: KubeObject[];
  /** Undefined if they cannot be listed. */
  services: Service[] | undefined;
  pods: Pod[];
  nodes: Node[];
  /** By the `refKey` of each object that has a problem. */
  verdicts?: ReadonlyMap<string, Verdict>;
}

export const TONE_ORDER: Tone[] = ["error", "warn", "ok", "info", "muted"];

function worstTone(tones: Tone[]): Tone {
  return TONE_ORDER.find((tone) => tones.includes(tone)) ?? "muted";
}

const byName = (a: Vertex, b: Vertex) => a.key.localeCompare(b.key, "en", { numeric: true });

function connect(source: Vertex, target: Vertex | undefined): void {
  if (!target) return;
  source.targets.add(target);
  target.sources.add(source);
}

function serviceState(service: Service, pods: Pod[]): [Tone, string] {
  const { type, externalName, ports = [] } = service.spec ?? {};
  const note = `${type} ${externalName ?? [...new Set(ports.map(({ port }) => port))].join(", ")}`;
  if (!hasSelector(service)) return ["muted", note];
  if (pods.length === 0) return ["warn", m.noPods];
  return [pods.some((pod) => hasCondition(pod, "Ready")) ? "ok" : "error", note];
}

export function buildGraph(objects: Objects): Vertex[] {
  const vertices = new Map<string, Vertex>();
  const add = (object: ObjectRef, column: Column, tone: Tone, note: string, pods?: Pod[]) => {
    const verdict = objects.verdicts?.get(refKey(object));
    const vertex: Vertex = {
      key: refKey(object),
      object,
      column,
      tone: verdict?.tone ?? tone,
      note: verdict ? `${verdict.text} · ${note}` : note,
      pods,
      sources: new Set(),
      targets: new Set(),
    };
    vertices.set(vertex.key, vertex);
    return vertex;
  };
  const pods = objects.pods.filter((pod) => !isFinished(pod));
  const nodeRef = (name = "") => ({ apiVersion: "v1", kind: "Node", name });
  const readiness = new Map(objects.nodes.map((node) => [node.metadata.name, isNodeReady(node)]));
  for (const [name, { length }] of groupBy(pods, ({ spec }) => spec?.nodeName ?? [])) {
    const isReady = readiness.get(name);
    if (isReady === false)
      add(nodeRef(name), Column.Nodes, "error", `${m.notReady} · ${m.pods(length)}`);
    else add(nodeRef(name), Column.Nodes, isReady ? "ok" : "muted", m.pods(length));
  }
  for (const owned of groupBy(pods, (pod) => refKey(workloadOf(pod))).values()) {
    if (!owned[0]) continue;
    const tone = worstTone(owned.map((pod) => podStatus(pod).tone));
    const ready = owned.filter((pod) => hasCondition(pod, "Ready")).length;
    const vertex = add(
      workloadOf(owned[0]),
      Column.Workloads,
      tone,
      `${ready}/${owned.length}`,
      owned,
    );
    for (const { spec } of owned) connect(vertex, vertices.get(refKey(nodeRef(spec?.nodeName))));
  }
  const podsOf = servicePodFinder(pods);
  for (const service of objects.services ?? []) {
    const selected = podsOf(service);
    const vertex = add(refOf(service), Column.Services, ...serviceState(service, selected));
    for (const pod of selected) connect(vertex, vertices.get(refKey(workloadOf(pod))));
  }
  for (const route of objects.routes) {
    const { hosts, services } = routingOf(route);
    const targets = services.map((service) => {
      const isListed =
        objects.services && (!objects.namespace || service.namespace === objects.namespace);
      const [tone, note] = isListed
        ? (["error", m.missing] as const)
        : (["muted", m.elsewhere] as const);
      return vertices.get(refKey(service)) ?? add(service, Column.Services, tone, note);
    });
    const tone = worstTone(targets.map((target) => target.tone));
    const vertex = add(refOf(route), Column.Routes, tone, hosts.join(", ") || m.anyHost);
    for (const target of targets) connect(vertex, target);
  }
  return [...vertices.values()];
}

/** Returns the vertices on all paths through `starts`. */
export function pathsThrough(starts: Vertex[]): Set<Vertex> {
  const reach = (direction: "sources" | "targets") => {
    const found = new Set(starts);
    for (const vertex of found) for (const next of vertex[direction]) found.add(next);
    return [...found];
  };
  return new Set([...reach("sources"), ...reach("targets")]);
}

/**
 * Gives each vertex a row, as in an outline: a vertex is level with its first target. Vertices that do not
 * fit into `rowsMax` rows are left out.
 */
export function assignRows(vertices: Vertex[], rowsMax: number): Map<Vertex, number> {
  const included = new Set(vertices);
  const rows = new Map<Vertex, number>();
  const nextRow = [0, 0, 0, 0];
  const place = (vertex: Vertex, rowMin: number) => {
    const row = Math.max(rowMin, nextRow[vertex.column] ?? 0);
    if (rows.has(vertex) || !included.has(vertex) || row >= rowsMax) return;
    rows.set(vertex, row);
    nextRow[vertex.column] = row + 1;
    if (vertex.column < Column.Workloads) for (const target of vertex.targets) place(target, row);
  };
  // A Service without pods or routes says the least, so it goes last.
  const rank = ({ column, targets }: Vertex) =>
    column === Column.Services && targets.size === 0 ? Column.Nodes : column;
  const sorted = vertices.toSorted((a, b) => rank(a) - rank(b));
  for (const vertex of sorted) {
    if (vertex.column !== Column.Nodes) place(vertex, Math.max(...nextRow));
  }
  const nodes = vertices.filter(
    ({ column, sources }) => column === Column.Nodes && [...sources].some((one) => rows.has(one)),
  );
  nodes.sort(byName).forEach((node, row) => rows.set(node, row));
  return rows;
}

/** Returns `rows` with only the nodes that `anchor` leads to, placed beside it. */
export function withNodesBeside(anchor: Vertex, rows: Map<Vertex, number>): Map<Vertex, number> {
  const nodes = [...pathsThrough([anchor])].filter(({ column }) => column === Column.Nodes);
  const first = Math.max(0, (rows.get(anchor) ?? 0) - Math.min(2, Math.floor(nodes.length / 2)));
  return new Map([
    ...[...rows].filter(([{ column }]) => column !== Column.Nodes),
    ...nodes.sort(byName).map((node, index) => [node, first + index] as const),
  ]);
}
