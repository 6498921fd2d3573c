// Rolls workloads and stacks back, and removes their images. Each step has a namespace of its own.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { setTimeout } from "node:timers/promises";
import type { Page } from "playwright-core";
import { ctl, onHost, screenshot } from "./browser";
import { button, dialogButton, problems, row, seeOnPhone, visit } from "./page";

const { CLUSTERD_BIN = "clusterd" } = process.env;
const SHELL = "browser-test/shell:v1";
/** Its registry refuses every connection at once. */
const APP = "localhost:1/app:latest";
const SERVE = "trap 'exit 0' TERM; httpd -f -p 8080 & wait";
const WAIT_MS = 120_000;

const dialog = (page: Page) => page.getByRole("dialog");
const revisionChoice = (page: Page) => dialog(page).getByRole("combobox", { name: "Revision" });

/** Pushes a build that only the cluster then has under the name, and returns its short ID. */
function push(namespace: string, build: string): string {
  const output = onHost(`container=$(docker create ${SHELL})
docker commit --change 'ENV BUILD=${build}' "$container" ${APP}
docker rm "$container"
${CLUSTERD_BIN} ctl image push ${APP} -n ${namespace}
docker rmi ${APP}`);
  return /pushed \S+ \((\w+)\)/.exec(output)?.[1] ?? assert.fail(output);
}

function apply(kind: string, namespace: string, image: string, script: string, spec = {}): void {
  const labels = { app: "web" };
  const readinessProbe = { tcpSocket: { port: 8080 }, periodSeconds: 1 };
  const containers = [{ name: "web", image, command: ["sh", "-c", script], readinessProbe }];
  const template = { metadata: { labels }, spec: { containers } };

  const workload = {
    apiVersion: "apps/v1",
    kind,
    metadata: { name: "web", namespace },
    spec: { selector: { matchLabels: labels }, template, ...spec },
  };
  ctl("apply -f -", JSON.stringify(workload));
}

async function until(what: string, condition: () => boolean): Promise<void> {
  const deadline = performance.now() + WAIT_MS;
  while (!condition()) {
    assert.ok(performance.now() < deadline, `timed out waiting until ${what}`);
    await setTimeout(200);
  }
}

const awaitRollout = (workload: string, namespace: string) =>
  ctl(`rollout status ${workload} -n ${namespace} --timeout=120s`);
const awaitPodWith = (namespace: string, script: string) =>
  until(`a pod runs ${script}`, () => ctl(`get pods -n ${namespace} -o json`).includes(script));
const scriptOf = (workload: string, namespace: string) =>
  ctl(`get ${workload} -n ${namespace} -o jsonpath={.spec.template.spec.containers[0]}`);

function restart(namespace: string, mark: string): void {
  // Two runs of `rollout restart` within one second would be one revision.
  const metadata = { annotations: { "kubectl.kubernetes.io/restartedAt": mark } };
  const patch = JSON.stringify({ spec: { template: { metadata } } });
  ctl(`patch deployment web -n ${namespace} -p ${patch}`);
  awaitRollout("deployment/web", namespace);
}

async function openRollBack(page: Page, revision: number): Promise<void> {
  await button(page, "Roll back").click();
  await dialog(page).getByText(`Revision ${revision} will serve`).waitFor();
}

async function confirmRollBack(page: Page): Promise<void> {
  await dialogButton(page, "Roll back").click();
  await dialog(page).waitFor({ state: "detached" });
}

async function leave(page: Page, namespace: string): Promise<void> {
  await visit(page, "/ui/?namespace=");
  ctl(`delete namespace ${namespace} --wait=false`);
}

/** Starts `stack deploy`, and resolves to whether it has reported a success. */
function deployStack(script: string): Promise<boolean> {
  const web = { image: SHELL, command: ["sh", "-c", script], restart: "always" };

  return new Promise((resolve) => {
    const line = ["ctl", "stack", "deploy", "-c", "-", "undone"];
    const child = execFile(CLUSTERD_BIN, line, (error) => resolve(error === null));
    child.stdin?.end(JSON.stringify({ services: { web } }));
  });
}

