// The daily jobs: publishing an image, watching its Ingress, and acting on pods, CronJobs and charts.
// The steps have a namespace of their own, which the last one deletes.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import type { Page } from "playwright-core";
import { ctl, newPage, onClient, screenshot } from "./browser";
import {
  button,
  confirm,
  dialogButton,
  field,
  openPage,
  problems,
  row,
  seeOnPhone,
  seeStatus,
  visit,
} from "./page";

const HOST = "site.example";
const INGRESSES = "/ui/resources/ingresses.networking.k8s.io";
const INGRESS = `${INGRESSES}/daily/site`;
const PODS = "/ui/resources/pods?namespace=daily";
const CRON_JOB = "/ui/resources/cronjobs.batch/daily/report";
const LONG_NAME = "a-pod-whose-name-is-so-long-that-it-alone-fills-the-screen-of-a-phone";
const CHART_TITLE = "Memory <img id=injected src=x>";

const OBJECTS = `apiVersion: v1
kind: Namespace
metadata: {name: daily}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: reader, namespace: daily}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: User, name: reader}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report, namespace: daily}
spec:
  schedule: "0 0 29 2 *"
  jobTemplate:
    metadata: {labels: {task: report}}
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: report, image: "browser-test/shell:v1", command: [hostname]}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: site, namespace: daily}
spec: {minAvailable: 1, selector: {matchLabels: {app: site}}}
`;

const unschedulablePod = (name: string, group: string) => `apiVersion: v1
kind: Pod
metadata: {name: ${name}, namespace: daily, labels: {group: ${group}}}
spec:
  nodeSelector: {no-such: node}
  containers: [{name: app, image: "browser-test/shell:v1"}]
`;

const read = (object: string, path: string) => ctl(`get ${object} -n daily -o jsonpath={${path}}`);
const patch = (object: string, changes: object) =>
  ctl(`patch ${object} -n daily --type=merge -p ${JSON.stringify(changes)}`);

function tlsSecret(): string {
  const options = `-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout - -subj /CN=${HOST}`;
  const names = `-addext subjectAltName=DNS:${HOST}`;
  const pem = execFileSync("openssl", `req -x509 ${options} ${names}`.split(" "), {
    stdio: "pipe",
  });
  const [key, certificate] = pem.toString().split(/(?=-----BEGIN CERTIFICATE)/);
  return secretWith({ "tls.key": key, "tls.crt": certificate });
}

function secretWith(stringData: object): string {
  const metadata = { name: "site-tls", namespace: "daily" };
  return JSON.stringify({ apiVersion: "v1", kind: "Secret", metadata, stringData });
}

/** Returns the status of a request through the ingress. */
function requestSite(): string {
  const target = ["--resolve", `${HOST}:443:10.97.0.1`, `https://${HOST}/etc/hostname`];
  const output = ["--output", "/dev/null", "--write-out", "%{http_code}"];
  return onClient("curl", "--silent", "--insecure", "--noproxy", "*", ...output, ...target);
}

/** Calls `check` until it is true. */
export async function eventually(
  page: Page,
  what: string,
  check: () => Promise<boolean> | boolean,
) {
  for (let attempt = 0; !(await check()); attempt += 1) {
    assert.ok(attempt < 120, `gave up waiting for ${what}`);
    await page.waitForTimeout(500);
  }
}

export function hasSamples(query: string): boolean {
  const path = `/clusterd/v1/prometheus/api/v1/query?query=${encodeURIComponent(query)}`;
  const reply = JSON.parse(ctl(`get --raw ${path}`)) as { data: { result: unknown[] } };
  return reply.data.result.length > 0;
}

async function fillDeployForm(page: Page): Promise<void> {
  await page.getByRole("link", { name: "Deploy an image" }).click();
  await field(page, "Name").fill("site");
  await field(page, "Image").fill("browser-test/shell:v1");
  await field(page, "Port").fill("8080");
}

/** Opens a page, and waits until it knows whether the user may create or change `resources`. */
async function openAndAwaitRights(page: Page, url: string, ...resources: string[]): Promise<void> {
  const reviews = resources.map((resource) =>
    page.waitForResponse((response) => {
      const body = response.request().postData() ?? "";
      return body.includes(`"resource":"${resource}"`) && !body.includes('"verb":"list"');
    }),
  );
  await visit(page, url);
  await Promise.all(reviews);
}

