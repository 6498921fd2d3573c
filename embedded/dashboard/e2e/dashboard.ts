// Uses the dashboard as a new user would, in Chromium. `scripts/browser-test` provides the cluster.
import assert from "node:assert/strict";
import { test } from "node:test";
import type { Page } from "playwright-core";
import { ALERT_STEPS } from "./alerts";
import { APPLICATION_STEPS } from "./applications";
import { ctl, launch, newPage, screenshot } from "./browser";
import { CHART_STEPS } from "./charts";
import { CLAIM_STEPS } from "./claims";
import { CLUSTER_STEPS } from "./clusters";
import { DAILY_STEPS } from "./daily";
import { DRAIN_STEPS } from "./drain";
import { EDITING_STEPS } from "./editing";
import { GRANT_STEPS } from "./grants";
import { HEALTH_STEPS } from "./health";
import { OBJECT_STEPS } from "./objects";
import { OPERATOR_STEPS } from "./operator";
import { button, openPage, problems } from "./page";
import { ROLLBACK_STEPS } from "./rollback";
import { SESSION_STEPS } from "./sessions";
import { STACK_STEPS } from "./stacks";

/** If the dashboard rendered this as markup, the page would have an element with this ID. */
const MARKUP = "<img id=injected src=x>";
const CAUSE = "fatal: the database at db:5432 refused the connection";
const DEPLOYMENT = "/ui/resources/deployments.apps/shop/web";

const application = (script: string) => `apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: browser-test/shell:v1
        imagePullPolicy: Never
        command: [sh, -c, "${script}"]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
        resources: {requests: {cpu: 10m, memory: 8Mi}, limits: {memory: 32Mi}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web, namespace: shop}
spec:
  rules:
  - host: shop.example
    http:
      paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]
`;

const VIEWER = `apiVersion: v1
kind: ServiceAccount
metadata: {name: viewer, namespace: shop}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: viewer, namespace: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: viewer, namespace: shop}]
`;

const openTab = (page: Page, name: string) => page.getByRole("tab", { name, exact: true }).click();
const seeText = (page: Page, text: string | RegExp) =>
  page.getByRole("main").getByText(text).first().waitFor();

async function apply(page: Page, manifest: string, expectedInDiff: string): Promise<void> {
  await page.getByRole("link", { name: "Create", exact: true }).click();
  await page.getByRole("textbox", { name: "YAML" }).click();
  await page.keyboard.press("Control+A");
  await page.keyboard.insertText(manifest);
  await button(page, "Review changes").click();
  await page.getByRole("dialog").getByText(expectedInDiff).first().waitFor();
  await button(page, "Apply").click();
  await page.waitForURL(`**${DEPLOYMENT}*`);
}

/** The steps of an administrator, in order. Each starts on the page where the previous one ended. */
const STEPS: Record<string, (page: Page) => Promise<void>> = {
  "an empty cluster says so": (page) => seeText(page, "Nothing is running yet"),

  "deploy an application": async (page) => {
    await apply(
      page,
      application(`echo 'listening ${MARKUP}'; exec httpd -f -p 8080`),
      "browser-test/shell:v1",
    );
    ctl("rollout status deployment/web -n shop --timeout=120s");
    await openTab(page, "Logs");
    await page.getByRole("log").getByText(`listening ${MARKUP}`).nth(1).waitFor();
  },

  "break its rollout and find the cause": async (page) => {
    await apply(page, application(`echo '${CAUSE}'; exit 3`), "exit 3");
    await openPage(page, "Overview");
    const problem = page.getByRole("article", { name: "Deployment web" });
    for (const text of ["Container web exits with code 3", CAUSE, "clusterd ctl rollout undo"]) {
      await problem.getByText(text).first().waitFor();
    }
    assert.equal(await problems(page).getByRole("article").count(), 1);
  },

  "roll back": async (page) => {
    await page.getByRole("article").getByRole("link", { name: "web", exact: true }).click();
    await problems(page).getByText(CAUSE).first().waitFor();
    await button(page, "Roll back").click();
    await page.getByRole("dialog").getByRole("button", { name: "Roll back" }).click();
    await problems(page).waitFor({ state: "detached" });
    ctl("rollout status deployment/web -n shop --timeout=120s");
    assert.match(ctl("get deployment web -n shop -o jsonpath={.spec.template}"), /exec httpd/);
  },

  "open a terminal": async (page) => {
    await openTab(page, "Terminal");
    await page.locator(".xterm-rows").getByText("#").waitFor();
    await page.keyboard.type("echo $((6 * 7)) on $(hostname)\n");
    await page.locator(".xterm-rows").getByText("42 on web-").waitFor();

    await page.keyboard.type("exit\n");
    await page.getByText("Disconnected").waitFor();
  },

  "find a line of the deleted pod": async (page) => {
    await openPage(page, "Logs");
    await page
      .getByRole("searchbox", { name: "Search logs" })
      .fill('"refused the connection" OR listening');
    await page.keyboard.press("Enter");
    await page.waitForURL(/q=/);
    const results = page.getByRole("list", { name: "Results" }).getByRole("listitem");
    await results.filter({ hasText: MARKUP }).first().waitFor();
    await results.filter({ hasText: CAUSE }).first().getByRole("button").click();
    await button(page, "Show context").click();
    await page.getByRole("dialog").getByText(CAUSE).waitFor();
    await page.keyboard.press("Escape");
  },

  "the map leads from the Ingress to the node": async (page) => {
    await openPage(page, "Map");
    await page.getByRole("searchbox").fill("shop.example");
    await page.getByRole("group", { name: "Service kubernetes" }).waitFor({ state: "detached" });
    for (const name of ["Ingress web", "Service web", "Deployment web", "Node host1"]) {
      await page.getByRole("group", { name }).waitFor();
    }
  },

  "usage is drawn against the limit": async (page) => {
    await page.goto(`${DEPLOYMENT}?tab=usage&range=5m`);
    await page.getByRole("button", { name: "Limit 32 MiB" }).waitFor();
  },

  "query a metric by its suggested name": async (page) => {
    await openPage(page, "Metrics");
    await page.getByRole("img", { name: "Memory per namespace" }).waitFor();
    await page
      .getByRole("combobox", { name: "PromQL expression" })
      .pressSequentially("kube_deployment_spec_rep");
    await page.getByRole("option", { name: "kube_deployment_spec_replicas" }).click();
    await page.keyboard.press("Enter");
    await button(page, "Table").click();
    await page.getByRole("row", { name: /deployment="web".* 2$/ }).waitFor();
  },

  "see the alerting rules and the targets": async (page) => {
    await openPage(page, "Alerts");
    await button(page, "Rules").click();
    await seeText(page, "KubePodCrashLooping");
    await openPage(page, "Targets");
    await page.getByRole("row", { name: /^Up apiserver/ }).waitFor();
  },

  "save a snapshot": async (page) => {
    await openPage(page, "Masters");
    await page.getByRole("row", { name: /^host1 Leader/ }).waitFor();
    await button(page, "Save a snapshot").click();
    await page.getByRole("cell", { name: /-manual\.snapshot$/ }).waitFor();
  },

  ...OBJECT_STEPS,
  ...APPLICATION_STEPS,
  ...OPERATOR_STEPS,
  ...DAILY_STEPS,
  ...CLUSTER_STEPS,
  ...CLAIM_STEPS,

  // Each of these tables has its own namespaces, and needs no earlier step.
  ...EDITING_STEPS,
  ...SESSION_STEPS,
  ...GRANT_STEPS,
  ...DRAIN_STEPS,
  ...ROLLBACK_STEPS,
  ...STACK_STEPS,
  ...HEALTH_STEPS,
  ...ALERT_STEPS,
  ...CHART_STEPS,

  "switch to Chinese and the dark theme": async (page) => {
    await page.evaluate(() => {
      localStorage.setItem("clusterd.language", "zh-CN");
      localStorage.setItem("clusterd.theme", "dark");
    });
    await page.goto("/ui/overview");
    await seeText(page, "未发现问题");
  },
};

