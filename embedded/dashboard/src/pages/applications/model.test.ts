// Tests of an application's health and links.
import assert from "node:assert/strict";
import { test } from "node:test";
import type { Finding, Report } from "../diagnosis/model";
import { type Application, healthOf, webUrl } from "./model";

const WEB = { kind: "Deployment", namespace: "shop", name: "web" };
const SHOP: Application = {
  kind: "stack",
  namespace: "shop",
  name: "shop",
  objects: [WEB],
  sites: [],
};

function finding(fields: Partial<Finding>): Finding {
  return {
    severity: "broken",
    reason: "Down",
    summary: "",
    evidence: [],
    advice: "",
    command: "",
    ...fields,
  };
}

function health(report: Partial<Report>) {
  return healthOf(SHOP, { findings: [], omitted: 0, notChecked: [], ...report }, []);
}

void test("health is the worst finding about the application, named after its cause", () => {
  const findings = [
    finding({ severity: "degraded", subject: WEB }),
    finding({ subject: { kind: "Node", name: "birch" }, affects: [WEB], cause: "LoginRefused" }),
  ];
  assert.deepEqual(health({ findings }), { text: "LoginRefused", tone: "error" });

  const others = [
    finding({ subject: { ...WEB, namespace: "blog" } }),
    finding({ severity: "risk", subject: WEB }),
  ];
  assert.equal(health({ findings: others }).tone, "ok");
});

void test("an application is not green if the report may have missed its problem", () => {
  assert.equal(health({ omitted: 1 }).tone, "muted");
  for (const note of [
    "some pods in shop: too many",
    "some nodes in the cluster: x",
    "Services and routes: late",
  ]) {
    assert.equal(health({ notChecked: [note] }).tone, "muted", note);
  }
  const notChecked = ["some pods in blog: too many", "risks of hosts: you need list on nodes"];
  assert.equal(health({ notChecked }).tone, "ok");
});

void test("only a web address becomes a link", () => {
  assert.equal(webUrl({ url: "https://shop.example/a", route: WEB })?.pathname, "/a");
  for (const url of ["javascript:alert(1)", "https://*.example/", "http://a b/"]) {
    assert.equal(webUrl({ url, route: WEB }), undefined, url);
  }
});
