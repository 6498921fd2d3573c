// Grants access, renews it and revokes it.
import assert from "node:assert/strict";
import { setTimeout as pause } from "node:timers/promises";
import type { Page } from "playwright-core";
import { ctl, screenshot } from "./browser";
import { button, dialogButton, field, row, seeOnPhone, visit } from "./page";

const API = "**/clusterd/v1/grants";
const POLICY =
  "validatingadmissionpolicybinding/no-tokens validatingadmissionpolicy/no-tokens --ignore-not-found";

const NO_TOKENS = `apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: no-tokens}
spec:
  matchConstraints:
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [CREATE]
      resources: [serviceaccounts/token]
      resourceNames: [grant-renewal.lee]
  validations: [{expression: "false", message: no tokens today}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: no-tokens}
spec: {policyName: no-tokens, validationActions: [Deny]}
`;

const seeInDialog = (page: Page, text: string | RegExp) =>
  page.getByRole("dialog").getByText(text).first().waitFor();

function succeeds(line: string): boolean {
  try {
    ctl(line);
    return true;
  } catch {
    return false;
  }
}

async function waitUntil(what: string, condition: () => boolean): Promise<void> {
  for (let attempt = 0; !condition(); attempt += 1) {
    assert.ok(attempt < 600, `gave up waiting until ${what}`);
    await pause(100);
  }
}

/** Runs a step with namespaces of its own. Afterwards it removes them and their grants. */
async function inNamespaces(names: string[], step: () => Promise<void>): Promise<void> {
  for (const name of names) {
    ctl(`create namespace ${name}`);
    await waitUntil("the CA is published", () => succeeds(`get cm kube-root-ca.crt -n ${name}`));
  }
  try {
    await step();
  } finally {
    for (const name of names) succeeds(`access revoke lee -n ${name}`);
    ctl(`delete namespace ${names.join(" ")} --wait=false`);
  }
}

function grantWithCtl(namespace: string, role: string): void {
  ctl(`access grant lee --role ${role} -n ${namespace} --unconfined --server https://127.0.0.1:1`);
}

async function fillGrant(page: Page, role: string): Promise<void> {
  await button(page, "Grant access").click();
  await field(page, "Name").fill("lee");
  await page.getByRole("dialog").getByRole("combobox", { name: "Role" }).selectOption(role);
  await field(page, "Address of the API").fill(new URL(page.url()).origin);
}

/** Returns a function that says whether the kubeconfig that the dialog hands out works. */
async function download(page: Page): Promise<() => boolean> {
  const started = page.waitForEvent("download");
  await dialogButton(page, "Download").click();
  await dialogButton(page, "Close").click();

  const path = await (await started).path();
  const works = () => succeeds(`--kubeconfig ${path} get pods`);
  await waitUntil("the kubeconfig works", works);
  return works;
}

export const GRANT_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "grants: a failed renewal leaves the earlier kubeconfig and the list": (page) =>
    inNamespaces(["grant-renewal"], async () => {
      const expiry = () => /lee +view +\S+/.exec(ctl("access ls -n grant-renewal"))?.[0];
      const issuesTokens = () => succeeds("create token grant-renewal.lee -n clusterd-access");

      await visit(page, "/ui/access?namespace=grant-renewal");
      await fillGrant(page, "view");
      await dialogButton(page, "Grant").click();
      const firstWorks = await download(page);
      const before = expiry();
      assert.ok(before);

      try {
        ctl("apply -f -", NO_TOKENS);
        await waitUntil("the policy applies", () => !issuesTokens());
        await fillGrant(page, "edit");
        await seeInDialog(page, "This replaces the grant of lee in the namespace grant-renewal");
        await dialogButton(page, "Replace").click();
        await seeInDialog(page, /the earlier grant is unchanged: .*no tokens today/);
        await screenshot(page, "a failed renewal");
      } finally {
        ctl(`delete ${POLICY}`);
      }
      await waitUntil("the earlier kubeconfig works", firstWorks);
      assert.equal(expiry(), before);

      await waitUntil("the policy is gone", issuesTokens);
      await dialogButton(page, "Replace").click();
      await download(page);
      await row(page, /^lee grant-renewal edit/).waitFor();
      assert.equal(firstWorks(), false);
    }),

  "grants: a grant that appears while the form is open is not replaced unasked": (page) =>
    inNamespaces(["grant-race"], async () => {
      await visit(page, "/ui/access?namespace=grant-race");
      await fillGrant(page, "view");
      // A trial click waits until the form has loaded the grants.
      await dialogButton(page, "Grant").click({ trial: true });
      grantWithCtl("grant-race", "admin");

      await dialogButton(page, "Grant").click();
      await seeInDialog(page, "nothing was changed");
      await seeInDialog(page, "which has the role admin");
      assert.match(ctl("access ls -n grant-race"), /lee +admin/);
      await dialogButton(page, "Cancel").click();
    }),

  "grants: a grant that is under way cannot be cancelled, and hands out its file": (page) =>
    inNamespaces(["grant-cancel"], async () => {
      let release = (): void => undefined;
      const released = new Promise<void>((resolve) => (release = resolve));
      await page.route(API, (route) => released.then(() => route.continue()), { times: 1 });

      await visit(page, "/ui/access?namespace=grant-cancel");
      await fillGrant(page, "view");
      await dialogButton(page, "Grant").click();
      await dialogButton(page, "Cancel").and(page.locator(":disabled")).waitFor();
      await page.keyboard.press("Escape");
      assert.ok(await field(page, "Address of the API").isVisible());

      release();
      await dialogButton(page, "Download").waitFor();
      const asked = page.waitForEvent("dialog").then((question) => question.dismiss());
      await page.keyboard.press("Escape");
      await asked;
      await download(page);
    }),

  "grants: Revoke tells two grants of one person apart": (page) =>
    inNamespaces(["grant-one", "grant-two"], async () => {
      grantWithCtl("grant-one", "view");
      grantWithCtl("grant-two", "edit");
      await seeOnPhone(page, "/ui/access?namespace=grant-two", /^edit · /);

      await visit(page, "/ui/access?namespace=");
      await button(page, "Revoke the access of lee to grant-two").click();
      await seeInDialog(page, "lee loses the role edit in the namespace grant-two");
      await screenshot(page, "revoke");

      // A colleague changes the role, so the confirmation no longer describes the grant.
      grantWithCtl("grant-two", "admin");
      await dialogButton(page, "Revoke").click();
      await seeInDialog(page, "nothing was changed");
      await dialogButton(page, "Cancel").click();

      await row(page, /^lee grant-two admin/)
        .getByRole("button")
        .click();
      await dialogButton(page, "Revoke").click();
      await row(page, /^lee grant-two/).waitFor({ state: "detached" });
      await row(page, /^lee grant-one view/).waitFor();
      assert.doesNotMatch(ctl("get rolebindings,roles -n grant-two -o name"), /lee/);
    }),
};
