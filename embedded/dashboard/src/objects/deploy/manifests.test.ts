// Tests of the objects that the deploy form creates.
import assert from "node:assert/strict";
import { test } from "node:test";
import { fieldAt } from "@/api/types";
import { type Application, parseEnvironment, planApplication } from "./manifests";

const SITE: Application = {
  name: "site",
  namespace: "shop",
  image: "site:v1",
  replicas: "1",
  environment: "",
  port: "8080",
  host: "site.example",
  ingressClass: "",
  certificate: "none",
  secret: "own",
};

void test("a Service needs a port, and an Ingress also a host", () => {
  const kinds = (changes: Partial<Application>) =>
    planApplication({ ...SITE, ...changes }).map(({ resource }) => resource.kind);

  assert.deepEqual(kinds({}), ["Deployment", "Service", "Ingress"]);
  assert.deepEqual(kinds({ host: "" }), ["Deployment", "Service"]);
  assert.deepEqual(kinds({ port: "" }), ["Deployment"]);
});

void test("only an automatic certificate is requested from ACME", () => {
  const tls = (certificate: Application["certificate"]) => {
    const ingress = planApplication({ ...SITE, certificate })[2]?.manifest;
    return [fieldAt(ingress, "spec", "tls"), fieldAt(ingress, "metadata", "annotations")];
  };
  const hosts = ["site.example"];

  assert.deepEqual(tls("none"), [undefined, undefined]);
  assert.deepEqual(tls("secret"), [[{ hosts, secretName: "own" }], undefined]);
  assert.deepEqual(tls("automatic"), [
    [{ hosts, secretName: "site-tls" }],
    { "kubernetes.io/tls-acme": "true" },
  ]);
});

void test("variables reach the container as they were typed", () => {
  assert.deepEqual(parseEnvironment("\uFEFFA=b=c\r\n\r\n# note\nB=\nC=$(A) $$ $5"), [
    { name: "A", value: "b=c" },
    { name: "B", value: "" },
    { name: "C", value: "$$(A) $$$ $5" },
  ]);
  assert.throws(() => parseEnvironment("A=1\nB"), /Line 2/);
});
