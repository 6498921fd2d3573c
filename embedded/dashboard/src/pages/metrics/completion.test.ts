// Tests of PromQL suggestions.
import assert from "node:assert/strict";
import { test } from "node:test";
import { positionAt } from "./completion";

void test("the text before the caret decides what is suggested", () => {
  const cases: [string, string | undefined][] = [
    ["rate(node_c", "metric,,,node_c"],
    ['up{job="a}b", inst', "label,up,,inst"],
    ['up{a="1", job=~"ku', "value,up,job,ku"],
    ["sum by (pod, na", "label,,,na"],
    ['up{job="a"} and kube', "metric,,,kube"],
    ["rate(up[5m", undefined],
    ["up offset 10ms", undefined],
    ['label_replace(up, "ab', undefined],
  ];
  for (const [text, expected] of cases) {
    const found = positionAt(text);
    assert.equal(
      found && [found.kind, found.metric, found.label, found.prefix].join(),
      expected,
      text,
    );
  }
});
