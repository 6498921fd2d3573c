// Tests of the causes that the overview reports.
import assert from "node:assert/strict";
import { test } from "node:test";
import type { Event, Pod } from "@/api/types";
import { CREATED, object, pod, service } from "../shared/fixtures";
import { type Inventory, findProblems } from "./clusterProblems";
import { gatherEvidence } from "./model";
import { podCauses } from "./podCauses";

const after = (seconds: number) => Date.parse(CREATED) + seconds * 1000;
const reasons = (one: Pod, seconds: number, ...warnings: Event[]) =>
  podCauses([one], gatherEvidence(warnings, [], after(seconds))).map(
    ({ tone, reason }) => `${tone} ${reason}`,
  );
const crashed = (terminated: object) => ({
  state: { waiting: { reason: "CrashLoopBackOff" } },
  lastState: { terminated },
});
const deployment = (name: string, replicas: number, status: object = {}) =>
  object("apps/v1", "Deployment", name, {
    spec: { replicas, template: { metadata: { labels: { app: name } } } },
    status,
  });

function problems(inventory: Partial<Inventory>) {
  const all = {
    pods: [],
    workloads: [],
    jobs: [],
    services: [],
    ingressProblems: [],
    others: [],
    ...inventory,
  };
  return findProblems(all, gatherEvidence([], all.others, after(600)));
}
const names = (inventory: Partial<Inventory>) =>
  problems(inventory).map(({ object }) => `${object.kind} ${object.name}`);

void test("a starting pod is a problem only when it is late or has a warning", () => {
  const starting = pod(
    "web",
    "1",
    "a",
    { state: { waiting: { reason: "ContainerCreating" } } },
    { phase: "Pending" },
  );
  const warning = (reason: string): Event => ({
    ...object("v1", "Event", "e"),
    reason,
    involvedObject: { uid: starting.metadata.uid },
  });
  assert.deepEqual(reasons(starting, 5), []);
  assert.deepEqual(reasons(starting, 5, warning("FailedScheduling")), []);
  assert.deepEqual(reasons(starting, 5, warning("FailedMount")), ["error FailedMount"]);
  assert.deepEqual(reasons(starting, 100), ["warn Pending"]);
});

void test("a restart is explained, and is reported for five minutes", () => {
  assert.deepEqual(
    reasons(pod("web", "1", "a", crashed({ reason: "OOMKilled", exitCode: 137 })), 5),
    ["error OOMKilled"],
  );
  assert.deepEqual(
    reasons(pod("web", "1", "a", crashed({ reason: "StartError", exitCode: 128 })), 5),
    ["error StartError"],
  );
  const lastState = { terminated: { exitCode: 1, finishedAt: CREATED } };
  const recovered = pod(
    "web",
    "1",
    "a",
    { ready: true, lastState },
    { conditions: [{ type: "Ready", status: "True" }] },
  );
  assert.deepEqual(reasons(recovered, 100), ["warn Restarted"]);
  assert.deepEqual(reasons(recovered, 400), []);
});

void test("the pods of a broken rollout are one problem with one cause", () => {
  const noImage = { state: { waiting: { reason: "ImagePullBackOff" } } };
  const found = problems({
    pods: [pod("web", "1", "a"), pod("web", "2", "a", noImage), pod("web", "3", "a", noImage)],
    workloads: [deployment("web", 2, { replicas: 3, updatedReplicas: 2, readyReplicas: 1 })],
    services: [service("web", "web")],
  });
  assert.deepEqual(
    found.map(({ summary, causes }) => [
      summary,
      causes.map(({ text, pods }) => [text, pods?.length]),
    ]),
    [["Rollout is stuck · 1 of 2 pods ready", [["The image app:v2 cannot be pulled.", 2]]]],
  );
});

void test("a node that is down comes before its pods", () => {
  const node = object("v1", "Node", "a", {
    status: { conditions: [{ type: "Ready", status: "Unknown" }] },
  });
  assert.deepEqual(names({ pods: [pod("web", "1", "a")], others: [node] }), [
    "Node a",
    "Deployment web",
  ]);
});

void test("a node whose host is unreachable is a problem while it is still Ready", () => {
  const node = (name: string, status: string) =>
    object("v1", "Node", name, {
      status: {
        conditions: [
          { type: "Ready", status: "True" },
          { type: "HostUnreachable", status },
        ],
      },
    });
  assert.deepEqual(names({ others: [node("dead", "True"), node("back", "False")] }), ["Node dead"]);
});

void test("wrong selectors are reported, but not a workload that was scaled to zero", () => {
  const inventory = {
    workloads: [deployment("idle", 0)],
    services: [service("idle", "idle"), service("typo", "wbe")],
  };
  assert.deepEqual(names(inventory), ["Service typo"]);
  assert.deepEqual(names({ ...inventory, services: undefined }), []);
});

void test("a failed job is no longer reported once its CronJob has run again", () => {
  const run = (name: string, type: string, creationTimestamp: string) =>
    object(
      "batch/v1",
      "Job",
      name,
      { status: { conditions: [{ type, status: "True" }] } },
      { creationTimestamp, ownerReferences: [{ kind: "CronJob", uid: "c" }] },
    );
  const failed = run("first", "Failed", CREATED);
  assert.deepEqual(names({ jobs: [failed] }), ["Job first"]);
  assert.deepEqual(
    names({ jobs: [failed, run("second", "Complete", "2026-01-01T00:01:00Z")] }),
    [],
  );
});

void test("a claim's backup or standby copy is a problem if it fails, but not before the first", () => {
  for (const type of ["BackedUp", "StandbyReady"]) {
    const others = ["True", "False", "Unknown"].map((status) =>
      object("v1", "PersistentVolumeClaim", status, {
        status: { phase: "Bound", conditions: [{ type, status }] },
      }),
    );
    assert.deepEqual(names({ others }), ["PersistentVolumeClaim False"]);
  }
});
