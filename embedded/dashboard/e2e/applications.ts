// An application's day: a broken site is rolled back, and its operator adds a receiver and a user.
// The steps depend on no others, and have a namespace of their own, which the last one deletes.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import type { Locator, Page } from "playwright-core";
import { ctl, newPage, onClient, screenshot } from "./browser";
import {
  button,
  dialogButton,
  field,
  openPage,
  problems,
  row,
  seeOnPhone,
  seeStatus,
  visit,
} from "./page";

const HOST = "journal.example";
const APPLICATION = "/ui/applications/journal/stack/journal";
const CAUSE = "fatal: unknown setting THEME";
const SERVE = "trap exit TERM; httpd -f -p 8080 -h /data & wait";
const FIRST_VARIABLES = {
  GREETING: "hello",
  SMTP_PASSWORD: "walnut",
  DATABASE_URL: "postgres://journal:walnut@db/journal",
};

/** The site also plays a chat service, which keeps the last message. */
const SITE_FILES = `echo 'Dear diary' >/data/index.html
mkdir /data/cgi-bin
printf '#!/bin/sh\\nhead -c $CONTENT_LENGTH >/data/message; echo Content-Type: text/plain; echo; echo ok' >/data/cgi-bin/hook
chmod +x /data/cgi-bin/hook`;

const RULE = `apiVersion: v1
kind: ConfigMap
metadata: {name: ink, namespace: journal, labels: {clusterd.io/rules: "true"}}
data:
  rules.yaml: |
    groups:
    - name: ink
      interval: 10s
      rules:
      - alert: InkIsLow
        expr: vector(1)
        labels: {severity: info}
        annotations: {description: "The journal has ink for one more page. Order more with \`ink buy\`."}
`;

function deploy(script: string, environment: object, flags = ""): void {
  const web = {
    image: "browser-test/shell:v1",
    command: ["sh", "-c", script],
    environment,
    volumes: ["data:/data"],
    "x-clusterd": { hosts: [HOST], port: 8080 },
  };
  const file = JSON.stringify({ services: { web }, volumes: { data: {} } });
  ctl(`stack deploy -c - journal${flags}`, file);
}

const inPod = (script: string) => ctl("exec -i deployment/web -n journal -- sh", script);
const variables = () =>
  ctl("get deployment web -n journal -o jsonpath={.spec.template.spec.containers[0].env[*].name}");

/** The browser cannot reach the hosts' network, so a client there makes its requests to the site. */
function relayToSite(page: Page) {
  return page.context().route(`http://${HOST}/**`, (route) => {
    const target = ["--resolve", `${HOST}:80:10.97.0.1`, route.request().url()];
    const options = ["--silent", "--fail", "--retry", "10", "--noproxy", "*"];
    return route.fulfill({
      contentType: "text/plain",
      body: onClient("curl", ...options, ...target),
    });
  });
}

async function grant(page: Page, name: string, role: string): Promise<string> {
  await button(page, "Grant access").click();
  await field(page, "Name").fill(name);
  await page.getByRole("dialog").getByRole("combobox", { name: "Role" }).selectOption(role);
  if (role !== "view") await page.getByText("clusterd ctl access confine journal").waitFor();
  await field(page, "Address of the API").fill(new URL(page.url()).origin);
  await screenshot(page, `grant ${role}`);
  await dialogButton(page, "Grant").click();

  const download = page.waitForEvent("download");
  await dialogButton(page, "Download").click();
  await dialogButton(page, "Close").click();
  return (await download).path();
}

async function browseAsGrantee(page: Page, kubeconfig: string): Promise<void> {
  await page.goto("/ui/?namespace=journal");
  await field(page, "Token").fill(/token: (\S+)/.exec(readFileSync(kubeconfig, "utf8"))?.[1] ?? "");
  await button(page, "Sign in").click();

  await page.getByRole("navigation").waitFor();
  await visit(page, "/ui/?namespace=");
  await page.getByRole("article").getByText("browser-test/shell:v1").waitFor();
  await page.getByRole("link", { name: "journal", exact: true }).click();
  await seeStatus(page, "Healthy");
  await row(page, /^web 1\/1/).waitFor();
  await screenshot(page, "an application for a viewer");
  await page.getByRole("tab", { name: "Variables" }).click();
  await page.getByText("GREETING").waitFor();
  assert.equal(await page.getByRole("button", { name: /Restart|Roll back/ }).count(), 0);
}

