// Tests of the objects that the deploy form creates.
import assert from "node:assert/strict";
import { test } from "node:test";
import { fieldAt } from "@/api/types";
import { type Application, BLANK, parseEnvironment, planApplication } from "./manifests";

const SITE: Application = {
  ...BLANK,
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

void test("a pasted variable loses the quotes around its value, and no others", () => {
  const values = parseEnvironment(`export A="x y"\nB='{"a": 1}' \nC=say "hi"\nD="\nE=""`);
  assert.deepEqual(
    values.map(({ name, value }) => `${name}:${value}`),
    ["A:x y", 'B:{"a": 1}', 'C:say "hi"', 'D:"', "E:"],
  );
});

void test("a comment after a value is dropped, as in a .env file", () => {
  const lines = [
    'A="quoted" # note',
    "B='a # b' # it's",
    "C=plain # note",
    "D=a#b",
    'E="\\"a\\"\\n"',
  ];
  assert.deepEqual(
    parseEnvironment(lines.join("\n")).map(({ value }) => value),
    ["quoted", "a # b", "plain", "a#b", '"a"\n'],
  );
});

void test("secret variables are only in the Secret, as they were typed", () => {
  const [secret, deployment] = planApplication({ ...SITE, secretVariables: "KEY=pa$$word" });

  assert.deepEqual(fieldAt(secret?.manifest, "stringData"), { KEY: "pa$$word" });
  assert.match(JSON.stringify(deployment), /"secretRef":{"name":"site-env"}/);
  assert.doesNotMatch(JSON.stringify(deployment), /word/);
});

void test("two versions never share a claim", () => {
  const volume = { gibibytes: "2", name: "old", path: "/data" };
  const volumes = (["new", "claim", "secret"] as const).map((source) => ({ ...volume, source }));
  const [claim, deployment] = planApplication({ ...SITE, volumes });

  assert.equal(claim?.manifest.metadata.name, "site-volume-1");
  assert.equal(fieldAt(deployment?.manifest, "spec", "strategy", "type"), "Recreate");
  assert.deepEqual(fieldAt(deployment?.manifest, "spec", "template", "spec", "volumes"), [
    { name: "volume-1", persistentVolumeClaim: { claimName: "site-volume-1" } },
    { name: "volume-2", persistentVolumeClaim: { claimName: "old" } },
    { name: "volume-3", secret: { secretName: "old" } },
  ]);

  const [stateless] = planApplication({ ...SITE, volumes: volumes.slice(2) });
  assert.equal(fieldAt(stateless?.manifest, "spec", "strategy"), undefined);
});
