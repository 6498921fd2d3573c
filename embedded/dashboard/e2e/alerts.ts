// Uses silences and receivers. Each step removes what it has created.
import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import { ctl, newPage, screenshot } from "./browser";
import { button, dialogButton, field, row, seeOnPhone, visit } from "./page";

const HOUR_MS = 3600_000;

const rules = (namespace: string, alert: string) => `apiVersion: v1
kind: ConfigMap
metadata: {name: bakery-rules, namespace: ${namespace}, labels: {clusterd.io/rules: "true"}}
data:
  rules.yaml: |
    groups:
    - name: bakery
      interval: 10s
      rules: [{alert: ${alert}, expr: vector(1), labels: {severity: info, namespace: bakery}}]
`;

/** Nothing listens on the first receiver's port, and the second one's port does not exist. */
const RECEIVERS = [
  ["closed", 1],
  ["mistyped", 90999],
].map(
  ([name, port]) => `apiVersion: v1
kind: Secret
metadata:
  name: alert-receiver-${name}
  namespace: kube-system
  labels: {clusterd.io/alert-receiver: slack}
stringData: {url: "http://127.0.0.1:${port}/hook"}
`,
);

/** Signs in with the role edit in the namespace bakery, in a browser whose clock is three hours ahead. */
async function signInAsBaker(administrator: Page, faults: string[]): Promise<Page> {
  ctl("create serviceaccount baker -n bakery");
  ctl("create rolebinding baker -n bakery --clusterrole edit --serviceaccount bakery:baker");

  const browser = administrator.context().browser();
  assert.ok(browser);
  const page = await newPage(browser, new URL(administrator.url()).origin, faults);
  await page.clock.setSystemTime(Date.now() + 3 * HOUR_MS);
  await page.goto("/ui/alerts?namespace=bakery");
  await field(page, "Token").fill(ctl("create token baker -n bakery"));
  await button(page, "Sign in").click();
  await page.getByRole("navigation").waitFor();
  await visit(page, "/ui/alerts?namespace=bakery");
  return page;
}

async function silence(page: Page, alert: RegExp): Promise<void> {
  await row(page, alert).getByRole("button", { name: "Silence" }).click();
  await dialogButton(page, "Silence").click();
}

export const ALERT_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "alerts: a silence works by the server's clock, or is refused": async (administrator) => {
    ctl("create namespace bakery");
    ctl("apply -f -", `${rules("bakery", "OvenIsCold")}---\n${rules("kube-system", "RentIsDue")}`);
    const faults: string[] = [];
    const page = await signInAsBaker(administrator, faults);

    try {
      await silence(page, /RentIsDue/);
      await page.getByRole("dialog").getByText("comes from an administrator's rule").waitFor();
      await screenshot(page, "a refused silence");
      await page.keyboard.press("Escape");
      assert.throws(() => ctl("alerts silence add RentIsDue -n bakery"), /administrator's rule/);

      ctl("alerts silence add FlourIsLow -n bakery --for 100m");
      await silence(page, /OvenIsCold/);
      await row(page, /Silenced until .* OvenIsCold/).waitFor();
      await row(page, /FlourIsLow/).waitFor();

      const list = ctl("alerts silence ls -n bakery");
      assert.match(list, / (11\d|120)m .*OvenIsCold/);
      assert.match(list, /FlourIsLow/);
      assert.doesNotMatch(list, /RentIsDue/);
      assert.deepEqual(faults, []);
    } finally {
      await page.context().close();
      ctl("delete configmap bakery-rules -n kube-system");
      ctl("delete namespace bakery --wait=false");
    }
  },

  "alerts: a namespace lists only the silences that concern it": async (page) => {
    const matchers = ["Sour namespace=dairy", "Wilted node=shed", "Bruised namespace=default"];
    const names = matchers.map((labels) => ctl(`alerts silence add ${labels}`).split(" ")[0]);

    try {
      await visit(page, "/ui/alerts?namespace=default");
      await row(page, /Bruised/).waitFor();
      assert.equal(await row(page, /Sour|Wilted/).count(), 0);

      await visit(page, "/ui/alerts?namespace=");
      await row(page, /Sour/).waitFor();
    } finally {
      for (const name of names) ctl(`alerts silence rm ${name}`);
    }
  },

  "alerts: the list of receivers says which ones fail, and why": async (page) => {
    await visit(page, "/ui/alerts?view=receivers");
    await button(page, "Add a receiver").click();
    await field(page, "Webhook URL").fill("http://127.0.0.1:90999/hook");
    await dialogButton(page, "Add").click();
    await page.getByRole("dialog").getByText("between 1 and 65535").waitFor();
    await page.keyboard.press("Escape");

    ctl("apply -f -", RECEIVERS.join("---\n"));
    try {
      await row(page, /^mistyped slack Invalid .*65535/).waitFor();
      await button(page, "Send a test").click();
      await row(page, /^closed slack Failing .*refused/).waitFor();
      await screenshot(page, "receivers that fail");
      assert.match(
        ctl("alerts receiver ls"),
        /closed .* failing: .*refused.*\nmistyped .* invalid: /,
      );

      await seeOnPhone(page, "/ui/alerts?view=receivers", "Failing");
    } finally {
      ctl("alerts receiver rm closed");
      ctl("alerts receiver rm mistyped");
    }
  },

  "alerts: a target's error is whole on a phone": async (page) => {
    const scrapeUrl = "http://10.42.0.17:9090/actuator/prometheus";
    const target = {
      labels: { job: "warehouse", namespace: "default", pod: "warehouse-7c9d8f6b5-x2x7q" },
      scrapePool: "pods",
      scrapeUrl,
      health: "down",
      lastError: `error sending request for url (${scrapeUrl}): Connection refused (os error 111)`,
      lastScrape: new Date().toISOString(),
      lastScrapeDuration: 0.001,
    };

    const targets = /\/api\/v1\/targets/;
    await page.route(targets, (route) =>
      route.fulfill({ json: { data: { activeTargets: [target] } } }),
    );
    try {
      await seeOnPhone(page, "/ui/targets", "Connection refused");
    } finally {
      await page.unroute(targets);
    }
  },
};
