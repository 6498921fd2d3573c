import assert from "node:assert/strict";
import { test } from "node:test";
import type { Job } from "@/api/types";
import { QUEUE_LABEL, type Queue, isWaiting, waitReason } from "./queues";

const job = (name: string, ...conditions: object[]) =>
  ({
    metadata: { namespace: "a", name, labels: { [QUEUE_LABEL]: "team" } },
    status: { conditions },
  }) as unknown as Job;

void test("a Job waits until it is admitted or has finished", () => {
  assert.ok(isWaiting(job("new")));
  assert.ok(isWaiting(job("preempted", { type: "Admitted", status: "False" })));
  assert.ok(!isWaiting(job("running", { type: "Admitted", status: "True" })));
  assert.ok(!isWaiting(job("done", { type: "Complete", status: "True" })));
  assert.ok(!isWaiting({ ...job("plain"), metadata: { name: "plain", uid: "" } }));
});

void test("a Job without a reason of its own gets one from its queue", () => {
  const queue = { status: { nextJob: "a/first", message: "Needs 2 CPUs." } } as Queue;
  const refused = job("big", { type: "Admitted", status: "False", message: "Over the limit." });
  assert.equal(waitReason(refused, queue), "Over the limit.");
  assert.equal(waitReason(job("first"), queue), "Needs 2 CPUs.");
  assert.equal(waitReason(job("second"), queue), "Waiting behind a/first.");
  assert.equal(waitReason(job("second"), undefined), "Waiting for its turn.");
});
