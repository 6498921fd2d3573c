// Tests of the conversion between objects and YAML.
import assert from "node:assert/strict";
import { test } from "node:test";
import { mergePatch, parseYaml, toYaml } from "./yaml";

void test("scalars are read as kubectl reads them", () => {
  const text =
    "---\r\nmode: 0644\r\na: yes\r\nb: off\r\npath: .\r\nday: 2026-01-31\r\nports: 22:22\r\n---\r\n";
  const expected = { mode: 420, a: true, b: false, path: ".", day: "2026-01-31", ports: "22:22" };
  assert.deepEqual(parseYaml(text), [expected]);
  assert.deepEqual(parseYaml("a: &x {k: 1}\nb: {<<: *x}"), [{ a: { k: 1 }, b: { k: 1 } }]);
  assert.throws(() => parseYaml("a: 1\na: 2"), /line 2/);
});

void test("strings that look like other types survive editing", () => {
  const values = [
    "yes",
    "y",
    "on",
    "0644",
    "1e3",
    "null",
    "",
    " x",
    "a\r\nb",
    "a\n\n",
    "中文",
    "<<",
    "1_000",
  ];
  const object = { values, data: Object.fromEntries(values.map((value) => [value, value])) };
  assert.deepEqual(parseYaml(toYaml(object)), [object]);
});

void test("a merge patch has only the changes", () => {
  const before = { a: { keep: 1, drop: 2, list: [{ x: 1, name: "n" }] }, b: [1, 2] };
  const after = { a: { list: [{ name: "n", x: 1 }], keep: 1, constructor: "c" }, b: [1] };
  assert.deepEqual(mergePatch(before, after), { a: { drop: null, constructor: "c" }, b: [1] });
});
