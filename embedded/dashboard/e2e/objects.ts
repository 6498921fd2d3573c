// The steps that change objects. They need the Deployment shop/web with two replicas, and end with it.
import assert from "node:assert/strict";
import type { Page } from "playwright-core";
import { ctl } from "./browser";

const WIDGET = `apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .spec.size}]
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: example.com/v1
kind: Widget
metadata: {name: small, namespace: shop}
spec: {size: 3, note: "<img id=injected src=x>"}
`;

const BUDGET = `apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web, namespace: shop}
spec: {minAvailable: 2, selector: {matchLabels: {app: web}}}
`;

const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true });
const dialogButton = (page: Page, name: string) =>
  page.getByRole("dialog").getByRole("button", { name, exact: true });
const seeText = (page: Page, text: string) => page.getByText(text).first().waitFor();
const deploymentField = (path: string) => ctl(`get deployment web -n shop -o jsonpath={${path}}`);

async function confirm(page: Page, action: string): Promise<void> {
  await button(page, action).click();
  await dialogButton(page, action).click();
}

export const OBJECT_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "edit YAML while somebody else changes the object": async (page) => {
    await page.goto("/ui/resources/deployments.apps/shop/web?tab=yaml");
    await page
      .locator(".cm-line", { hasText: /^ {2}replicas: 2/ })
      .first()
      .click();
    await page.keyboard.press("End");
    await page.keyboard.press("Backspace");
    await page.keyboard.type("1");
    await page.keyboard.press("Control+s");
    await page.locator("ins", { hasText: "replicas: 1" }).waitFor();
    assert.equal(deploymentField(".spec.replicas"), "2");
    ctl("label deployment web -n shop owner=other");
    await dialogButton(page, "Apply").click();
    await seeText(page, "changed in the meantime");
    await dialogButton(page, "Apply").click();
    await seeText(page, "web: saved");
    assert.equal(deploymentField(".spec.replicas"), "1");
    assert.equal(deploymentField(".metadata.labels.owner"), "other");
  },

  scale: async (page) => {
    await button(page, "Scale").click();
    await page.getByLabel("Replicas").fill("2");
    await page.keyboard.press("Enter");
    await seeText(page, "Ready 2/2");
  },

  "create, watch and delete a custom object": async (page) => {
    await page.getByRole("link", { name: "Create", exact: true }).click();
    await page.getByRole("textbox", { name: "YAML" }).click();
    await page.keyboard.insertText(WIDGET);
    await button(page, "Review changes").click();
    await dialogButton(page, "Apply").click();
    await page.getByRole("link", { name: "Widgets" }).click();
    await page.getByRole("row", { name: /^small shop 3/ }).waitFor();
    ctl('patch widget small -n shop --type=merge -p {"spec":{"size":4}}');
    await page
      .getByRole("row", { name: /^small shop 4/ })
      .getByRole("link")
      .click();
    await seeText(page, "id=injected");
    await confirm(page, "Delete");
    await seeText(page, "No Widgets");
  },

  "a drain waits for the disruption budget": async (page) => {
    ctl("apply -f -", BUDGET);
    await page.keyboard.press("Control+k");
    await page.keyboard.type("host1");
    await page.getByRole("option", { name: "host1 Node" }).waitFor();
    await page.keyboard.press("Enter");
    await confirm(page, "Drain");
    await seeText(page, "disruption budget");
    ctl("delete poddisruptionbudget web -n shop");
    await seeText(page, "those that no other node can run stay Pending");
    assert.equal(ctl("get pods -n shop --field-selector spec.nodeName=host1 -o name"), "");
    await confirm(page, "Uncordon");
    await button(page, "Cordon").waitFor();
    ctl("rollout status deployment/web -n shop --timeout=120s");
  },
};
