// An operator's jobs: finding a cause, reading changes, and managing Secrets, stacks and images.
// The steps depend on no others, and have a namespace of their own, which the last one deletes.
import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import { ctl, ctlOnHost, screenshot } from "./browser";
import {
  button,
  confirm,
  dialogButton,
  field,
  openPage,
  problems,
  row,
  seeOnPhone,
  visit,
} from "./page";

const IMAGE = "browser-test/shell:v1";
const MARKUP = "<img id=injected src=x>";
const BINARY = Buffer.from([0xff, 0, 0xfe]).toString("base64");
const WHY = "/ui/why?namespace=office&url=http://wiki.example/";

const RULE = `apiVersion: v1
kind: ConfigMap
metadata: {name: noise, namespace: office, labels: {clusterd.io/rules: "true"}}
data:
  rules.yaml: |
    groups:
    - name: noise
      rules: [{alert: Noise, expr: vector(1), labels: {severity: info}}]
`;

function read(object: string, path: string): string {
  return ctl(`get ${object} -n office -o jsonpath={${path}}`);
}

function patch(object: string, changes: object): void {
  const json = JSON.stringify(changes).replaceAll(" ", "\\u0020");
  ctl(`patch ${object} -n office --type=merge -p ${json}`);
}

export const OPERATOR_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "operator: deploy with a volume, a Secret and limits": async (page) => {
    ctl("create namespace office");
    ctl("apply -f -", RULE);

    await visit(page, "/ui/deploy?namespace=office");
    await button(page, "Add a volume").click();
    const values = {
      Name: "wiki",
      Image: IMAGE,
      Port: "8080",
      Host: "wiki.example",
      "Secret variables": "PASSWORD=pa$$word",
      "Memory limit (MiB)": "32",
      "CPU limit (cores)": "0.2",
      "Directory in the container": "/data",
    };
    for (const [name, value] of Object.entries(values)) await field(page, name).fill(value);
    await screenshot(page, "the deploy form with a volume");

    await button(page, "Review changes").click();
    await dialogButton(page, "Apply").click();
    await page.getByRole("link", { name: "http://wiki.example" }).waitFor();
    await row(page, /^wiki 1\/1/).waitFor();

    assert.equal(
      ctl("exec -i deployment/wiki -n office -- sh", "cd /data && echo $PASSWORD"),
      "pa$$word",
    );
    assert.equal(read("pods", ".items[0].status.qosClass"), "Guaranteed");
  },

  "operator: edit a Secret as text": async (page) => {
    patch("secret wiki-env", { data: { key: BINARY } });
    await visit(page, "/ui/resources/secrets/office/wiki-env?tab=yaml");
    await page.locator(".cm-line", { hasText: "PASSWORD: pa$$word" }).click();
    await page.keyboard.press("End");
    await page.keyboard.type("2");

    await page.keyboard.press("Control+s");
    await page.locator("ins", { hasText: "PASSWORD: pa$$word2" }).waitFor();
    await screenshot(page, "a Secret as text");
    await dialogButton(page, "Apply").click();
    await page.getByText("wiki-env: saved").waitFor();

    assert.equal(atob(read("secret wiki-env", ".data.PASSWORD")), "pa$$word2");
    assert.equal(read("secret wiki-env", ".data.key"), BINARY);
  },

  "operator: follow a URL that works": async (page) => {
    await openPage(page, "Check a URL");
    await field(page, "URL").fill("http://wiki.example/");
    await button(page, "Check").click();
    await field(page, "Listening socket: Passed").waitFor();
  },

  "operator: see the step that fails, and the change before it": async (page) => {
    patch("service wiki", {
      metadata: { annotations: { note: MARKUP } },
      spec: { ports: [{ port: 8080, targetPort: 8081 }] },
    });

    await field(page, "Listening socket: Failed").waitFor();
    await problems(page).locator(".command", { hasText: "clusterd ctl" }).first().waitFor();
    await problems(page).locator("ins", { hasText: "8081" }).waitFor();
    await seeOnPhone(page, WHY, "Listening socket");
  },

  "operator: list an object's changes": async (page) => {
    await page
      .getByRole("listitem", { name: /^Service:/ })
      .getByRole("link")
      .click();
    await page.getByRole("tab", { name: "Changes" }).click();
    await page.locator("ins", { hasText: MARKUP }).waitFor();
  },

  "operator: the overview has problems, risks and marked charts": async (page) => {
    await visit(page, "/ui/overview?range=5m");
    await problems(page).getByText("8081").first().waitFor();
    await page
      .getByRole("region", { name: "Risks" })
      .getByText("NoAlertReceiver")
      .first()
      .waitFor();
    await page
      .getByTitle(/Changed Service wiki/)
      .first()
      .waitFor();

    await page
      .getByRole("button", { name: /^Changes \d/ })
      .first()
      .click();
    await page.getByRole("dialog").locator("ins", { hasText: "8081" }).waitFor();
    await screenshot(page, "the changes of a chart");
    await page.keyboard.press("Escape");
  },

  "operator: a silenced alert says so": async (page) => {
    ctl("alerts silence add Noise --for 1h -n office");
    await openPage(page, "Alerts");
    await row(page, /Silenced until .* Noise/).waitFor();
  },

  "operator: see a stack": async (page) => {
    ctl("stack deploy -c - blog -n office", `services: {front_end: {image: "${IMAGE}"}}`);
    await openPage(page, "Stacks");
    await row(page, /^front_end 1\/1 Deployment/).waitFor();
    await seeOnPhone(page, "/ui/stacks", "Logs");
  },

  "operator: remove a pushed image": async (page) => {
    ctlOnHost(`image push ${IMAGE} -n office`);
    await visit(page, "/ui/images?namespace=office");
    await row(page, /^browser-test\/shell:v1 Used by .*office/).waitFor();
    await screenshot(page, "pushed images");

    await confirm(page, "Remove");
    await page.getByText("No pushed images").waitFor();
  },

  "operator: a master without a diagnosis does not look healthy": async (page) => {
    ctl("delete namespace office --wait=false");

    const json = {
      reason: "NotFound",
      message: "the server could not find the requested resource",
    };
    await page.route("**/clusterd/v1/diagnosis/**", (route) =>
      route.fulfill({ status: 404, json }),
    );
    await visit(page, "/ui/");
    await page.getByText(json.message).first().waitFor();
    await openPage(page, "Overview");
    await problems(page).getByText(json.message).waitFor();
    assert.equal(await page.getByText("No problems found").count(), 0);
    await page.unrouteAll();
  },
};
