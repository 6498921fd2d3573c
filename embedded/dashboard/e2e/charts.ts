// Reads charts and logs. The first step creates the namespace of the others, and the last one deletes it.
import assert from "node:assert/strict";
import type { Locator, Page, Route } from "playwright-core";
import { ctl, newPage, onClient, screenshot } from "./browser";
import { eventually, hasSamples } from "./daily";
import { button, dialogButton, field, visit } from "./page";

const WEB = "/ui/resources/deployments.apps/charts/web";
const INGRESS = "/ui/resources/ingresses.networking.k8s.io/charts/fresh";
const DAY_SECONDS = 86_400;

const deployment = (name: string) => `apiVersion: apps/v1
kind: Deployment
metadata: {name: ${name}, namespace: charts}
spec:
  selector: {matchLabels: {app: ${name}}}
  template:
    metadata: {labels: {app: ${name}}}
    spec:
      containers:
      - name: app
        image: browser-test/shell:v1
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
`;

const service = (name: string, app: string) => `apiVersion: v1
kind: Service
metadata: {name: ${name}, namespace: charts}
spec: {selector: {app: ${app}}, ports: [{port: 8080}]}
`;

const ingress = (name: string) => `apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: ${name}, namespace: charts}
spec:
  rules:
  - host: ${name}.charts.example
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 8080}}}}
      - {path: /broken, pathType: Prefix, backend: {service: {name: empty, port: {number: 8080}}}}
`;

const OBJECTS = [
  "apiVersion: v1\nkind: Namespace\nmetadata: {name: charts}\n",
  deployment("web"),
  deployment("web-admin"),
  service("web", "web"),
  service("empty", "nothing"),
  ingress("fresh"),
  ingress("probe"),
].join("---\n");

/** Returns the statuses of requests through the ingress. curl expands a range such as `[1-9]` in `path`. */
function requestSite(name: string, path: string): string {
  const host = `${name}.charts.example`;
  const target = ["--resolve", `${host}:80:10.97.0.1`, `http://${host}${path}`];
  const output = ["--output", "/dev/null", "--write-out", "%{http_code}"];
  return onClient("curl", "--silent", "--noproxy", "*", ...output, ...target);
}

/** Runs a script in a Deployment's pod, whose output goes to the container's log. */
function log(name: string, script: string): void {
  ctl(`exec -i deployment/${name} -n charts -- sh`, `exec >/proc/1/fd/1\n${script}\n`);
}

function logTicks(first: number, last: number): void {
  log("web", `n=${first}; while [ $n -le ${last} ]; do echo "tick $n"; n=$((n + 1)); done`);
}

function endContainer(): void {
  // The script waits until it is killed with its container.
  assert.throws(() => log("web", "kill 1; while :; do :; done"), /exit code 137/);
}

function awaitStored(page: Page, phrase: string): Promise<void> {
  const query = encodeURIComponent(`namespace:charts "${phrase}"`);
  return eventually(page, `the line ${phrase}`, () =>
    ctl(`get --raw /clusterd/v1/logs/search?query=${query}`).includes('"message"'),
  );
}

/** Waits for the tick `last`, and checks that the ticks from `first` on are shown, and no others. */
async function seeTicks(list: Locator, first: number, last: number): Promise<void> {
  await list.getByText(`tick ${last}`, { exact: true }).waitFor();
  const texts = await list.locator(".log-text").allTextContents();
  const ticks = texts.flatMap((text) => /^tick (\d+)$/.exec(text)?.[1] ?? []).map(Number);

  const expected = Array.from({ length: last - first + 1 }, (_, index) => first + index);
  assert.deepEqual(
    ticks.sort((a, b) => a - b),
    expected,
  );
}

const results = (page: Page) => page.getByRole("list", { name: "Results" });
const legend = (within: Page | Locator, name: RegExp) =>
  within.locator(".legend").getByRole("button", { name });
const card = (page: Page, title: string) =>
  page.locator(".card").filter({ has: page.getByRole("img", { name: title, exact: true }) });

/** Moves the pointer along a chart of 30 days, and returns the values of two to four days ago. */
async function drawnValues(page: Page): Promise<string> {
  const box = await page.locator(".chart .u-over").boundingBox();
  if (!box) return "";

  const seen = new Set<string>();
  for (let x = box.width * 0.88; x < box.width * 0.93; x += 2) {
    await page.mouse.move(box.x + x, box.y + box.height / 2);
    seen.add(await page.locator(".legend b").first().innerText());
  }
  await page.mouse.move(0, 0);
  return [...seen].sort().join();
}

/** Answers as the server does if a search for peaks over more than ten days has too many samples. */
function refuseLongQueries(route: Route): Promise<void> {
  const form = new URLSearchParams(route.request().postData() ?? "");
  const seconds = Number(form.get("end")) - Number(form.get("start"));
  const isRefused = form.get("query")?.includes("_over_time") && seconds > 10 * DAY_SECONDS;
  return isRefused
    ? route.fulfill({ status: 422, json: { error: "too many samples" } })
    : route.continue();
}

