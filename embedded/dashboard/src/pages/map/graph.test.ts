// Tests of the map's graph and layout.
import assert from "node:assert/strict";
import { test } from "node:test";
import { ingress, pod, service } from "../shared/fixtures";
import { assignRows, buildGraph, pathsThrough } from "./graph";

const graph = buildGraph({
  namespace: "",
  routes: [ingress("site", "web", "gone")],
  services: [service("db", "db"), service("web", "web")],
  pods: [pod("db", "1", "b"), pod("web", "1", "a"), pod("web", "2", "b")],
  nodes: [],
});

void test("a path does not turn back at a shared node", () => {
  const found = pathsThrough(graph.filter(({ key }) => key === "Service/shop/db"));
  assert.deepEqual(
    [...found].map(({ key }) => key),
    ["Service/shop/db", "Deployment/shop/db", "Node//b"],
  );
});

void test("routes come first, and a missing backend is an error", () => {
  const rows = [...assignRows(graph, 10)].map(([{ key, tone }, row]) => `${row} ${key} ${tone}`);
  assert.deepEqual(rows, [
    "0 Ingress/shop/site error",
    "0 Service/shop/web ok",
    "0 Deployment/shop/web ok",
    "1 Service/shop/gone error",
    "2 Service/shop/db ok",
    "2 Deployment/shop/db ok",
    "0 Node//a muted",
    "1 Node//b muted",
  ]);
  assert.equal(assignRows(graph, 2).size, 6);
});