export const APPLICATION_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "application: from a broken site to a working one in five clicks": async (page) => {
    deploy(SERVE, FIRST_VARIABLES);
    inPod(SITE_FILES);
    ctl("apply -f -", RULE);
    deploy(`echo '${CAUSE}'; exit 3`, { THEME: "dark" }, " --detach");
    // Many users try a restart first, which must not hide the version that worked.
    ctl("rollout restart deployment/web -n journal");
    await relayToSite(page);

    let clicks = 0;
    const click = (target: Locator) => {
      clicks += 1;
      return target.click();
    };

    await visit(page, "/ui/");
    const card = page.getByRole("article", { name: "journal", exact: true });
    await card.locator(".badge.tone-error").waitFor();
    await screenshot(page, "a broken application");
    await click(card.getByRole("link", { name: "journal", exact: true }));

    await problems(page).getByText(CAUSE).first().waitFor();
    await screenshot(page, "the cause of a broken application");
    await click(button(page, "Roll back"));
    await page.getByRole("dialog").getByText("This stack writes to").waitFor();
    await screenshot(page, "the rollback of an application");
    await click(dialogButton(page, "Roll back"));

    await seeStatus(page, "Healthy");
    const opened = page.context().waitForEvent("page");
    await click(page.getByRole("link", { name: `http://${HOST}` }));
    const site = await opened;
    await site.getByText("Dear diary").waitFor();
    await site.close();
    assert.ok(clicks <= 5, `it took ${clicks} clicks`);
  },

  "application: volumes are shown, and variables without their secrets": async (page) => {
    await page.getByRole("tab", { name: "Volumes" }).click();
    await button(page, "Back up now").waitFor();
    await page.getByRole("tab", { name: "Variables" }).click();
    await page.getByText("hello", { exact: true }).waitFor();
    await page.getByText("SMTP_PASSWORD").waitFor();
    assert.doesNotMatch(await page.content(), /walnut/);
  },

  "application: the search finds a host name": async (page) => {
    await openPage(page, "Access");
    await page.keyboard.press("Control+k");
    await page.keyboard.type(`http://${HOST}/about`);
    await page.getByRole("option", { name: `${HOST} Application` }).click();
    await page.waitForURL(`**${APPLICATION}`);
    await page.getByText(/ ago by /).waitFor();
    await seeOnPhone(page, "/ui/", HOST);
  },

  "application: the deploy form prefers HTTPS if certificates are on": async (page) => {
    const json = { findings: [], omitted: 0, notChecked: [], hasAutomaticCertificates: true };
    await page.route("**/diagnosis/status*", (route) => route.fulfill({ json }));
    await visit(page, "/ui/deploy");
    await field(page, "Host").fill(HOST);
    await page.locator("option[value=automatic]:checked").waitFor({ state: "attached" });
    await page.unrouteAll();

    page.once("dialog", (question) => void question.accept());
    await openPage(page, "Alerts");
  },

  "application: add a receiver": async (page) => {
    await button(page, "Receivers").click();
    await button(page, "Add a receiver").click();
    await field(page, "Webhook URL").fill("http://web.journal.svc:8080/cgi-bin/hook");
    await dialogButton(page, "Add").click();
    await row(page, /^slack slack/).waitFor();
    assert.match(ctl("alerts receiver ls"), /slack +slack +web\.journal\.svc/);

    await button(page, "Send a test").click();
    await page.getByText(/slack.* got the message/).waitFor();
    assert.match(inPod("cat /data/message"), /"text"/);
    await screenshot(page, "a tested receiver");

    await button(page, "Remove").click();
    await dialogButton(page, "Remove").click();
    await page.getByText("No receivers").waitFor();
  },

  "application: grant access, use it and revoke it": async (page) => {
    await visit(page, "/ui/access?namespace=journal");
    const editor = await grant(page, "robin", "edit");
    const write = () => ctl(`--kubeconfig ${editor} create configmap from-robin`);
    assert.throws(write, /not confined/);
    ctl("annotate sa journal.robin -n clusterd-access clusterd.io/access-unconfined=true");
    write();
    assert.throws(() => ctl(`--kubeconfig ${editor} get pods -n default`), /orbidden/);
    assert.match(ctl("access ls"), /journal +robin +edit +\S+ \(in (29|30)d/);

    const faults: string[] = [];
    const browser = page.context().browser();
    assert.ok(browser);
    const viewer = await newPage(browser, new URL(page.url()).origin, faults);
    await browseAsGrantee(viewer, await grant(page, "sam", "view"));
    assert.deepEqual(faults, []);
    await viewer.close();

    await row(page, /^robin journal edit/)
      .getByRole("button")
      .click();
    await dialogButton(page, "Revoke").click();
    await page.getByRole("dialog").waitFor({ state: "detached" });
    assert.doesNotMatch(ctl("get rolebindings,roles -n journal -o name"), /robin/);
    assert.throws(() => ctl(`--kubeconfig ${editor} get pods`));
  },

  "application: silence an alert": async (page) => {
    await seeOnPhone(page, "/ui/alerts?namespace=journal", "The journal has ink");
    await page.locator("code", { hasText: "ink buy" }).waitFor();
    await row(page, /InkIsLow/)
      .getByRole("button", { name: "Silence" })
      .click();
    await field(page, "Comment").fill("ordered");
    await dialogButton(page, "Silence").click();
    await row(page, /Silenced until .* InkIsLow/).waitFor();
    assert.match(ctl("alerts silence ls"), /InkIsLow.*ordered/);
    await screenshot(page, "a silenced alert");

    await button(page, "End").click();
    await button(page, "End").waitFor({ state: "detached" });
  },

  "application: the stack's commands are right after a rollback in the browser": async (page) => {
    assert.match(ctl("stack history journal"), /rollback to 1/);
    deploy(SERVE, { NEXT: "1" }, " --detach");
    assert.equal(variables(), "NEXT");

    // It must skip the deployment that was rolled back.
    ctl("stack rollback journal --detach");
    assert.deepEqual(variables().split(" ").sort(), Object.keys(FIRST_VARIABLES).sort());

    ctl("delete namespace journal --wait=false");
    await visit(page, "/ui/");
  },
};
