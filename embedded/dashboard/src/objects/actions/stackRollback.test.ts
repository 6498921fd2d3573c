// Tests of what a rollback records in a stack.
import assert from "node:assert/strict";
import { test } from "node:test";
import { RESTARTED_AT, handedToStack, undoesDeployment } from "./stackRollback";

const WEB = { apiVersion: "apps/v1", kind: "Deployment", metadata: { name: "web", uid: "1" } };
const template = (image: string, fields = {}) => ({
  spec: { containers: [{ name: "web", image, ...fields }] },
});
const release = (image: string) => ({
  workloads: [{ object: { ...WEB, spec: { template: template(image) } } }],
});

void test("the stack gets the restored fields, but not the mark of a restart", () => {
  const stack = {
    manager: "clusterd-stack",
    operation: "Apply",
    fieldsV1: { "f:spec": { "f:a": {} } },
  };
  const own = {
    manager: "clusterd-dashboard",
    fieldsV1: { "f:spec": { "f:b": {}, [`f:${RESTARTED_AT}`]: {} } },
  };

  assert.deepEqual(handedToStack([stack, own]), [
    { ...stack, fieldsV1: { "f:spec": { "f:a": {}, "f:b": {} } } },
  ]);
});

void test("undoing a later edit does not count against the deployment", () => {
  const history = { previous: release("web:1"), latest: release("web:2"), hasSucceeded: true };
  const defaults = { imagePullPolicy: "IfNotPresent" };

  assert.ok(undoesDeployment(history, WEB, template("web:1", defaults)));
  assert.ok(!undoesDeployment(history, WEB, template("web:2", defaults)));
  assert.ok(!undoesDeployment({ ...history, previous: null }, WEB, template("web:1")));
});
