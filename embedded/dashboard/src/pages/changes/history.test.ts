// Tests of the queries for changes, and of their differences.
import assert from "node:assert/strict";
import { test } from "node:test";
import { HIDDEN } from "@/objects/variables";
import { differenceLines, queriesBefore } from "./history";

void test("each namespace is asked only for its own objects", () => {
  const objects = [
    { apiVersion: "apps/v1", kind: "Deployment", namespace: "shop", name: "web" },
    { apiVersion: "v1", kind: "Service", namespace: "auth", name: "web" },
  ];

  assert.deepEqual(
    queriesBefore(objects, 0).map(({ namespace, object }) => ({ namespace, object })),
    [
      { namespace: "shop", object: ["Deployment.apps/web"] },
      { namespace: "auth", object: ["Service/web"] },
    ],
  );
  assert.deepEqual(queriesBefore([], 0), []);
});

void test("an empty value is a line, and a withheld one is not", () => {
  const changed = { path: "data.key", type: "changed" } as const;

  assert.deepEqual(differenceLines({ ...changed, old: "a", new: "" }), ["-a", "+"]);
  assert.deepEqual(differenceLines(changed), []);
});

void test("a password is masked in a command and in a variable of several lines", () => {
  const command = {
    path: "spec.template.spec.containers[redis].args",
    type: "changed",
    old: JSON.stringify(["--port", "1", "--requirepass", 'wal"nut', "--save"]),
    new: JSON.stringify(["-c", "redis --requirepass 'wal nut' --port 1"]),
  } as const;
  assert.deepEqual(differenceLines(command), [
    `-["--port","1","--requirepass","${HIDDEN}","--save"]`,
    `+["-c","redis --requirepass ${HIDDEN} --port 1"]`,
  ]);

  const key = { path: "spec.env[TLS_KEY].value", type: "added" as const, lines: ["+walnut"] };
  assert.deepEqual(differenceLines(key), [`+${HIDDEN}`]);
});