async function browseAsReader(page: Page): Promise<void> {
  await page.goto(ctl("dashboard --as reader -n daily"));
  await openPage(page, "Overview");
  await page.getByRole("article", { name: "Ingress site" }).waitFor();

  await openAndAwaitRights(page, PODS, "pods");
  await row(page, /^site-/)
    .first()
    .waitFor();
  assert.equal(await page.getByRole("checkbox", { name: /^Select/ }).count(), 0);

  await openAndAwaitRights(page, CRON_JOB, "jobs", "cronjobs");
  await page.getByRole("tab", { name: "YAML" }).waitFor();
  assert.equal(await page.getByRole("button", { name: /Run now|Suspend/ }).count(), 0);

  await openAndAwaitRights(page, "/ui/metrics?namespace=daily", "configmaps");
  await page.getByRole("img", { name: CHART_TITLE }).waitFor();
  assert.equal(await button(page, "Delete").count(), 0);

  await visit(page, "/ui/deploy?namespace=daily");
  await page.getByText("You may not create a Deployment").waitFor();
  assert.ok(await button(page, "Review changes").isDisabled());
}

export const DAILY_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "daily: deploy and publish an image": async (page) => {
    ctl("apply -f -", OBJECTS);
    await visit(page, "/ui/?namespace=daily");
    await fillDeployForm(page);
    await field(page, "Replicas").fill("2");
    await field(page, "Environment variables").fill('GREETING="a=b"');
    await field(page, "Host").fill(HOST);
    await page.getByRole("combobox", { name: "Certificate" }).selectOption("secret");
    await field(page, "Secret").fill("site-tls");
    await screenshot(page, "the deploy form");

    await button(page, "Review changes").click();
    await dialogButton(page, "Apply").click();
    await row(page, /^site 2\/2/).waitFor();
    assert.equal(read("deployment site", ".spec.template.spec.containers[0].env[0].value"), "a=b");
    await eventually(page, "the site", () => requestSite() === "200");
  },

  "daily: the form refuses a name that is in use": async (page) => {
    await openPage(page, "Deployments");
    await fillDeployForm(page);
    await button(page, "Review changes").click();
    await page.getByText('deployments.apps "site" already exists').waitFor();
    assert.ok(await dialogButton(page, "Apply").isDisabled());

    await dialogButton(page, "Back").click();
    page.once("dialog", (question) => void question.accept());
    await openPage(page, "Overview");
  },

  "daily: an Ingress without a valid certificate is a problem": async (page) => {
    const missing = "The TLS Secret site-tls does not exist.";
    await page.getByRole("article", { name: "Ingress site" }).getByText(missing).waitFor();
    await openPage(page, "Map");
    await page.getByRole("group", { name: "Ingress site" }).locator(".tone-error").waitFor();
    await openPage(page, "Ingresses");
    await row(page, /^site SecretNotFound/)
      .getByRole("link")
      .click();
    await problems(page).getByText(missing).waitFor();

    ctl("apply -f -", secretWith({ "tls.key": "no key", "tls.crt": "no certificate" }));
    await seeStatus(page, "InvalidCertificate");
    await screenshot(page, "an invalid certificate");

    ctl("apply -f -", tlsSecret());
    await seeStatus(page, "Healthy");
    assert.equal(await problems(page).count(), 0);
  },

  // A rate needs two scrapes. The first happens during the next steps.
  "daily: the backend starts to fail": async (page) => {
    patch("service site", { spec: { ports: [{ port: 8080, targetPort: 9 }] } });
    await eventually(page, "a failed request", () => requestSite() === "502");
  },

  "daily: pods show their usage, and are evicted and deleted together": async (page) => {
    const pods = ["spare-1", "spare-2"].map((name) => unschedulablePod(name, "spare"));
    ctl("apply -f -", [...pods, unschedulablePod(LONG_NAME, "kept")].join("---\n"));
    await visit(page, `${PODS}&q=app=site`);
    await row(page, /site-.* [\d.]+m? [\d.]+ [KM]iB/)
      .nth(1)
      .waitFor();

    // The budget lets one pod go. On a cordoned node, no successor makes room for the second.
    ctl("cordon host1");
    await page.getByRole("checkbox", { name: "Select all" }).check();
    await screenshot(page, "selected pods");
    await confirm(page, "Evict");
    await page.getByText("1 of 2 pods failed.").waitFor();
    await page
      .getByRole("dialog")
      .getByRole("row", { name: /site-.*disruption budget/ })
      .waitFor();
    await page
      .getByRole("dialog")
      .getByRole("row", { name: /site-.*Done/ })
      .waitFor();
    await screenshot(page, "a refused eviction");
    await dialogButton(page, "Close").last().click();
    ctl("uncordon host1");

    // The remaining pod of the site is still checked, but the filter hides it.
    await page.getByRole("searchbox").fill("group=spare");
    for (const name of ["spare-1", "spare-2"]) await field(page, `Select ${name}`).check();
    await button(page, "Delete").click();
    await page
      .getByRole("dialog", { name: "Delete 2 pods" })
      .getByText("No controller")
      .nth(1)
      .waitFor();
    await dialogButton(page, "Delete").click();
    await page.getByText("Nothing matches the filter").waitFor();
    assert.equal(read("pods -l group", ".items[*].metadata.name"), LONG_NAME);
  },

  "daily: run, suspend and resume a CronJob": async (page) => {
    await visit(page, CRON_JOB);
    await confirm(page, "Suspend");
    await seeStatus(page, "Suspended");
    assert.equal(read("cronjob report", ".spec.suspend"), "true");
    await screenshot(page, "a suspended CronJob");

    await confirm(page, "Resume");
    await button(page, "Suspend").waitFor();
    assert.equal(read("cronjob report", ".spec.suspend"), "false");

    await confirm(page, "Run now");
    await page.waitForURL(/jobs\.batch\/daily\/report-manual-/);
    await seeStatus(page, "Complete");
    assert.equal(
      read("jobs -l task=report", ".items[*].metadata.ownerReferences[0].name"),
      "report",
    );
  },

  "daily: save a chart": async (page) => {
    await visit(
      page,
      "/ui/metrics?namespace=daily&range=5m&q=sum(container_memory_working_set_bytes)",
    );
    await button(page, "Save chart").click();
    await field(page, "Title").fill(CHART_TITLE);
    await page.getByRole("combobox", { name: "Unit" }).selectOption("bytes");
    await dialogButton(page, "Save").click();

    const charts = page.getByRole("region", { name: "Saved charts" });
    await charts.getByRole("button", { name: /[KM]iB$/ }).waitFor();
    assert.equal(read("configmaps -l clusterd.io/chart=v1", ".items[*].data.title"), CHART_TITLE);
  },

  "daily: a failing backend is a problem, and shows in the traffic": async (page) => {
    await eventually(page, "failed requests in the metrics", () => {
      requestSite();
      return hasSamples('rate(clusterd_ingress_requests_total{name="site",code="5xx"}[2m]) > 0');
    });

    await visit(page, `${INGRESS}?range=5m`);
    await problems(page).getByText("WrongTargetPort").first().waitFor();
    await page.getByRole("button", { name: /^5xx [\d.]*[1-9][\d.]*\/s$/ }).waitFor();
    await page.getByRole("button", { name: /^95th percentile [\d.]+ m?s$/ }).waitFor();
    await screenshot(page, "the traffic of an Ingress");

    patch("service site", { spec: { selector: { app: "typo" } } });
    await seeStatus(page, "SelectorMatchesNothing");
  },

  "daily: a reader sees problems and charts, and is offered no action": async (page) => {
    const faults: string[] = [];
    const browser = page.context().browser();
    assert.ok(browser);
    const reader = await newPage(browser, new URL(page.url()).origin, faults);
    await browseAsReader(reader);
    assert.deepEqual(faults, []);
    await reader.close();
  },

  "daily: status is visible on a phone": async (page) => {
    await seeOnPhone(page, "/ui/overview?namespace=daily", "SelectorMatchesNothing");
    await seeOnPhone(page, `${INGRESSES}?namespace=daily`, "BackendUnavailable");
    await seeOnPhone(page, `${PODS}&q=${LONG_NAME}`, "Pending");
    await seeOnPhone(page, `/ui/resources/pods/daily/${LONG_NAME}`, "Pending");
  },

  "daily: delete the chart": async (page) => {
    await visit(page, "/ui/metrics?namespace=daily");
    await confirm(page, "Delete");
    await page.getByRole("region", { name: "Saved charts" }).waitFor({ state: "detached" });
    assert.equal(ctl("get configmaps -n daily -l clusterd.io/chart -o name"), "");

    ctl("delete namespace daily --wait=false");
    await visit(page, "/ui/");
  },
};
