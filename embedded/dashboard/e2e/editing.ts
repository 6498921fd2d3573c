// Edits and creates objects, also while somebody else changes them.
// The first step creates the namespace studio, and the last one deletes it.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import type { Page } from "playwright-core";
import { ctl, newPage, screenshot } from "./browser";
import { button, dialogButton, field, openPage, visit } from "./page";

const IMAGE = "browser-test/shell:v1";
const CREATE = "/ui/create?namespace=studio";
const DEPLOY = "/ui/deploy?namespace=studio";
const DEPLOYMENT_CREATION = /\/studio\/deployments\?fieldManager/;
const SEEDS = 12;

const SETUP = `apiVersion: v1
kind: Namespace
metadata: {name: studio}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: bots.editing.example}
spec:
  group: editing.example
  scope: Namespaced
  names: {plural: bots, kind: Bot}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: editing.example/v1
kind: Bot
metadata: {name: numbers}
spec: {id: 1234567890123456789, spellings: [1_000, 0b11, -012, yes, "yes"]}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: runner}
---
apiVersion: v1
kind: Pod
metadata: {name: older, labels: {app: api}}
spec:
  serviceAccountName: runner
  terminationGracePeriodSeconds: 0
  containers: [{name: shell, image: "${IMAGE}"}]
`;

const role = (name: string) => `apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: ${name}}
rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ${name}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ${name}}
subjects: [{kind: ServiceAccount, name: runner, namespace: studio}]
`;

const blog = (mode: string) => `apiVersion: v1
kind: Namespace
metadata: {name: studio}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: blog, namespace: studio}
spec:
  replicas: 0
  selector: {matchLabels: {app: blog}}
  template:
    metadata: {labels: {app: blog}}
    spec:
      containers: [{name: blog, image: "blog:1", env: [{name: MODE, value: ${mode}}]}]
`;

const editor = (page: Page) => page.getByRole("textbox", { name: "YAML" });
const inDialog = (page: Page, text: string | RegExp) =>
  page.getByRole("dialog").getByText(text).first().waitFor();
const read = (object: string, path: string) => ctl(`get ${object} -n studio -o jsonpath={${path}}`);
const container = (path: string) =>
  read("deployment blog", `.spec.template.spec.containers[0]${path}`);

/** Sends JSON as text, so that no number passes through a double. */
async function callApi(page: Page, method: string, path: string, data?: string): Promise<string> {
  const token = await page.evaluate(() => localStorage.getItem("clusterd.token") ?? "");
  const type = method === "PATCH" ? "application/json-patch+json" : "application/json";
  const headers = { authorization: `Bearer ${token}`, "content-type": type };

  const response = await page.request.fetch(path, { method, headers, data });
  assert.ok(response.ok(), await response.text());
  return response.text();
}

async function reviewInCreate(page: Page, text: string): Promise<void> {
  await visit(page, CREATE);
  await page.getByRole("heading", { name: "Create" }).waitFor();
  await editor(page).click();
  await page.keyboard.insertText(text);
  await button(page, "Review changes").click();
}

/** Replaces the end of a line in the editor. */
async function retype(page: Page, old: string, typed: string): Promise<void> {
  await page.locator(".cm-line", { hasText: new RegExp(`${old}$`) }).click();
  await page.keyboard.press("End");
  for (let count = 0; count < old.length; count += 1) await page.keyboard.press("Backspace");
  await page.keyboard.insertText(typed);
}

