// Signs in and out, changes the appearance, and reads confirmations.
import assert from "node:assert/strict";
import type { Page, Route } from "playwright-core";
import { ctl, newPage, screenshot } from "./browser";
import { button, dialogButton, field, row, seeOnPhone, visit } from "./page";

const IMAGE = "browser-test/shell:v1";
const WEB = "/ui/resources/deployments.apps/desk/web";
const DB = "/ui/resources/statefulsets.apps/desk/db";
const SETTINGS = "/ui/resources/configmaps/desk/desk-settings";
const SESSION = "**/ui/auth/session";

/** The pod backup-job has the labels of web's pods, and comes first in a list. */
const OBJECTS = `apiVersion: v1
kind: Namespace
metadata: {name: desk}
---
apiVersion: v1
kind: Pod
metadata: {name: backup-job, namespace: desk, labels: {app: web}}
spec:
  containers: [{name: job, image: "${IMAGE}"}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: desk}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: web, image: "${IMAGE}"}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: desk}
spec:
  selector: {matchLabels: {app: db}}
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Delete}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers: [{name: db, image: "${IMAGE}", volumeMounts: [{name: data, mountPath: /data}]}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: desk-settings, namespace: desk}
---
apiVersion: v1
kind: Secret
metadata: {name: desk-password, namespace: desk}
`;

const inDialog = (page: Page, text: string | RegExp) =>
  page.getByRole("dialog").getByText(text).first().waitFor();
const inTerminal = (page: Page, text: string) =>
  page.locator(".xterm-rows").getByText(text).first().waitFor();
const tokenOf = (page: Page) => page.evaluate(() => localStorage.getItem("clusterd.token") ?? "");

/** Runs `steps` in a browser profile of its own, so that the other steps keep their session. */
async function inNewProfile(page: Page, steps: (other: Page) => Promise<void>): Promise<void> {
  const browser = page.context().browser();
  assert.ok(browser);
  const faults: string[] = [];
  const other = await newPage(browser, new URL(page.url()).origin, faults);

  await steps(other);
  assert.deepEqual(faults, []);
  await other.context().close();
}

async function signIn(page: Page): Promise<void> {
  await page.goto(ctl("dashboard"));
  await page.getByRole("navigation").waitFor();
}

async function statusWith(page: Page, token: string): Promise<number> {
  const headers = { authorization: `Bearer ${token}` };
  return (await page.request.get("/api", { headers })).status();
}

/** Changes the theme and the language in three ways, and returns to English. */
async function changeAppearance(page: Page, otherTab: Page): Promise<void> {
  const isInTheme = (name: string) => page.locator(`html[data-theme=${name}]`).waitFor();
  await page.emulateMedia({ colorScheme: "dark" });
  await isInTheme("dark");

  await otherTab.evaluate(() => localStorage.setItem("clusterd.theme", "light"));
  await isInTheme("light");
  await otherTab.evaluate(() => localStorage.setItem("clusterd.language", "zh-CN"));
  await page.locator("html[lang=zh-CN]").waitFor();

  await otherTab.evaluate(() => {
    for (const name of ["theme", "language"]) localStorage.removeItem(`clusterd.${name}`);
  });
  await page.emulateMedia({ colorScheme: "light" });
  await page.locator("html[lang=en][data-theme=light]").waitFor();
}

/** Waits until some status is green, or until none is. */
function seeGreen(page: Page, isExpected: boolean): Promise<unknown> {
  return page.waitForFunction((expected) => {
    const green = getComputedStyle(document.body).getPropertyValue("--ok");
    const isGreen = (one: Element) => getComputedStyle(one).getPropertyValue("--tone") === green;
    return [...document.querySelectorAll("main *")].some(isGreen) === expected;
  }, isExpected);
}