export const ROLLBACK_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "rollback: after a push and a restart, the last good build comes back": async (page) => {
    ctl("create namespace builds");
    push("builds", "first");
    apply("Deployment", "builds", APP, SERVE);
    awaitRollout("deployment/web", "builds");
    ctl("set env deployment/web DB=newdb -n builds");
    awaitRollout("deployment/web", "builds");

    const good = push("builds", "good");
    restart("builds", "monday");
    const bad = push("builds", "bad");
    restart("builds", "tuesday");

    await visit(page, "/ui/resources/deployments.apps/builds/web");
    await openRollBack(page, 3);
    await dialog(page).getByText("In the namespace builds").waitFor();
    await dialog(page).getByText(`${APP} (${good})`, { exact: true }).waitFor();
    await screenshot(page, "the rollback of a build");
    await confirmRollBack(page);

    awaitRollout("deployment/web", "builds");
    assert.equal(ctl("exec -i deployment/web -n builds -- sh", "echo $BUILD $DB"), "good newdb");

    await button(page, "Restart").click();
    await dialog(page).getByText(`from ${good} to ${bad}`).waitFor();

    const unseen = push("builds", "unseen");
    await dialogButton(page, "Restart").click();
    await dialog(page).getByText("Nothing was restarted").waitFor();
    await dialog(page).getByText(`from ${good} to ${unseen}`).waitFor();
    await dialogButton(page, "Cancel").click();
    await leave(page, "builds");
  },

  "rollback: after two broken deployments, the serving revision is offered": async (page) => {
    ctl("create namespace twice");
    apply("Deployment", "twice", SHELL, SERVE);
    awaitRollout("deployment/web", "twice");
    for (const script of ["exit 3", "exit 4"]) {
      apply("Deployment", "twice", SHELL, script);
      await awaitPodWith("twice", script);
    }

    await visit(page, "/ui/resources/deployments.apps/twice/web");
    await problems(page).getByText("Revision 1 still serves").waitFor();
    await problems(page).getByText("rollout undo --to-revision 1").waitFor();
    await openRollBack(page, 1);
    assert.match(await revisionChoice(page).innerText(), /2 · failed[^]*1 · serving/);

    // The master rolls back as the caller, and this one may only read.
    ctl("create rolebinding viewer -n twice --clusterrole=view --user=viewer");
    assert.throws(() => ctl("rollout undo deployment/web -n twice --as=viewer"), /cannot patch/);

    // A colleague deploys while the dialog is open.
    apply("Deployment", "twice", SHELL, "exit 5");
    await awaitPodWith("twice", "exit 5");
    await dialogButton(page, "Roll back").click();
    await dialog(page).getByText("has changed meanwhile").waitFor();
    assert.match(scriptOf("deployment/web", "twice"), /exit 5/);

    await confirmRollBack(page);
    assert.match(scriptOf("deployment/web", "twice"), /httpd/);
    await leave(page, "twice");
  },

  "rollback: a StatefulSet skips a failed revision, and replaces its failing pod": async (page) => {
    ctl("create namespace ordered");
    apply("StatefulSet", "ordered", SHELL, SERVE);
    awaitRollout("statefulset/web", "ordered");
    apply("StatefulSet", "ordered", SHELL, "exit 3");
    await awaitPodWith("ordered", "exit 3");

    apply("StatefulSet", "ordered", SHELL, "exit 4");
    await until("the broken revision is marked", () =>
      ctl("get controllerrevisions -n ordered -o json").includes('failed-revision": "2"'),
    );

    await visit(page, "/ui/resources/statefulsets.apps/ordered/web");
    await openRollBack(page, 1);
    await confirmRollBack(page);
    awaitRollout("statefulset/web", "ordered");

    // As with kubectl, a plain undo goes to the previous revision, whatever it is.
    ctl("create rolebinding editor -n ordered --clusterrole=edit --user=edith");
    assert.equal(
      ctl("rollout undo statefulset/web -n ordered --as=edith"),
      "statefulset.apps/web rolled back",
    );
    assert.match(scriptOf("statefulset/web", "ordered"), /exit 4/);
    await until("the history has it", () => /edith.* changed/.test(ctl("changes -n ordered")));
    await leave(page, "ordered");
  },

  "rollback: a stack's deployment that is undone while it waits is no success": async (page) => {
    assert.ok(await deployStack(SERVE));
    const broken = deployStack("exit 3");
    await awaitPodWith("undone", "exit 3");

    await visit(page, "/ui/applications/undone/stack/undone");
    await openRollBack(page, 1);
    await dialog(page).getByText(SHELL).first().waitFor();
    await screenshot(page, "the rollback of a stack");
    await confirmRollBack(page);
    assert.equal(await broken, false);

    const outcomes = () =>
      ctl("get stack undone -n undone -o jsonpath={.status.history[*].outcome}");
    await until("the rollback has ended", () => !outcomes().includes("Deploying"));
    assert.match(outcomes(), /^Succeeded (Overtaken|Failed) Succeeded$/);

    assert.ok(await deployStack(`: later; ${SERVE}`));
    ctl("stack rollback undone --detach");
    await until("it is restored", () => !scriptOf("deployment/web", "undone").includes("later"));
    assert.match(scriptOf("deployment/web", "undone"), /httpd/);

    await visit(page, "/ui/resources/stacks.stack.clusterd.io/undone/undone");
    await button(page, "Delete").click();
    await dialog(page).getByText("Its volumes and their data stay").waitFor();
    await leave(page, "undone");
  },

  "rollback: the removal of an image in use is announced, and explained": async (page) => {
    ctl("create namespace removal");
    push("removal", "only");
    apply("Deployment", "removal", APP, SERVE);
    awaitRollout("deployment/web", "removal");
    ctl("set env deployment/web DB=newdb -n removal");
    awaitRollout("deployment/web", "removal");

    const warning = onHost(`${CLUSTERD_BIN} ctl image rm ${APP} -n removal`);
    assert.match(warning, /Deployment web in the namespace removal uses/);
    push("removal", "again");

    await seeOnPhone(page, "/ui/images?namespace=removal", "Deployment removal/web");
    await row(page, /Deployment removal\/web/).waitFor();
    await button(page, "Remove").click();
    await dialog(page).getByText("Deployment removal/web").waitFor();
    await screenshot(page, "the removal of an image in use");
    await dialogButton(page, "Remove").click();
    await page.getByText("No pushed images").waitFor();

    const status = () => ctl("get --raw /clusterd/v1/diagnosis/status?namespace=removal");
    assert.match(status(), /ImageInUseRemoved/);
    assert.throws(() => ctl("rollout undo deployment/web -n removal"), /was removed/);

    await visit(page, "/ui/resources/deployments.apps/removal/web");
    await button(page, "Roll back").click();
    await revisionChoice(page).selectOption("1");
    await dialog(page).getByText("was removed from the cluster").waitFor();
    assert.ok(await dialogButton(page, "Roll back").isDisabled());
    await dialogButton(page, "Cancel").click();

    const labels = ["pod.namespace=removal", "container.name=web"];
    const filters = labels.map((label) => `--filter label=io.kubernetes.${label}`).join(" ");
    onHost(`docker stop $(docker ps --quiet ${filters})`);
    await problems(page)
      .getByText(`The image ${APP} was removed from the cluster`)
      .first()
      .waitFor();
    await leave(page, "removal");
  },
};
