// Tests of the causes that are reported for an Ingress.
import assert from "node:assert/strict";
import { test } from "node:test";
import type { EndpointSlice, Event, Ingress } from "@/api/types";
import { CREATED, ingress, object } from "../shared/fixtures";
import { type IngressFacts, ingressProblem } from "./ingressProblems";

const after = (seconds: number) => Date.parse(CREATED) + seconds * 1000;
const services = (spec: object) =>
  new Map([["shop/web", object("v1", "Service", "web", { spec })]]);
const slices = (endpoints: object[] | null) =>
  new Map([["shop/web", [object("v1", "EndpointSlice", "web", { endpoints }) as EndpointSlice]]]);

function warnings(reason: string, message: string, seconds: number) {
  const lastTimestamp = new Date(after(seconds)).toISOString();
  const event = object("v1", "Event", "e", { reason, message, lastTimestamp }) as Event;
  return new Map([["Ingress-site", [event]]]);
}

function site(annotations: Record<string, string> = {}): Ingress {
  const plain: Ingress = ingress("site", "web", "web");
  return {
    ...plain,
    metadata: { ...plain.metadata, annotations },
    spec: { ...plain.spec, tls: [{ secretName: "tls" }] },
  };
}

/** Returns the causes in a healthy cluster with `changes`. */
function reasons(changes: Partial<IngressFacts>, examined = site()): string[] {
  const facts = {
    now: after(600),
    services: services({ ports: [{ port: 80 }] }),
    slices: slices([{ conditions: { ready: true } }]),
    secrets: new Map([["shop/tls", after(100)]]),
    ...changes,
  };
  const causes = ingressProblem(examined, facts)?.causes ?? [];
  return causes.map(({ tone, reason }) => `${tone} ${reason}`);
}

void test("a backend needs its Service, its port and an endpoint, and is reported once", () => {
  assert.deepEqual(reasons({}), []);
  assert.deepEqual(reasons({ services: new Map() }), ["error ServiceNotFound"]);
  assert.deepEqual(reasons({ services: services({ ports: [{ port: 81 }] }) }), [
    "error ServicePortNotFound",
  ]);
  assert.deepEqual(reasons({ slices: slices([{ conditions: { ready: false } }]) }), [
    "error NoEndpoints",
  ]);
  assert.deepEqual(reasons({ slices: slices(null), now: after(5) }), ["warn NoEndpoints"]);
  assert.deepEqual(
    reasons({ services: services({ type: "ExternalName" }), slices: new Map() }),
    [],
  );
});

void test("what the user may not list is not reported as missing", () => {
  assert.deepEqual(reasons({ services: undefined, secrets: undefined }), []);
  assert.deepEqual(reasons({ slices: undefined }), []);
});

void test("failed requests count from one in twenty", () => {
  const failing = (share: number) => reasons({ failureShares: new Map([["shop/site", share]]) });
  assert.deepEqual([0.01, 0.1, 1].map(failing), [
    [],
    ["warn ServerErrors"],
    ["error ServerErrors"],
  ]);
});

void test("a certificate is missing, still being issued, or not renewed", () => {
  const secrets = new Map<string, number>();
  const acme = { "kubernetes.io/tls-acme": "true" };
  const failed = site({ ...acme, "acme.clusterd.io/tls": '{"secret":"tls","error":"refused"}' });

  assert.deepEqual(reasons({ secrets }), ["error SecretNotFound"]);
  assert.deepEqual(reasons({ secrets, now: after(5) }, site(acme)), ["warn NotIssued"]);
  assert.deepEqual(reasons({ secrets, now: after(5) }, failed), ["error NotIssued"]);
  assert.deepEqual(reasons({}, failed), ["warn CertificateFailed"]);
  assert.deepEqual(reasons({}, site({ "acme.clusterd.io/tls": "{" })), []);
});

void test("an event about a Secret counts until the Secret is written", () => {
  const expired = (seconds: number) =>
    warnings("CertificateExpired", "the certificate in Secret tls expired at noon", seconds);
  assert.deepEqual(reasons({ warnings: expired(200) }), ["error CertificateExpired"]);
  assert.deepEqual(reasons({ warnings: expired(50) }), []);

  const missing = warnings("SecretNotFound", "the Secret tls does not exist", 200);
  assert.deepEqual(reasons({ warnings: missing }), []);
  assert.deepEqual(reasons({ warnings: missing, secrets: undefined }), ["error SecretNotFound"]);
});

void test("of two events in one second, the one that was written last counts", () => {
  const events = ["SecretNotFound", "InvalidCertificate"].map((reason, index) => {
    const [event] = warnings(reason, "the Secret tls is bad", 100).get("Ingress-site") ?? [];
    assert.ok(event);
    return { ...event, metadata: { ...event.metadata, resourceVersion: String(9 + index) } };
  });

  for (const listed of [events, events.toReversed()]) {
    const changes = { warnings: new Map([["Ingress-site", listed]]) };
    assert.deepEqual(reasons(changes), ["error InvalidCertificate"]);
  }
});

void test("other events count until they are overdue, or their annotation is gone", () => {
  const conflict = warnings("HostConflict", "the path belongs to another namespace", 0);
  assert.deepEqual(reasons({ warnings: conflict }), ["warn HostConflict"]);
  assert.deepEqual(reasons({ warnings: conflict, now: after(3000) }), []);

  const key = "nginx.ingress.kubernetes.io/auth-type";
  const invalid = { warnings: warnings("InvalidConfiguration", `${key}: not supported`, 0) };
  assert.deepEqual(reasons(invalid, site({ [key]: "digest" })), ["warn InvalidConfiguration"]);
  assert.deepEqual(reasons(invalid), []);
});

void test("an Ingress that no controller serves is a problem after a minute", () => {
  const unserved = { ...site(), status: {} };
  assert.deepEqual(reasons({ now: after(5) }, unserved), []);
  assert.deepEqual(reasons({}, unserved), ["warn NoAddress"]);
});
