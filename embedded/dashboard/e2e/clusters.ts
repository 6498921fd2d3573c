// The steps with queues and with a second cluster. They need the namespace shop.
import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import { ctl, ctlOnHost } from "./browser";
import { seeOnPhone } from "./page";

const job = (name: string) => `apiVersion: batch/v1
kind: Job
metadata: {name: ${name}, namespace: shop, labels: {scheduling.clusterd.io/queue: reports}}
spec:
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: browser-test/shell:v1
        imagePullPolicy: Never
        command: [httpd, -f]
        resources: {requests: {cpu: 200m}}
`;

const QUEUE = `apiVersion: scheduling.clusterd.io/v1alpha1
kind: Queue
metadata: {name: reports}
spec: {weight: 2, limit: {cpu: 300m}}
`;

const POLICY = `apiVersion: federation.clusterd.io/v1alpha1
kind: PropagationPolicy
metadata: {name: settings, namespace: shop}
spec: {resources: [{apiVersion: v1, kind: ConfigMap, name: propagated}]}
`;

const menuEntry = (page: Page, name: string) =>
  page.getByRole("navigation").getByRole("link", { name, exact: true });
const switcher = (page: Page) => page.getByRole("combobox", { name: "Cluster" });

export const CLUSTER_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "queues and clusters are hidden while unused": async (page) => {
    for (const hidden of [menuEntry(page, "Queues"), menuEntry(page, "Clusters"), switcher(page)]) {
      assert.equal(await hidden.count(), 0);
    }
  },

  "see a queue's share and why a Job waits": async (page) => {
    ctl("apply -f -", [QUEUE, job("first"), job("second")].join("---\n"));
    await menuEntry(page, "Queues").click();
    await page.getByRole("row", { name: /^reports 2 .*0\.2 cpu.* 1 1$/ }).waitFor();
    await page.getByRole("row", { name: /^second shop reports .*limit/ }).waitFor();
    await seeOnPhone(page, page.url(), /limit/);
  },

  "a waiting Job's page says why until it is admitted": async (page) => {
    await page.getByRole("link", { name: "second" }).click();
    const notice = page.getByText("Waiting in queue reports", { exact: true });
    await notice.waitFor();
    ctl("delete job first -n shop");
    await notice.waitFor({ state: "detached" });
    ctl("delete job second -n shop");
  },

  "see the clusters of a federation": async (page) => {
    const kubeconfig = process.env.MEMBER_KUBECONFIG ?? "";
    ctlOnHost(`cluster join east --member-kubeconfig ${kubeconfig} -l region=eu --timeout 120s`);
    ctlOnHost(
      `--kubeconfig ${kubeconfig} create configmap only-east -n kube-public --from-literal=a=old`,
    );
    ctl("create configmap propagated -n shop");
    ctl("apply -f -", POLICY);
    await page.goto("/ui/");
    await menuEntry(page, "Clusters").click();
    await page.getByRole("row", { name: /^east Ready v1\..*region=eu/ }).waitFor();
    await page.getByRole("row", { name: /^hub Hub Ready v1\..* 1 \/ 1/ }).waitFor();
    await page.getByRole("row", { name: "settings shop 1 Ready" }).waitFor();
  },

  "switch to a member and back": async (page) => {
    await switcher(page).selectOption("east");
    await page.waitForURL(/cluster=east/);
    await menuEntry(page, "ConfigMaps").click();
    await page.getByRole("link", { name: "only-east" }).click();
    await page.waitForURL(/only-east\?cluster=east$/);

    await page.getByRole("tab", { name: "YAML" }).click();
    await page.locator(".cm-line", { hasText: "a: old" }).click();
    await page.keyboard.press("End");
    await page.keyboard.type("er");
    await page.keyboard.press("Control+s");
    await page.getByRole("button", { name: "Apply", exact: true }).click();
    await page.getByText("only-east: saved").waitFor();

    await switcher(page).selectOption("");
    await page.waitForURL("**/ui/resources/configmaps");
    await page.getByRole("link", { name: "kube-root-ca.crt" }).first().waitFor();
    assert.equal(await page.getByRole("link", { name: "only-east" }).count(), 0);
  },

  "an unknown member leads back to the hub": async (page) => {
    await page.goto("/ui/?cluster=west");
    await page.getByText("The cluster west cannot be opened").waitFor();
    await page.getByRole("link", { name: "Back to the hub" }).click();
    await switcher(page).waitFor();
  },
};