export const SESSION_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "sessions: a workload has only the pods that it owns": async (page) => {
    ctl("apply -f -", OBJECTS);
    ctl("rollout status deployment/web -n desk --timeout=120s");
    ctl("wait --for=condition=Ready pod/backup-job -n desk --timeout=120s");

    await visit(page, WEB);
    await row(page, /web-.* Running/)
      .nth(1)
      .waitFor();
    assert.equal(await row(page, /backup-job/).count(), 0);

    await page.getByRole("tab", { name: "Terminal" }).click();
    await inTerminal(page, "#");
    await page.keyboard.type("echo on $(hostname)\n");
    await inTerminal(page, "on web-");
    assert.doesNotMatch(await field(page, "Pod").innerText(), /backup-job/);
  },

  "sessions: a terminal that was used is closed only after a question": async (page) => {
    const summary = page.getByRole("tab", { name: "Summary" });
    page.once("dialog", (question) => void question.dismiss());
    await summary.click();
    await inTerminal(page, "on web-");

    page.once("dialog", (question) => void question.accept());
    await summary.click();
    await page.locator(".xterm").waitFor({ state: "detached" });
  },

  "sessions: a terminal does not move to another pod": async (page) => {
    ctl("rollout status statefulset/db -n desk --timeout=120s");
    let connections = 0;
    const count = () => (connections += 1);
    page.on("websocket", count);

    for (const url of [WEB, DB, "/ui/resources/pods/desk/db-0"]) {
      await visit(page, SETTINGS);
      await visit(page, `${url}?tab=terminal`);
      await inTerminal(page, "#");
      const name = await field(page, "Pod").inputValue();
      const before = connections;

      ctl(`delete pod ${name} -n desk --wait=false`);
      await page.getByText(`The pod ${name} of this terminal no longer exists`).waitFor();
      const connect = page.getByRole("button", { name: /^Connect to / });
      await connect.waitFor();
      assert.equal(connections, before);

      await connect.click();
      await page.getByText("Connected", { exact: true }).waitFor();
    }
    page.off("websocket", count);
  },

  "sessions: work survives a change of theme or language": (main) =>
    inNewProfile(main, async (page) => {
      await signIn(page);
      const otherTab = await page.context().newPage();
      await otherTab.goto("/ui/licenses.txt");
      await page.bringToFront();

      await visit(page, "/ui/resources/pods/desk/backup-job?tab=terminal");
      await inTerminal(page, "#");
      await page.keyboard.type("answer=42\n");
      await changeAppearance(page, otherTab);
      await button(page, "中文").click();
      await page.getByText("已连接").waitFor();
      await button(page, "English").click();
      await page.locator(".xterm").click();
      await page.keyboard.type("echo still $answer\n");
      await inTerminal(page, "still 42");

      page.once("dialog", (question) => void question.accept());
      await visit(page, WEB);
      await button(page, "Scale").click();
      await field(page, "Replicas").fill("7");
      await changeAppearance(page, otherTab);
      assert.equal(await field(page, "Replicas").inputValue(), "7");

      await visit(page, "/ui/create");
      await page.getByRole("textbox", { name: "YAML" }).click();
      await page.keyboard.insertText("# my draft");
      await changeAppearance(page, otherTab);
      await button(page, "Use the dark theme").click();
      assert.match(await page.getByRole("textbox", { name: "YAML" }).innerText(), /# my draft/);
    }),

  "sessions: a grantee starts in the granted namespace": (main) =>
    inNewProfile(main, async (page) => {
      const token = /token: "?([^\s"]+)/.exec(ctl("access grant ann --role view -n desk"))?.[1];
      assert.ok(token);
      await page.goto("/ui/");
      await field(page, "Token").fill(token);
      await button(page, "Sign in").click();
      await page.getByRole("article", { name: "db", exact: true }).waitFor();
      assert.equal(await field(page, "Namespace").inputValue(), "desk");

      await page.goto("/ui/resources/pods");
      await row(page, /backup-job/).waitFor();
      ctl("access revoke ann -n desk");
    }),

  "sessions: signing out leaves no session valid, or says so": (main) =>
    inNewProfile(main, async (page) => {
      await signIn(page);
      const first = await tokenOf(page);
      const ended = page.waitForResponse(SESSION);
      await signIn(page);
      await ended;
      assert.equal(await statusWith(page, first), 401);

      const second = await tokenOf(page);
      await page.route(SESSION, (route) => route.abort());
      await button(page, "Sign out").click();
      await field(page, "Token").waitFor();
      await page.getByText("Your previous session is still valid").waitFor();
      assert.equal(await statusWith(page, second), 200);
      await screenshot(page, "a failed sign-out");

      await page.unroute(SESSION);
      await button(page, "End the session").click();
      await page.getByText("still valid").waitFor({ state: "detached" });
      assert.equal(await statusWith(page, second), 401);
    }),

  "sessions: the header names the namespace of the object": async (page) => {
    await visit(page, `${WEB}?namespace=default`);
    await page.waitForURL("**/web?namespace=desk");

    await field(page, "Namespace").selectOption("default");
    await page.waitForURL("**/deployments.apps?namespace=default");
  },

  "sessions: confirmations name the data that is lost": async (page) => {
    await visit(page, DB);
    await button(page, "Scale").click();
    await inDialog(page, "In the namespace desk");
    await field(page, "Replicas").fill("0");
    await inDialog(page, "Data of the PVC data-db-0");
    await screenshot(page, "confirm scaling down");
    await field(page, "Replicas").fill("2");
    await page.getByText("Data of the PVC").waitFor({ state: "detached" });
    await dialogButton(page, "Cancel").click();

    await button(page, "Delete").click();
    await inDialog(page, "In the namespace desk");
    await inDialog(page, "Data of the PVC data-db-0");

    const volume = ctl("get pvc data-db-0 -n desk -o jsonpath={.spec.volumeName}");
    await visit(page, `/ui/resources/persistentvolumes/${volume}`);
    await button(page, "Delete").click();
    await inDialog(page, "holds the data of the PVC desk/data-db-0");
    await inDialog(page, "No backup of it is known");
    await screenshot(page, "confirm deleting a volume");

    await visit(page, "/ui/resources/nodes/host1");
    await button(page, "Delete").click();
    await inDialog(page, "the only master");
    assert.ok(await dialogButton(page, "Delete").isDisabled());
    await screenshot(page, "confirm deleting a master");
    await dialogButton(page, "Cancel").click();
  },

  "sessions: Ctrl+K finds objects of the common kinds": async (page) => {
    await page.keyboard.press("Control+k");
    for (const [name, kind] of Object.entries({
      "desk-settings": "ConfigMap",
      "desk-password": "Secret",
      "data-db-0": "PersistentVolumeClaim",
      desk: "Namespace",
    })) {
      await page.getByRole("dialog").getByRole("combobox").fill(name);
      await page.getByRole("option", { name: `${name} ${kind}` }).waitFor();
    }
    await page.keyboard.press("Escape");
  },

  "sessions: an action cannot be cancelled under way, and spares a successor": async (page) => {
    const api = "**/namespaces/desk/configmaps/desk-settings";
    const held = new Promise<Route>((resolve) => void page.route(api, resolve, { times: 1 }));
    await visit(page, SETTINGS);
    await button(page, "Delete").click();
    await dialogButton(page, "Delete").click();
    const deletion = await held;

    await page.locator("dialog button:disabled", { hasText: "Cancel" }).waitFor();
    await page.keyboard.press("Escape");
    await page.keyboard.press("Escape");
    await page.locator("dialog[open]").waitFor();

    ctl("delete configmap desk-settings -n desk");
    ctl("create configmap desk-settings -n desk");
    const answer = page.waitForResponse(api);
    await deletion.continue();
    assert.equal((await answer).status(), 409);
    ctl("get configmap desk-settings -n desk");
  },

  "sessions: Scale spares a successor": async (page) => {
    const api = "**/namespaces/desk/deployments/idle/scale?*";
    const create = () => ctl(`create deployment idle -n desk --image ${IMAGE} --replicas 0`);
    create();
    const held = new Promise<Route>((resolve) => void page.route(api, resolve, { times: 1 }));
    await visit(page, "/ui/resources/deployments.apps/desk/idle");
    await button(page, "Scale").click();
    await field(page, "Replicas").fill("1");
    await dialogButton(page, "Scale").click();
    const scaling = await held;

    ctl("delete deployment idle -n desk");
    create();
    const answer = page.waitForResponse(api);
    await scaling.continue();
    await answer;
    assert.equal(ctl("get deployment idle -n desk -o jsonpath={.spec.replicas}"), "0");
  },

  "sessions: a page without the server shows no green": (main) =>
    inNewProfile(main, async (page) => {
      ctl("stack deploy -c - memo -n desk --detach", `services: {memo: {image: "${IMAGE}"}}`);
      await signIn(page);
      const notice = page.getByText("The cluster does not answer");
      const failures = {
        "/ui/stacks?namespace=desk": (route: Route) => route.abort(),
        // The server hangs.
        "/ui/resources/pods?namespace=desk": () => undefined,
      };

      for (const [url, fail] of Object.entries(failures)) {
        await visit(page, url);
        await row(page, /memo/).first().waitFor();
        await seeGreen(page, true);

        await page.route("**", fail);
        await notice.waitFor();
        await seeGreen(page, false);
        await screenshot(page, `without the server ${url}`);

        await page.unroute("**");
        await notice.waitFor({ state: "detached" });
      }
      await seeGreen(page, true);
    }),

  "sessions: ages are right although the browser's clock is wrong": (main) =>
    inNewProfile(main, async (page) => {
      await page.clock.setSystemTime(Date.now() + 3 * 3600_000);
      await signIn(page);
      await visit(page, WEB);
      const age = page.locator(".facts time").first();
      assert.match(await age.innerText(), /^\d+[sm]/);
    }),

  "sessions: the pickers are readable on a phone": async (page) => {
    await seeOnPhone(page, "/ui/resources/pods?namespace=desk", "backup-job");
    const desktop = page.viewportSize();
    await page.setViewportSize({ width: 375, height: 740 });
    for (const picker of await page.locator(".topbar select").all()) {
      assert.ok(((await picker.boundingBox())?.width ?? 0) > 150);
    }
    if (desktop) await page.setViewportSize(desktop);

    await visit(page, "/ui/");
    ctl("delete namespace desk --timeout=120s");
  },
};