/** Creates an account that may view one namespace, and requests its token with the page's session. */
function createViewerToken(administrator: Page): Promise<string> {
  ctl("apply -f -", VIEWER);
  return administrator.evaluate(async () => {
    const authorization = `Bearer ${localStorage.getItem("clusterd.token")}`;
    const response = await fetch("/api/v1/namespaces/shop/serviceaccounts/viewer/token", {
      method: "POST",
      headers: { authorization, "content-type": "application/json" },
      body: JSON.stringify({ spec: {} }),
    });
    return ((await response.json()) as { status: { token: string } }).status.token;
  });
}

async function browseAsViewer(page: Page, usedLink: string, token: string): Promise<void> {
  await page.goto(usedLink);
  await seeText(page, "This link was already used");

  await page.getByLabel("Token", { exact: true }).fill(token);
  await button(page, "Sign in").click();
  await page.waitForURL(/namespace=shop/);
  await page.getByRole("article", { name: "web", exact: true }).getByText("Healthy").waitFor();
  await openPage(page, "Overview");
  await seeText(page, "No problems found");
  await openPage(page, "Masters");
  await seeText(page, "You do not have access");
  await page.goto(
    "/ui/metrics?view=table&namespace=&q=count by (namespace) ({__name__=~'up|kube_pod_info'})",
  );
  await page.getByRole("row", { name: /namespace="shop"/ }).waitFor();
  assert.equal(await page.locator("main tbody tr").count(), 1);
}

void test("the dashboard", async (suite) => {
  const link = ctl("dashboard");
  const { origin } = new URL(link);
  const browser = await launch();
  suite.after(() => browser.close());
  const faults: string[] = [];
  let hasFailed = false;
  // Later steps depend on earlier ones, so the first failure ends the test.
  const step = async (name: string, page: Page, run: (page: Page) => Promise<void>) => {
    if (hasFailed) return;
    await suite.test(name, async (context) => {
      try {
        await run(page);
        assert.equal(await page.locator("#injected").count(), 0);
        assert.deepEqual(faults, []);
      } catch (error) {
        hasFailed = true;
        context.diagnostic(
          `${page.url()}\n${await page.locator("body").innerText()}\n${faults.join("\n")}`,
        );
        throw error;
      } finally {
        await screenshot(page, name);
      }
    });
  };
  const page = await newPage(browser, origin, faults);
  await page.goto(link);
  const only = process.env.STEPS ?? "";
  for (const [name, run] of Object.entries(STEPS)) {
    if (new RegExp(only).test(name)) await step(name, page, run);
  }
  if (only) return;

  const viewer = await newPage(browser, origin, faults);
  await step("a user with a token sees one namespace", viewer, async () =>
    browseAsViewer(viewer, link, await createViewerToken(page)),
  );
});
