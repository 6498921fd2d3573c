// Runs the unit tests in src/**/*.test.ts. Node.js 20 cannot load TypeScript, so they are bundled first.
import { build } from "esbuild";
import { spawnSync } from "node:child_process";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";
import { ROOT } from "./bundle.js";

const outdir = mkdtempSync(join(tmpdir(), "clusterd-dashboard-"));
try {
  const { metafile } = await build({
    absWorkingDir: ROOT,
    entryPoints: ["src/**/*.test.ts"],
    outdir,
    bundle: true,
    platform: "node",
    metafile: true,
    banner: {
      js: "globalThis.localStorage = { getItem() {} }; globalThis.addEventListener = () => {}; globalThis.navigator ??= { language: 'en' }; globalThis.window = globalThis;",
    },
  });
  const files = Object.keys(metafile.outputs);
  const { status } = spawnSync(process.execPath, ["--test", ...files], {
    cwd: ROOT,
    stdio: "inherit",
  });
  process.exitCode = status ?? 1;
} finally {
  rmSync(outdir, { recursive: true });
}
