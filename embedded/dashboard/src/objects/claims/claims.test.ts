// Tests of what the dashboard says about a claim's data.
import assert from "node:assert/strict";
import { test } from "node:test";
import type { StorageClass, VolumeBackup, VolumeOperation } from "@/api/types";
import { object } from "@/pages/shared/fixtures";
import { type Storage, fateOf, lastBackupTime, operationsOf, usesClaim } from "./claims";

const GROUP = "storage.clusterd.io/v1alpha1";
const DRIVER = "local-path.clusterd.io";
const CLAIM = object(
  "v1",
  "PersistentVolumeClaim",
  "db",
  {
    spec: { volumeName: "pvc-1" },
    status: { conditions: [{ type: "BackedUp", lastProbeTime: "2026-01-09" }] },
  },
  { annotations: { "volume.kubernetes.io/storage-provisioner": DRIVER } },
);

function storage(volume: object = {}, parameters: object = {}): Storage {
  const spec = {
    csi: { driver: DRIVER },
    persistentVolumeReclaimPolicy: "Delete",
    storageClassName: "local",
    ...volume,
  };
  return {
    volumes: [object("v1", "PersistentVolume", "pvc-1", { spec })],
    classes: [object("storage.k8s.io/v1", "StorageClass", "local", { parameters }) as StorageClass],
    canUndelete: true,
  };
}

void test("data is said to be kept only if the volume and its class say so", () => {
  assert.deepEqual(fateOf(CLAIM, storage()), { outcome: "kept", duration: "24h" });
  assert.deepEqual(fateOf(CLAIM, storage({}, { keepDeleted: "10m" })), {
    outcome: "kept",
    duration: "10m",
  });

  const cases: [Storage, string][] = [
    [storage({}, { keepDeleted: "0" }), "erased"],
    [storage({}, { keepDeleted: "0s" }), "erased"],
    [storage({ csi: { driver: "other" } }), "erased"],
    [storage({ persistentVolumeReclaimPolicy: "Retain" }), "retained"],
    [{ ...storage(), canUndelete: false }, "erased"],
    [{ ...storage(), classes: undefined }, "keptByDefault"],
    [{ ...storage(), volumes: undefined }, "keptByDefault"],
    [{ ...storage(), volumes: undefined, canUndelete: false }, "unknown"],
  ];
  for (const [known, outcome] of cases) assert.deepEqual(fateOf(CLAIM, known), { outcome });

  assert.equal(fateOf({ ...CLAIM, spec: {} }, storage()).outcome, "unbound");
});

void test("no undo is promised for an ephemeral volume", () => {
  const annotations = { "volume.clusterd.io/ephemeral": "true" };
  const volume = object(
    "v1",
    "PersistentVolume",
    "pvc-1",
    { spec: { csi: { driver: DRIVER } } },
    { annotations },
  );
  assert.equal(fateOf(CLAIM, { ...storage(), volumes: [volume] }).outcome, "erased");

  const owner = { apiVersion: "v1", kind: "Pod", name: "web", uid: "1", controller: true };
  const owned = { ...CLAIM, metadata: { ...CLAIM.metadata, ownerReferences: [owner] } };
  assert.equal(fateOf(owned, { ...storage(), volumes: undefined }).outcome, "unknown");
});

void test("the last backup is neither a kept copy nor of an earlier claim", () => {
  const all = [
    { type: "Scheduled", time: "2026-01-01", volume: "pvc-1" },
    { type: "Manual", time: "2026-01-02", volume: "pvc-1" },
    { type: "Replaced", time: "2026-01-03", volume: "pvc-1" },
    { type: "Manual", time: "2026-01-04", volume: "pvc-0" },
  ].map(
    (spec) =>
      object(GROUP, "VolumeBackup", "b", { spec: { claim: "db", ...spec } }) as VolumeBackup,
  );

  assert.equal(lastBackupTime(CLAIM, all), "2026-01-02");
  assert.equal(lastBackupTime(CLAIM, all.slice(2)), undefined);
  assert.equal(lastBackupTime(CLAIM, undefined), "2026-01-09");
});

void test("a claim's operations include those that fill it or take it along", () => {
  const all = Object.entries({
    finished: { spec: { claim: "db" }, status: { phase: "Failed" } },
    fills: { spec: { claim: "old", to: "db" } },
    moves: { spec: { claim: "wal" }, status: { phase: "Running", claims: ["wal", "db"] } },
    unrelated: { spec: { claim: "wal" } },
  }).map(([name, fields]) => object(GROUP, "VolumeOperation", name, fields) as VolumeOperation);

  const names = operationsOf("db", all).map(({ metadata }) => metadata.name);
  assert.deepEqual(names, ["fills", "moves", "finished"]);
});

void test("a pod uses the claims that it names and those of its ephemeral volumes", () => {
  const volumes = [
    { name: "data", persistentVolumeClaim: { claimName: "db" } },
    { name: "tmp", ephemeral: {} },
  ];
  const pod = object("v1", "Pod", "web", { spec: { volumes } });

  const used = ["db", "web-tmp", "web-data"].filter((claim) => usesClaim(pod, claim));
  assert.deepEqual(used, ["db", "web-tmp"]);
});
