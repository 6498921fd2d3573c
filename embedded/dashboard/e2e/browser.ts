// Starts Chromium, and runs `clusterd ctl` against the cluster under test.
import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { mkdirSync, readFileSync } from "node:fs";
import { basename, join } from "node:path";
import { gunzipSync } from "node:zlib";
import { type Browser, type Page, type Route, chromium } from "playwright-core";

/** Generous, for a loaded machine. */
const TIMEOUT_MS = 120_000;

export function ctl(line: string, input?: string): string {
  const executable = process.env.CLUSTERD_BIN ?? "clusterd";
  return execFileSync(executable, ["ctl", ...line.split(" ")], {
    input,
    encoding: "utf8",
    stdio: "pipe",
  }).trim();
}

/** Runs `ctl` on the cluster's host, which alone can reach the member cluster. */
export function ctlOnHost(line: string): void {
  const { DEV_CLUSTER = "", DEV_CLUSTER_NAME = "", CLUSTERD_BIN = "clusterd" } = process.env;
  const command = ["--name", DEV_CLUSTER_NAME, "exec", "host1", CLUSTERD_BIN, "ctl"];
  execFileSync(DEV_CLUSTER, [...command, ...line.split(" ")], { stdio: "pipe" });
}

/** Runs a script on the cluster's host, and returns all that it prints. */
export function onHost(script: string): string {
  const { DEV_CLUSTER = "", DEV_CLUSTER_NAME = "" } = process.env;
  const line = ["--name", DEV_CLUSTER_NAME, "exec", "host1", "sh", "-ec", script];
  const { status, stdout, stderr } = spawnSync(DEV_CLUSTER, line, { encoding: "utf8" });
  assert.equal(status, 0, stderr);
  return stdout + stderr;
}

/** Runs a command on the link of the cluster's hosts, and returns its output even if it fails. */
export function onClient(...command: string[]): string {
  const { DEV_CLUSTER = "", DEV_CLUSTER_NAME = "" } = process.env;
  const line = ["--name", DEV_CLUSTER_NAME, "client", ...command];
  return spawnSync(DEV_CLUSTER, line, { encoding: "utf8" }).stdout;
}

/** The browser can resolve no name, so it can reach only the cluster's port on loopback. */
export function launch(): Promise<Browser> {
  return chromium.launch({
    executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
    args: ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server"],
  });
}

/** Answers from dist/, so that a change can be tested without building the executable again. */
function serveLocalBundle(route: Route): Promise<void> {
  const name = basename(new URL(route.request().url()).pathname);
  const contentType = name.endsWith(".js") ? "text/javascript" : "text/css";
  return route.fulfill({ contentType, body: gunzipSync(readFileSync(`dist/${name}.gz`)) });
}

/**
 * Opens a page with its own storage. Script errors, violations of the content security policy and
 * requests to other origins are added to `faults`.
 */
export async function newPage(browser: Browser, origin: string, faults: string[]): Promise<Page> {
  const viewport = { width: 1440, height: 900 };
  const context = await browser.newContext({
    baseURL: origin,
    ignoreHTTPSErrors: true,
    locale: "en-US",
    viewport,
  });
  context.setDefaultTimeout(TIMEOUT_MS);
  if (process.env.LOCAL_DIST) await context.route(/\/ui\/app\.(js|css)(\?|$)/, serveLocalBundle);

  const page = await context.newPage();
  page.on("pageerror", (error) => faults.push(`${page.url()}: ${error.stack ?? error.message}`));
  page.on("console", (message) => {
    // The browser logs every failed request, also those that a page expects.
    const isExpected = message.text().startsWith("Failed to load resource");
    if (message.type() === "error" && !isExpected) faults.push(`${page.url()}: ${message.text()}`);
  });
  page.on("request", (request) => {
    if (new URL(request.url()).origin !== origin) faults.push(`request to ${request.url()}`);
  });
  return page;
}

/** Saves a screenshot if SCREENSHOTS names a directory. */
export async function screenshot(page: Page, name: string): Promise<void> {
  const directory = process.env.SCREENSHOTS;
  if (!directory) return;
  mkdirSync(directory, { recursive: true });
  await page.screenshot({ path: join(directory, `${name.replace(/\W+/g, "-")}.png`) });
}
