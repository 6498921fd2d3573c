// Writes the compressed bundle to dist/. With --check, fails if dist/ differs from the source.
import console from "node:console";
import { existsSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { gunzipSync, gzipSync } from "node:zlib";
import { ROOT, bundle } from "./bundle.js";

mkdirSync(join(ROOT, "dist"), { recursive: true });
for (const [name, contents] of await bundle({ minify: true })) {
  const path = join(ROOT, "dist", `${name}.gz`);
  // Versions of zlib compress differently, so compare the contents.
  if (existsSync(path) && gunzipSync(readFileSync(path)).equals(contents)) continue;
  if (process.argv.includes("--check")) {
    console.error(`${path} is out of date: run \`npm run build\` in ${ROOT}`);
    process.exitCode = 1;
  } else {
    writeFileSync(path, gzipSync(contents, { level: 9 }));
  }
}
