// Tests of an application's health and links.
import assert from "node:assert/strict";
import { test } from "node:test";
import type { Finding } from "../diagnosis/model";
import { type Application, healthBadge, webUrl } from "./model";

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

function badge(fields: Partial<Application>, isStale = false) {
  const findings = [finding({ subject: WEB }), finding({ cause: "LoginRefused" })];
  return healthBadge({ ...SHOP, ...fields }, { findings, omitted: 0, notChecked: [] }, isStale);
}

void test("the badge names the cause that the server puts first", () => {
  const expected = { text: "LoginRefused", tone: "error" };
  assert.deepEqual(badge({ health: "broken", problems: [1, 0] }), expected);
});

void test("only a current verdict of the server is green", () => {
  assert.equal(badge({ health: "healthy" }).tone, "ok");
  assert.equal(badge({ health: "healthy" }, true).tone, "muted");
  for (const health of ["unknown", "stopped", "broken", undefined] as const) {
    assert.equal(badge({ health }).tone, "muted", health);
  }
});

void test("only a web address becomes a link", () => {
  assert.equal(webUrl({ url: "https://shop.example/a", route: WEB })?.pathname, "/a");
  for (const url of ["javascript:alert(1)", "https://*.example/", "http://a b/"]) {
    assert.equal(webUrl({ url, route: WEB }), undefined, url);
  }
});
