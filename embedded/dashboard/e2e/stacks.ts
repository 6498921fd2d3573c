// Makes and changes stacks in the browser. The steps depend on no others, and delete their namespaces.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, writeFileSync } from "node:fs";
import type { Page } from "playwright-core";
import { ctl, newPage, onHost, screenshot } from "./browser";
import { button, confirm, dialogButton, field, seeOnPhone, visit } from "./page";

const NOTES = "/ui/applications/notes/stack/notes";
const SHELL = "browser-test/shell:v1";
const IMAGE = "127.0.0.1:5000/notes:latest";
const SERVE = `[sh, -c, "trap exit TERM; httpd -f -p 8080 & wait"]`;
const MARKUP = "<img id=injected src=x>";

const notesFile = (image: string) => `services:
  web:
    image: ${image}
    command: ${SERVE}
    expose: ["8080"]
    environment:
      GREETING: \${GREETING:-hello}
      DB_PASSWORD: \${DB_PASSWORD:?the password of the database}
    volumes: [data:/data]
volumes: {data: {}}
`;

const wikiFile = (more: string) => `services:
  web:
    image: ${SHELL}
    command: ${SERVE}
    environment: {TITLE: "\${TITLE:?}"}
    ${more}
`;

const dialog = (page: Page) => page.getByRole("dialog");
const link = (page: Page, name: string) => page.getByRole("link", { name, exact: true });
const editor = (page: Page) => page.getByRole("textbox", { name: "YAML" });
const openTab = (page: Page, name: string) => page.getByRole("tab", { name, exact: true }).click();
const inPod = (script: string) => ctl("exec -i deployment/web -n notes -- sh", script);

function seeProgress(page: Page, title: string, outcome: string): Promise<void> {
  const heading = page.getByRole("heading", { name: title, exact: true });
  const card = page.getByRole("region", { name: "Progress" }).filter({ has: heading });
  return card.getByRole("status").getByText(outcome, { exact: true }).waitFor();
}

async function paste(page: Page, text: string): Promise<void> {
  await editor(page).click();
  await page.keyboard.press("Control+A");
  // If Chromium replaced highlighted text itself, it would add a style that the policy forbids.
  await page.keyboard.press("Delete");
  await page.keyboard.insertText(text);
}

async function deploy(page: Page, expectedInReview: string): Promise<void> {
  await button(page, "Review changes").click();
  await dialog(page).getByText(expectedInReview).first().waitFor();
  await screenshot(page, `review ${expectedInReview}`);
  await dialogButton(page, "Deploy").click();
}

/** Gives the tag another image, which only the registry has under that name. */
function pushImage(version: string): void {
  onHost(`container=$(docker create ${SHELL})
docker commit --change 'ENV VERSION=${version}' "$container" ${IMAGE}
docker rm "$container"
docker push ${IMAGE}
docker rmi ${IMAGE}`);
}

function commit(subject: string, file: string): void {
  const cwd = `${process.env.REPOSITORIES}/wiki`;
  const identity = ["-c", "user.name=Robin", "-c", "user.email=robin@example.com"];
  const git = (...words: string[]) => execFileSync("git", [...identity, ...words], { cwd });

  if (mkdirSync(cwd, { recursive: true })) git("init", "--quiet", "--initial-branch=main");
  writeFileSync(`${cwd}/compose.yaml`, file);
  git("add", ".");
  git("commit", "--quiet", "--message", subject);
}

async function browseAsViewer(page: Page, password: string): Promise<void> {
  await page.goto(ctl("dashboard --as=vera"));
  await visit(page, `${NOTES}?namespace=notes`);
  await page.getByText("There is a new image for web").waitFor();

  const texts = { History: "first deployment", Variables: "DB_PASSWORD", Summary: "New image" };
  for (const [tab, text] of Object.entries(texts)) {
    await openTab(page, tab);
    await page.getByText(text).first().waitFor();
    const actions = /Edit|Update|Check now|Roll back|Restore|Stop|Delete/;
    for (const role of ["button", "link"] as const) {
      assert.equal(await page.getByRole("main").getByRole(role, { name: actions }).count(), 0);
    }
    assert.ok(!(await page.content()).includes(password));
  }

  await visit(page, `${NOTES}/edit?namespace=notes`);
  await page.getByText("You do not have access").waitFor();
}

