// Breaks applications, and reads their health. Each step has a namespace of its own.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import type { Page } from "playwright-core";
import { ctl, onClient, screenshot } from "./browser";
import { button, dialogButton, field, problems, seeOnPhone, seeStatus, visit } from "./page";

const IMAGE = "browser-test/shell:v1";
const HOST = "clinic.example";
const CLINIC = "/ui/applications/clinic/stack/clinic";
const POLL_MS = 500;
const POLLS_MAX = 240;

/** The paths below /cgi-bin/fail answer 500. */
const SITE = `mkdir -p /tmp/site/cgi-bin; cd /tmp/site; echo open >index.html
printf '#!/bin/sh\\necho Status: 500 Failed; echo; echo failed' >cgi-bin/fail; chmod +x cgi-bin/fail
trap exit TERM; httpd -f -p 8080 & wait`;

const STACK = JSON.stringify({
  services: {
    db: { image: IMAGE, command: ["sh", "-c", "trap exit TERM; httpd -f -p 5432 & wait"] },
    web: {
      image: IMAGE,
      command: ["sh", "-c", SITE],
      ports: ["18088:8080"],
      "x-clusterd": { hosts: [HOST], port: 8080 },
    },
  },
});

/** A release whose web server has been deleted, and whose cache is scaled to zero. */
const RELEASE = `apiVersion: v1
kind: Namespace
metadata: {name: ward}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: tuning, namespace: ward}
data: {SIZE: small}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data-cache-0, namespace: ward}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: ward
  labels: {helm.sh/chart: ward-1.0}
  annotations: {meta.helm.sh/release-name: ward}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cache
  namespace: ward
  labels: {helm.sh/chart: cache-7.0}
  annotations: {meta.helm.sh/release-name: ward}
spec:
  replicas: 0
  selector: {matchLabels: {app: cache}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  template:
    metadata: {labels: {app: cache}}
    spec:
      containers:
      - name: cache
        image: ${IMAGE}
        envFrom: [{configMapRef: {name: tuning}}]
        env: [{name: SIZE, value: large}]
`;

/** `status` and `why` end with 1 if they find a failure. */
function report(line: string): string {
  try {
    return ctl(line);
  } catch (error) {
    return (error as { stdout: string }).stdout;
  }
}

/** Waits until `ctl status` gives the only application of a namespace this health. */
async function awaitHealth(namespace: string, health: string, act?: () => void): Promise<void> {
  let output = "";
  for (let poll = 0; poll < POLLS_MAX; poll += 1) {
    act?.();
    output = report(`status -n ${namespace} -o json`);
    const { applications = [] } = JSON.parse(output) as { applications?: { health: string }[] };
    if (applications[0]?.health === health) return;
    await setTimeout(POLL_MS);
  }
  assert.fail(`${namespace} is not ${health}: ${output}`);
}

function request(...paths: string[]): void {
  const options = ["--silent", "--noproxy", "*", "--resolve", `${HOST}:80:10.97.0.1`];
  onClient("curl", ...options, ...paths.map((path) => `http://${HOST}${path}`));
}

/** Checks that Applications, Stacks and Overview all show the verdict, and none says Healthy. */
async function seeEverywhere(page: Page, verdict: string): Promise<void> {
  for (const path of ["/ui/", "/ui/stacks", "/ui/overview"]) {
    await visit(page, `${path}?namespace=clinic`);
    await page.locator("main .badge", { hasText: verdict }).first().waitFor();
    assert.equal(await page.locator("main .badge", { hasText: "Healthy" }).count(), 0);
    await screenshot(page, `${verdict} at ${path}`);
  }
}

export const HEALTH_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "health: a stack whose site fails is never healthy": async (page) => {
    ctl("stack deploy -c - clinic", STACK);
    await awaitHealth("clinic", "healthy");
    await visit(page, CLINIC);
    await seeStatus(page, "Healthy");
    await page.getByText(/^Port 18088 of /).waitFor();
    await button(page, "Restart").click();
    await page
      .getByRole("dialog")
      .locator("option:checked", { hasText: "web" })
      .waitFor({ state: "attached" });
    await dialogButton(page, "Cancel").click();

    await visit(page, "/ui/why");
    await field(page, "URL").fill(` http://${HOST}/ `);
    await button(page, "Check").click();
    await page.getByText(`It sends ${HOST}/ to Service`).waitFor();

    // Errors for a single path would make it only degraded.
    const failures = [1, 2, 3, 4, 5].map((number) => `/cgi-bin/fail/${number}`);
    await awaitHealth("clinic", "broken", () => request(...failures));
    await seeEverywhere(page, "ServerErrors");
    const pod = ctl("get pods -n clinic -l stack.clusterd.io/service=web -o name");
    assert.match(report(`why ${pod} -n clinic`), /Cause:\n.*answers 500[^]*clinic is broken/);
    await awaitHealth("clinic", "healthy", () => request("/", "/", "/"));

    ctl("scale deployment/web -n clinic --replicas 0");
    await awaitHealth("clinic", "broken");
    await seeEverywhere(page, "ScaledToZero");

    ctl("stack stop clinic");
    await awaitHealth("clinic", "stopped");
    await seeEverywhere(page, "Stopped");
    await seeOnPhone(page, "/ui/overview?namespace=clinic", "1 stopped");
    await page.locator(".tiles").getByText("not ready").waitFor({ state: "detached" });
    assert.match(report("why stack/clinic"), /clinic is stopped/);

    ctl("delete namespace clinic --wait=false");
    await visit(page, "/ui/?namespace=");
  },

  "health: a release without its web server shows the cause, and keeps its tabs": async (page) => {
    ctl("apply -f -", RELEASE);
    ctl(`patch configmap tuning -n ward -p {"data":{"SIZE":"tiny"}}`);
    await visit(page, "/ui/applications/ward/helm/ward?tab=volumes");
    await page.getByRole("link", { name: "data-cache-0" }).waitFor();

    await page.getByRole("tab", { name: "Variables" }).click();
    await page.getByText("Overrides the value from ConfigMap tuning").waitFor();
    assert.equal(await page.getByText("SIZE", { exact: true }).count(), 1);
    await page.getByText("large", { exact: true }).waitFor();
    await screenshot(page, "an overridden variable");

    await page.getByRole("tab", { name: "Changes" }).click();
    await page.getByText("data.SIZE").first().waitFor();

    await page.getByRole("tab", { name: "Summary" }).click();
    await seeStatus(page, "SelectorMatchesNothing");
    await problems(page).getByRole("article", { name: "Service web" }).waitFor();
    assert.equal(await page.getByText("cache-7.0").count(), 0);

    ctl("delete namespace ward --wait=false");
    await visit(page, "/ui/?namespace=");
  },
};
