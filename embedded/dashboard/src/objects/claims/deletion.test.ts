// Tests of which PVCs a confirmation names.
import assert from "node:assert/strict";
import { test } from "node:test";
import { CONFIG_MAPS, STATEFUL_SETS } from "@/api/resources";
import { object } from "@/pages/shared/fixtures";
import { type ClaimSelection, claimsDeletedByScaling, claimsDeletedWith } from "./deletion";

const NAMES = ["data-db-0", "data-db-1", "data-db-2", "data-db-3", "data-db-01", "data-db-old-1"];

const claim = (name: string, metadata = {}) =>
  object("v1", "PersistentVolumeClaim", name, {}, metadata);
const selected = (selection: ClaimSelection | undefined) =>
  NAMES.filter((name) => selection?.includes(claim(name)));

function statefulSet(policy: object, start = 0) {
  const spec = {
    replicas: 2,
    ordinals: { start },
    volumeClaimTemplates: [{ metadata: { name: "data" } }],
    persistentVolumeClaimRetentionPolicy: policy,
  };
  return object("apps/v1", "StatefulSet", "db", { spec });
}

void test("scaling down loses the PVCs of the removed pods, if the policy says so", () => {
  const lost = (policy: object, replicas: number, start = 0) =>
    selected(claimsDeletedByScaling(STATEFUL_SETS, statefulSet(policy, start), replicas));

  assert.deepEqual(lost({ whenScaled: "Delete" }, 0), ["data-db-0", "data-db-1"]);
  assert.deepEqual(lost({ whenScaled: "Delete" }, 1, 2), ["data-db-3"]);
  assert.deepEqual(lost({ whenScaled: "Delete" }, 3), []);
  assert.deepEqual(lost({ whenDeleted: "Delete" }, 0), []);
});

void test("deleting a StatefulSet loses its PVCs, if the policy says so", () => {
  const lost = (policy: object) => selected(claimsDeletedWith(STATEFUL_SETS, statefulSet(policy)));

  assert.deepEqual(lost({ whenDeleted: "Delete" }), ["data-db-0", "data-db-1"]);
  assert.deepEqual(lost({ whenScaled: "Delete" }), []);
});

void test("a PVC is lost with its last owner", () => {
  const owner = object("v1", "ConfigMap", "owner", {}, { uid: "a" });
  const isLost = (...uids: string[]) =>
    claimsDeletedWith(CONFIG_MAPS, owner)?.includes(
      claim("data", { ownerReferences: uids.map((uid) => ({ uid })) }),
    );

  assert.deepEqual([isLost("a"), isLost("a", "b"), isLost()], [true, false, false]);
});