/** Makes the Logs tab reconnect every few seconds, and returns a function that lets that fail or work. */
async function controlLogConnection(page: Page): Promise<(isUp: boolean) => Promise<void>> {
  let isConnected = true;
  await page.route(/\/log\?/, (route) => {
    const url = route.request().url().replace("follow=true", "follow=false");
    return isConnected ? route.continue({ url }) : route.abort();
  });

  return async (isUp) => {
    isConnected = isUp;
    if (!isUp) await page.getByRole("main").getByText("cannot be reached").first().waitFor();
  };
}

export const CHART_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "charts: the first requests of a route count, at every range": async (page) => {
    ctl("apply -f -", OBJECTS);
    for (const name of ["web", "web-admin"]) ctl(`rollout status deployment/${name} -n charts`);
    await eventually(page, "the ingress", () => requestSite("probe", "/etc/hostname") === "200");

    assert.equal(requestSite("fresh", "/etc/hostname?[1-30]"), "200".repeat(30));
    assert.equal(requestSite("fresh", "/broken?[1-10]"), "503".repeat(10));
    const counted = (series: string, count: number) =>
      hasSamples(`sum(max_over_time(${series}[5m]) - min_over_time(${series}[5m])) == ${count}`);
    await eventually(page, "all requests in the metrics", () =>
      counted('clusterd_ingress_requests_total{name="fresh"}', 40),
    );
    assert.ok(counted('nginx_ingress_controller_requests{ingress="fresh",status="503"}', 10));

    for (const range of ["5m", "24h", "30d"]) {
      await visit(page, `/ui/metrics?namespace=charts&range=${range}`);
      await legend(
        card(page, "Share of server errors by site"),
        /^fresh\S+ [1-9][\d.]*%$/,
      ).waitFor();
      await visit(page, `${INGRESS}?range=${range}`);
      await legend(page, /^5xx [\d.]*[1-9][\d.]*\/s$/).waitFor();
    }
  },

  "charts: Query keeps the range, the lines and the scope": async (page) => {
    await visit(page, `${INGRESS}?namespace=charts&range=15m`);
    await card(page, "Requests by status").getByRole("link", { name: "Query" }).click();
    await page.waitForURL(/metrics\?.*range=15m.*namespace=charts/);
    for (const code of ["2xx", "5xx"])
      await legend(page, new RegExp(`code="${code}".*/s$`)).waitFor();

    await visit(page, "/ui/resources/nodes/host1?tab=usage&namespace=charts&range=7d");
    await card(page, "Memory").getByRole("link", { name: "Query" }).click();
    await page.waitForURL(/metrics\?.*range=7d/);
    for (const line of ["Host", "Pods"])
      await legend(page, new RegExp(`line="${line}".*iB$`)).waitFor();
  },

  "charts: a long range shows a short peak or dip, and not as the current value": async (page) => {
    const time = Math.round(Date.now() / 1000) - 3 * DAY_SECONDS;
    const briefly = (value: number, start: number) =>
      `vector(${value}) and vector(time()) >= ${start} < ${start + 30}`;
    const query = `${briefly(9, time)} or ${briefly(1, time + DAY_SECONDS / 2)} or vector(5)`;

    await page.route("**/query_range", refuseLongQueries);
    await visit(page, `/ui/metrics?range=30d&q=${encodeURIComponent(query)}`);
    await legend(page, /^\{\} 5$/).waitFor();
    await eventually(
      page,
      "the peak and the dip",
      async () => (await drawnValues(page)) === "1,5,9",
    );
    await screenshot(page, "a short peak and dip");
    await page.unroute("**/query_range");

    // This one has ended a few minutes ago.
    const ended = `vector(7) and vector(time()) < ${Date.now() / 1000 - 180} or vector(0)`;
    await visit(page, `/ui/metrics?range=24h&q=${encodeURIComponent(ended)}`);
    await legend(page, /^\{\} 0$/).waitFor();

    await visit(page, "/ui/metrics?range=7d&q=3783000000");
    await legend(page, / 3\.783G$/).waitFor();
  },

  "charts: Save chart stores the typed query, if it is valid": async (page) => {
    const saveTyped = async (query: string) => {
      await page.getByRole("combobox", { name: "PromQL expression" }).fill(query);
      await button(page, "Save chart").click();
      await page.getByRole("dialog").getByText(query, { exact: true }).waitFor();
      await field(page, "Title").fill("Typed");
      await dialogButton(page, "Save").click();
    };

    await visit(page, "/ui/metrics?namespace=charts&q=up");
    await saveTyped("sum(up");
    await page.getByRole("dialog").getByRole("alert").waitFor();
    await dialogButton(page, "Cancel").click();

    await saveTyped("count(kube_pod_info)");
    await page.getByRole("img", { name: "Typed" }).waitFor();
    const stored =
      "get configmaps -n charts -l clusterd.io/chart -o jsonpath={.items[*].data.query}";
    assert.equal(ctl(stored), "count(kube_pod_info)");
  },

  "charts: a wrong browser clock leaves no chart empty": async (page) => {
    const browser = page.context().browser();
    assert.ok(browser);
    const faults: string[] = [];
    const ahead = await newPage(browser, new URL(page.url()).origin, faults);
    await ahead.clock.setSystemTime(Date.now() + 3 * 3600_000);

    await ahead.goto(ctl("dashboard"));
    await visit(ahead, "/ui/resources/nodes/host1?tab=usage&range=5m");
    await legend(ahead, /^Host [\d.]+ [MG]iB$/).waitFor();
    assert.deepEqual(faults, []);
    await ahead.context().close();
  },

  "charts: Follow catches up after a pause, or says that it skipped lines": async (page) => {
    const pauseFor = async (first: number, last: number) => {
      await button(page, "Pause").click();
      logTicks(first, last);
      await awaitStored(page, `tick ${last}`);
      await button(page, "Follow").click();
    };

    await visit(page, "/ui/logs?namespace=charts&q=tick&follow=true");
    logTicks(1, 5);
    await seeTicks(results(page), 1, 5);
    await pauseFor(6, 400);
    await seeTicks(results(page), 1, 400);
    assert.equal(await page.getByText("were skipped").count(), 0);

    await pauseFor(401, 1600);
    await seeTicks(results(page), 601, 1600);
    await screenshot(page, "skipped lines in Follow");
    await button(page, "Show the skipped lines").click();

    // The search ends at a whole millisecond, in which more than a page of later ticks may be.
    await eventually(page, "the last skipped line", async () => {
      await page.getByRole("button", { name: /^Load older lines/ }).waitFor();
      if (await results(page).getByText("tick 600", { exact: true }).count()) return true;
      await page.getByRole("button", { name: /^Load older lines/ }).click();
      return false;
    });
  },

  "charts: the Logs tab catches up after a lost connection, or says that it skipped lines": async (
    page,
  ) => {
    const setConnected = await controlLogConnection(page);
    const lines = page.getByRole("log");
    await visit(page, `${WEB}?tab=logs`);
    await seeTicks(lines, 601, 1600);
    await lines.getByText(/^Earlier lines of web-.* were skipped/).waitFor();

    await setConnected(false);
    logTicks(1601, 1700);
    endContainer();
    const restarts = "jsonpath={.items[0].status.containerStatuses[0].restartCount}";
    await eventually(
      page,
      "a restart",
      () => ctl(`get pods -n charts -l app=web -o ${restarts}`) === "1",
    );
    ctl("wait pods -n charts -l app=web --for=condition=Ready --timeout=120s");
    logTicks(1701, 1710);
    await setConnected(true);
    await seeTicks(lines, 601, 1710);
    assert.equal(await lines.getByRole("status").count(), 1);

    await setConnected(false);
    logTicks(1711, 5000);
    await awaitStored(page, "tick 5000");
    await setConnected(true);
    await seeTicks(lines, 2001, 5000);
    await lines.getByText(/^Older lines were skipped/).waitFor();
    await page.unroute(/\/log\?/);
  },

  "charts: Search history finds replaced pods, and only the workload's own": async (page) => {
    log("web-admin", "echo 'kaboom in the admin'");
    log("web", `echo '{"msg":"kaboom","http status":502,"id":1234567890123456789}'`);
    for (const phrase of ["kaboom in the admin", "http status"]) await awaitStored(page, phrase);
    ctl("scale deployment/web -n charts --replicas=0");
    ctl("delete pods -n charts -l app=web");

    await visit(page, `${WEB}?tab=logs`);
    await page.getByRole("link", { name: "Search history" }).click();
    const search = page.getByRole("searchbox", { name: "Search logs" });
    await search.fill(`${await search.inputValue()} kaboom`);
    await search.press("Enter");
    await results(page).getByText("tick 5000").waitFor({ state: "detached" });
    await results(page).getByText("http status").waitFor();
    assert.equal(await results(page).getByRole("listitem").count(), 1);
  },

  "charts: an application's charts keep its former pods": async (page) => {
    const search = page.url();
    await visit(page, "/ui/applications/charts/labels/web");
    await page
      .getByRole("button", { name: /^web-\w+-\w{5}\b/ })
      .first()
      .waitFor();
    assert.equal(await page.getByRole("button", { name: /^web-admin/ }).count(), 0);
    await visit(page, search);
  },

  "charts: a click on any JSON field finds its line": async (page) => {
    for (const name of ["json.http status: 502", "json.id: 1234567890123456789"]) {
      await results(page).getByTitle("Details").click();
      await button(page, name).click();
      await button(page, name).waitFor({ state: "detached" });
      await results(page).getByText("kaboom").waitFor();
    }

    ctl("delete namespace charts --wait=false");
    await visit(page, "/ui/");
  },
};
