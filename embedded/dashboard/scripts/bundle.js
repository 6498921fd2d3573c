// Bundles the dashboard in memory.
import { build } from "esbuild";
import { Buffer } from "node:buffer";
import { readFileSync, readdirSync } from "node:fs";
import { basename, join } from "node:path";
import { fileURLToPath } from "node:url";

export const ROOT = fileURLToPath(new URL("..", import.meta.url));

// xterm.js cannot be given a nonce. These replacements make it copy the page's empty style element,
// which has one, and set inline styles through the CSSOM, which the policy allows.
const XTERM_REPLACEMENTS = [
  ['.createElement("style")', '.getElementById("style-with-nonce").cloneNode()'],
  ['.setAttribute("style",', ".style.cssText=("],
];

const adaptXterm = {
  name: "xterm-content-security-policy",
  setup(builder) {
    builder.onLoad({ filter: /@xterm\/xterm\/lib\/xterm\.m?js$/ }, ({ path }) => {
      let contents = readFileSync(path, "utf8");
      for (const [from, to] of XTERM_REPLACEMENTS) {
        if (!contents.includes(from)) throw new Error(`${path} no longer contains ${from}`);
        contents = contents.replaceAll(from, to);
      }
      return { contents };
    });
  },
};

/** Returns the licence of each package that `inputs` come from. */
function licenses(inputs) {
  const names = inputs.map((path) => /.*node_modules\/((?:@[^/]+\/)?[^/]+)/.exec(path)?.[1]);
  const notices = [...new Set(names.filter(Boolean))].sort().map((name) => {
    const directory = join(ROOT, "node_modules", name);
    const { version } = JSON.parse(readFileSync(join(directory, "package.json"), "utf8"));
    const file = readdirSync(directory).find((entry) => /^licen[cs]e/i.test(entry));
    if (!file) throw new Error(`${name} has no licence file`);
    return `=== ${name} ${version}\n\n${readFileSync(join(directory, file), "utf8").trim()}\n`;
  });
  return `The clusterd dashboard contains the following software.\n\n${notices.join("\n")}`;
}

/** Returns the contents of the generated files by name. */
export async function bundle({ minify }) {
  const result = await build({
    absWorkingDir: ROOT,
    entryPoints: { app: "src/main.tsx" },
    outdir: "dist",
    bundle: true,
    format: "esm",
    target: "es2022",
    charset: "utf8",
    define: { "process.env.NODE_ENV": JSON.stringify(minify ? "production" : "development") },
    legalComments: "none",
    preserveSymlinks: true,
    plugins: [adaptXterm],
    metafile: true,
    write: false,
    minify,
  });
  const files = new Map();
  for (const file of result.outputFiles) files.set(basename(file.path), Buffer.from(file.contents));
  files.set("licenses.txt", Buffer.from(licenses(Object.keys(result.metafile.inputs))));
  return files;
}
