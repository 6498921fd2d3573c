import assert from "node:assert/strict";
import { test } from "node:test";
import type { Source } from "../service";
import { type Form, draftOf, siteRows } from "./form";

const sent = (form: Form, source?: Source): unknown =>
  JSON.parse(JSON.stringify(draftOf(form, source, { name: "shop" })));

void test("a draft has only what was touched, and the base from which the edit began", () => {
  const source = { base: "later", files: [], readOnly: null, sites: [], variables: [], git: null };
  assert.deepEqual(sent({ base: "first", variables: { TAG: null } }, source), {
    name: "shop",
    base: "first",
    variables: { TAG: null },
  });
});

void test("a new stack sends only the origin that is selected", () => {
  const files = [{ name: "compose.yaml", text: "services: {}" }];
  const git = { url: "https://git.example/shop", branch: "", token: "walnut" };

  assert.deepEqual(sent({ files, git }), { name: "shop", files });
  assert.deepEqual(sent({ files, git, origin: "git" }), {
    name: "shop",
    git: { url: git.url, token: "walnut" },
  });
});

void test("sites keep their ports and paths, and a row without a host is no site", () => {
  const sites = ["api:81=shop.example/a=b"];
  const rows = [...siteRows(sites), { service: "web", host: "" }];
  assert.deepEqual(sent({ sites: rows }), { name: "shop", sites });
});