async function applyReviewed(page: Page): Promise<void> {
  await dialogButton(page, "Apply").click();
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

async function signInAs(page: Page, user: string): Promise<void> {
  const previous = await page.evaluate(() => localStorage.getItem("clusterd.token"));
  const { hash } = new URL(ctl(`dashboard --as ${user}`));

  await page.evaluate((fragment) => (location.hash = fragment), hash);
  await page.waitForFunction((old) => localStorage.getItem("clusterd.token") !== old, previous);
  await page.getByRole("navigation").waitFor();
}

const PIECES = [
  ...["\n", " \n", " ", "\t", "\r\n", "\x1b[1;32m", "\u0085", "\u2028", "\ufeff", "密码🔑", "\\"],
  ...['"', "'", " #", ": ", "- ", "---", "!", "&", "|", "<<", "yes", "null", "012", "1_000", "e3"],
  "Welcome to the shop server, for authorized use only",
];

/** Returns the same strings and numbers for the same seed. */
function generator(seed: number) {
  let state = BigInt(seed);
  const next = () => {
    state = BigInt.asIntN(64, state * 6364136223846793005n + 1442695040888963407n);
    return state;
  };
  const below = (limit: number) => Number(BigInt.asUintN(32, next() >> 32n)) % limit;
  const text = () =>
    Array.from({ length: 1 + below(5) }, () => PIECES[below(PIECES.length)]).join("");
  return { integer: next, text, fraction: () => below(1e9) / 7e9 };
}

/** Returns an object with the values first-field and second-field, and the path of the second. */
function generateObject(seed: number) {
  const { integer, text, fraction } = generator(seed);
  const json = () => JSON.stringify(text());
  const head = (apiVersion: string, kind: string) =>
    `"apiVersion":"${apiVersion}","kind":"${kind}","metadata":{"name":"seed-${seed}"}`;
  const data = (encode: (value: string) => string) =>
    [text(), "first-field", "second-field", text()]
      .map((value, index) => `"k${index}":${JSON.stringify(encode(value))}`)
      .join();
  const base64 = (value: string) => Buffer.from(value).toString("base64");

  const samples = [
    {
      id: "configmaps",
      body: `{${head("v1", "ConfigMap")},"data":{${data(String)}}}`,
      second: "/data/k2",
    },
    {
      id: "secrets",
      body: `{${head("v1", "Secret")},"data":{${data(base64)},"binary":"/wD+"}}`,
      second: "/data/k2",
      encode: base64,
    },
    {
      id: "bots.editing.example",
      body: `{${head("editing.example/v1", "Bot")},"channels":[{"id":${integer()},
        "label":"first-field","other":[${json()},null,${fraction()},{${json()}:${integer()}}],
        "topic":"second-field"}]}`,
      second: "/channels/0/topic",
    },
  ];
  const sample = samples[seed % samples.length];
  assert.ok(sample);
  return { encode: String, ...sample, typed: text() };
}

/** Saves one field while a colleague changes nothing, another field, or the same one. */
async function saveGeneratedObject(page: Page, seed: number): Promise<void> {
  const { id, body, second, encode, typed } = generateObject(seed);
  const root = id.includes(".") ? "/apis/editing.example/v1" : "/api/v1";
  const collection = `${root}/namespaces/studio/${id.split(".")[0]}`;
  const path = `${collection}/seed-${seed}`;
  await callApi(page, "POST", collection, body);

  await visit(page, `/ui/resources/${id}/studio/seed-${seed}?tab=yaml`);
  await page.locator(".cm-line", { hasText: new RegExp(`name: seed-${seed}$`) }).waitFor();
  const escape = (letter: string) => `\\U${letter.codePointAt(0)?.toString(16).padStart(8, "0")}`;
  await retype(page, "first-field", `"${Array.from(typed, escape).join("")}"`);

  const first = second.replace("k2", "k1").replace("topic", "label");
  const theirField = [undefined, second, first, second][seed % 4];
  if (theirField) {
    const patch = [{ op: "replace", path: theirField, value: encode("their-value") }];
    await callApi(page, "PATCH", path, JSON.stringify(patch));
  }
  const before = await callApi(page, "GET", path);

  await button(page, "Review changes").click();
  if (theirField === first) {
    await page.getByRole("group", { name: "Their value" }).getByText("their-value").waitFor();
    await page.getByRole("checkbox", { name: "Replace their values" }).check();
  }
  await applyReviewed(page);

  const withoutMetadata = (object: string) => object.replace(/"metadata":.*"uid":"[^"]*"}/, "");
  const replaced = JSON.stringify(encode(theirField === first ? "their-value" : "first-field"));
  const expected = withoutMetadata(before).replace(replaced, () => JSON.stringify(encode(typed)));
  assert.equal(withoutMetadata(await callApi(page, "GET", path)), expected, `seed ${seed}`);
}

async function keepDrafts(page: Page): Promise<void> {
  await page.goto(ctl("dashboard --as author -n studio"));
  await page.getByRole("navigation").waitFor();
  await visit(page, CREATE);
  await editor(page).click();
  await page.keyboard.insertText("my-draft");

  await signInAs(page, "colleague");
  await page.getByText("colleague").first().waitFor({ state: "attached" });
  assert.doesNotMatch(await editor(page).innerText(), /my-draft/);
  await signInAs(page, "author");
  await editor(page).getByText("my-draft").waitFor();

  page.once("dialog", (question) => void question.dismiss());
  await openPage(page, "Overview");
  await editor(page).getByText("my-draft").waitFor();
  page.once("dialog", (question) => void question.accept());
  await visit(page, DEPLOY);

  // The session ends, which the page notices at its next request.
  await field(page, "Name").fill("my-form");
  await field(page, "Image").fill(IMAGE);
  await page.route("**/api{,s/**}", (route) => route.fulfill({ status: 401 }));
  await page.evaluate(() =>
    document.querySelector<HTMLFormElement>(".deploy-form")?.requestSubmit(),
  );
  await field(page, "Token").waitFor();
  await page.unroute("**/api{,s/**}");
  await signInAs(page, "author");
  assert.equal(await field(page, "Name").inputValue(), "my-form");
}

/** Runs `run` in a browser profile of its own, so that the other steps keep their session. */
async function inNewProfile(page: Page, run: (other: Page) => Promise<void>): Promise<void> {
  const browser = page.context().browser();
  assert.ok(browser);
  const faults: string[] = [];
  const other = await newPage(browser, new URL(page.url()).origin, faults);

  await run(other);
  assert.deepEqual(faults, []);
  await other.context().close();
}

export const EDITING_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "editing: Create takes dependent objects, and reads them as kubectl does": async (page) => {
    ctl("create namespace studio");
    await reviewInCreate(page, SETUP);
    await inDialog(page, "It cannot be checked before ServiceAccount studio/runner");
    await applyReviewed(page);

    const path = "/apis/editing.example/v1/namespaces/studio/bots/numbers";
    const stored = await callApi(page, "GET", path);
    assert.match(stored, /"id":1234567890123456789,"spellings":\[1000,3,-10,true,"yes"\]/);
  },

  "editing: a namespace's administrator creates a Role and its binding": async (page) => {
    ctl("create rolebinding author --clusterrole=admin --user=author -n studio");

    await inNewProfile(page, async (author) => {
      await author.goto(ctl("dashboard --as author -n studio"));
      await reviewInCreate(author, role("reader"));
      await applyReviewed(author);
    });
    assert.equal(read("rolebinding reader", ".roleRef.name"), "reader");
  },

  "editing: Create shows a change that was made after its preview": async (page) => {
    ctl("apply -f -", blog("first"));
    await reviewInCreate(page, blog("second"));
    await inDialog(page, "value: second");

    ctl("set image deployment/blog blog=blog:2 -n studio");
    ctl("rollout status deployment/blog -n studio --timeout=120s");
    await dialogButton(page, "Apply").click();
    await inDialog(page, "The object was changed in the meantime");
    await page.locator("del", { hasText: "blog:2" }).waitFor();
    assert.equal(container(".image"), "blog:2");
    await applyReviewed(page);
  },

  "editing: two edits of a container are both kept, or shown as a conflict": async (page) => {
    await page.getByRole("tab", { name: "YAML" }).click();
    await retype(page, "second", "mine");
    ctl("set image deployment/blog blog=blog:3 -n studio");
    ctl("set env deployment/blog HOTFIX=1 MODE=theirs -n studio");
    ctl("rollout status deployment/blog -n studio --timeout=120s");

    await button(page, "Review changes").click();
    await inDialog(page, "containers[name=blog].env[name=MODE].value");
    await page.getByRole("group", { name: "Their value" }).getByText("theirs").waitFor();
    await page.getByRole("group", { name: "Your value" }).getByText("mine").waitFor();
    assert.ok(await dialogButton(page, "Apply").isDisabled());
    await screenshot(page, "a conflict");

    const desktop = page.viewportSize();
    await page.setViewportSize({ width: 375, height: 740 });
    const overflow = await page
      .locator(".dialog-body")
      .evaluate((one) => one.scrollWidth - one.clientWidth);
    assert.equal(overflow, 0);
    if (desktop) await page.setViewportSize(desktop);

    await page.getByRole("checkbox", { name: "Replace their values" }).check();
    await applyReviewed(page);
    assert.equal(container(".image"), "blog:3");
    assert.deepEqual(container(".env[*].value").split(" ").sort(), ["1", "mine"]);
  },

  "editing: nothing but the edited field of a generated object differs": async (page) => {
    for (let seed = 0; seed < SEEDS; seed += 1) await saveGeneratedObject(page, seed);
  },

  "editing: a draft outlives its object": async (page) => {
    const create = "create configmap notes --from-literal=port=none -n studio";
    ctl(create);
    await visit(page, "/ui/resources/configmaps/studio/notes?tab=yaml");
    await retype(page, "port: none", "port: 8080");

    ctl("delete configmap notes -n studio");
    await page.getByText("This ConfigMap does not exist").waitFor();
    const started = page.waitForEvent("download");
    await button(page, "Download").click();
    assert.match(readFileSync(await (await started).path(), "utf8"), /port: 8080/);

    ctl(`${create} --from-literal=other=kept`);
    await button(page, "Review changes").click();
    await inDialog(page, "data.port must be text. Put the value in quotes.");

    await dialogButton(page, "Back").click();
    await retype(page, "8080", '"8080"');
    await button(page, "Review changes").click();
    await applyReviewed(page);
    assert.equal(read("configmap notes", ".data"), '{"other":"kept","port":"8080"}');
  },

  "editing: a draft survives a sign-in, and only its user sees it": (page) =>
    inNewProfile(page, keepDrafts),

  "editing: the deploy form continues after an interruption": async (page) => {
    await visit(page, DEPLOY);
    await button(page, "Add a volume").click();
    const values = {
      Name: "api",
      Image: IMAGE,
      Port: "8080",
      "Secret variables": "A=first\nB=dropped",
      "Directory in the container": "/data",
    };
    for (const [name, value] of Object.entries(values)) await field(page, name).fill(value);
    await button(page, "Review changes").click();
    await inDialog(page, "kind: Service");

    // The server creates the Deployment, but the answer is lost.
    await page.route(DEPLOYMENT_CREATION, (route) => route.fetch().then(() => route.abort()), {
      times: 1,
    });
    await dialogButton(page, "Apply").click();
    await inDialog(page, "The first 2 of these were applied");
    await dialogButton(page, "Back").click();
    await page.getByText("has created: PersistentVolumeClaim studio/api-volume-1").waitFor();
    await screenshot(page, "an interrupted deploy form");

    await page.getByRole("textbox", { name: "Secret variables" }).fill('A="quoted" # note');
    await button(page, "Review changes").click();
    await applyReviewed(page);
    assert.equal(read("secret api-env", ".data"), `{"A":"${btoa("quoted")}"}`);
  },

  "editing: the deploy form deletes what a failed attempt has left": async (page) => {
    await visit(page, DEPLOY);
    const values = { Name: "spare", Image: IMAGE, "Secret variables": "A=1" };
    for (const [name, value] of Object.entries(values)) await field(page, name).fill(value);
    await button(page, "Review changes").click();
    await inDialog(page, "kind: Deployment");

    await page.route(DEPLOYMENT_CREATION, (route) => route.abort(), { times: 1 });
    await dialogButton(page, "Apply").click();
    await inDialog(page, "The first 1 of these were applied");
    await dialogButton(page, "Back").click();
    await button(page, "Delete them").click();
    await screenshot(page, "the objects of a failed attempt");
    await dialogButton(page, "Delete them").click();
    await page.getByText("has created").waitFor({ state: "detached" });
    assert.equal(ctl("get secret spare-env -n studio --ignore-not-found"), "");

    page.once("dialog", (question) => void question.accept());
    await openPage(page, "Overview");
  },

  "editing: the form's Service selects no older pod": () => {
    const selector = JSON.parse(read("service api", ".spec.selector")) as Record<string, string>;
    const labels = Object.entries(selector).map((pair) => pair.join("="));
    ctl("rollout status deployment/api -n studio --timeout=120s");
    assert.match(ctl(`get pods -n studio -o name -l ${labels.join()}`), /^pod\/api-[\w-]+$/);

    ctl("delete crd bots.editing.example");
    ctl("delete namespace studio --wait=false");
    return Promise.resolve();
  },
};
