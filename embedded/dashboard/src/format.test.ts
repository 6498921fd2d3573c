// Tests of quantities and ages.
import assert from "node:assert/strict";
import { test } from "node:test";
import { formatBytes, formatCompact, formatCores, parseAge, parseQuantity } from "./format";

void test("quantities are parsed and formatted", () => {
  const texts = ["100m", "2", "1.5Gi", "1Ki", "1k", "1e3", "2E", "500n", "many", undefined];
  const numbers = [0.1, 2, 1.5 * 2 ** 30, 1024, 1000, 1000, 2e18, 5e-7, 0, 0];
  assert.deepEqual(texts.map(parseQuantity), numbers);
  assert.deepEqual([0, 1023, 1536].map(formatBytes), ["0 B", "1023 B", "1.5 KiB"]);
  assert.deepEqual([0, 0.25, 1.5].map(formatCores), ["0", "250m", "1.5"]);
});

void test("a large number has a prefix that cannot be taken for bytes", () => {
  const texts = [9999, 12_345, 2e6, 3.783e9, -5e12].map(formatCompact);
  assert.deepEqual(texts, ["9,999", "12.35k", "2M", "3.783G", "-5T"]);
});

void test("kubectl's ages are parsed", () => {
  assert.deepEqual(["3m20s", "2d1h", "<none>"].map(parseAge), [200, 176400, undefined]);
});