export const STACK_STEPS: Record<string, (page: Page) => Promise<void>> = {
  "stacks: a pasted file is deployed, and a refusal loses no text": async (page) => {
    pushImage("first");
    await visit(page, "/ui/?namespace=");
    await link(page, "New application").click();
    await field(page, "Name").fill("notes");
    await paste(page, notesFile("127.0.0.1:5000/mistyped"));

    await page.getByText("Required. the password of the database").waitFor();
    await button(page, "Generate DB_PASSWORD").click();
    const password = await field(page, "DB_PASSWORD").inputValue();
    await button(page, "Add a site").click();
    await field(page, "Host name").fill("notes.example");
    await screenshot(page, "a new application");
    await deploy(page, "site web=notes.example");

    await page.getByText("Nothing was changed").waitFor();
    await screenshot(page, "a refused application");
    assert.match(await editor(page).innerText(), /mistyped/);
    await paste(page, notesFile(IMAGE));
    await deploy(page, IMAGE);

    await page.waitForURL(`**${NOTES}`);
    await page.getByRole("region", { name: "Progress" }).getByText("Succeeded").waitFor();
    await page.getByRole("link", { name: "://notes.example" }).waitFor();
    assert.equal(inPod("echo $GREETING $DB_PASSWORD $VERSION"), `hello ${password} first`);
    assert.ok(!ctl("get stack notes -n notes -o json").includes(password));
  },

  "stacks: a new image is announced, and a viewer cannot act on it": async (page) => {
    pushImage("second");
    await visit(page, NOTES);
    await button(page, "Check now").click();
    await page.getByText("There is a new image for web").waitFor();
    await screenshot(page, "the notice of a new image");

    ctl("create rolebinding vera -n notes --clusterrole=view --user=vera");
    const faults: string[] = [];
    const browser = page.context().browser();
    assert.ok(browser);
    const viewer = await newPage(browser, new URL(page.url()).origin, faults);
    await browseAsViewer(viewer, inPod("echo $DB_PASSWORD"));
    assert.deepEqual(faults, []);
    await viewer.close();
  },

  "stacks: an update is undone with its data": async (page) => {
    const latest = () => Number(ctl("get stack notes -n notes -o jsonpath={.status.revision}"));
    const before = latest();
    inPod("echo before >/data/note");
    await confirm(page, "Update");
    await seeProgress(page, `Revision ${before + 1}`, "Succeeded");
    assert.equal(inPod("echo after >/data/note; echo $VERSION"), "second");

    await button(page, "Roll back with data").click();
    await dialog(page).getByText(`This restores revision ${before} and its data`).waitFor();
    await dialog(page).getByText("is set aside").waitFor();
    await screenshot(page, "the question before a rollback with data");
    await dialogButton(page, "Roll back with data").click();
    await seeProgress(page, `Revision ${before + 2}`, "Succeeded");
    assert.equal(inPod("echo $VERSION $(cat /data/note)"), "first before");

    await seeOnPhone(page, `${NOTES}?tab=history`, "Roll back with data");
  },

  "stacks: stop, start, and change a variable": async (page) => {
    await confirm(page, "Stop");
    await seeProgress(page, "Stop", "Succeeded");
    await confirm(page, "Start");
    await seeProgress(page, "Start", "Succeeded");

    await seeOnPhone(page, `${NOTES}/edit`, "Review changes");
    await field(page, "GREETING").fill(MARKUP);
    await deploy(page, "variable GREETING");
    await page.waitForURL(`**${NOTES}`);
    assert.equal(ctl("stack env notes GREETING"), MARKUP);

    await visit(page, "/ui/");
    ctl("delete namespace notes --wait=false");
  },

  "stacks: a Git branch asks for its variables, and a commit for approval": async (page) => {
    commit("Start the wiki", wikiFile(""));
    await visit(page, "/ui/new?namespace=");
    await field(page, "Name").fill("wiki");
    await button(page, "Git repository").click();
    await field(page, "Address").fill("http://127.0.0.1:5001/cgi-bin/git/wiki");
    await deploy(page, "The cluster reads http://127.0.0.1:5001");

    await page.getByText("These variables have no value: TITLE").waitFor();
    await link(page, "Edit the variables").click();
    await field(page, "TITLE").fill("Our wiki");
    await deploy(page, "This deploys wiki");
    await page.getByRole("region", { name: "Progress" }).getByText("Succeeded").waitFor();

    commit(`Publish ${MARKUP}`, wikiFile(`ports: ["18080:8080"]`));
    await openTab(page, "Git");
    await button(page, "Show the webhook's address and secret").click();
    await page.getByText("/ui/hooks/wiki/wiki").waitFor();
    await button(page, "Check the branch now").click();
    await screenshot(page, "the branch of a stack");

    await openTab(page, "Summary");
    await page.getByRole("listitem").getByText("18080").waitFor();
    await screenshot(page, "a commit that waits");
    await confirm(page, "Approve");
    await dialog(page).waitFor({ state: "detached" });
    await openTab(page, "History");
    await page.getByRole("list", { name: "Revisions" }).getByText(`Publish ${MARKUP}`).waitFor();

    await link(page, "Edit").click();
    await page.getByText("This file is read-only").waitFor();
    assert.equal(await editor(page).getAttribute("aria-readonly"), "true");
    assert.equal(await field(page, "TITLE").inputValue(), "Our wiki");
    await screenshot(page, "the editor of a stack that follows Git");

    await visit(page, "/ui/");
    ctl("delete namespace wiki --wait=false");
  },
};
