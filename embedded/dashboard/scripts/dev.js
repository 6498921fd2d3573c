// Serves the dashboard from source on loopback, and forwards all other requests to a cluster.
// Usage: npm run dev -- --server https://127.0.0.1:6443 [--port 8443] [--ca FILE]
import { execFileSync } from "node:child_process";
import console from "node:console";
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { createSecureServer } from "node:http2";
import { request } from "node:https";
import { extname, join } from "node:path";
import { pipeline } from "node:stream";
import { connect } from "node:tls";
import { parseArgs } from "node:util";
import { ROOT, bundle } from "./bundle.js";

const TYPES = {
  ".js": "text/javascript",
  ".css": "text/css",
  ".svg": "image/svg+xml",
  ".txt": "text/plain",
};
const { values: flags } = parseArgs({
  options: {
    server: { type: "string", default: "https://127.0.0.1:6443" },
    port: { type: "string", default: "8443" },
    ca: { type: "string" },
  },
});
const server = new URL(flags.server);
const upstream = {
  host: server.hostname,
  port: Number(server.port || 443),
  ca: flags.ca && readFileSync(flags.ca),
  // Only a cluster on this machine may be used without its CA certificate.
  rejectUnauthorized: Boolean(flags.ca) || server.hostname !== "127.0.0.1",
};
const readStatic = (name) => readFileSync(join(ROOT, "static", name), "utf8");
let files = new Map();

async function serveDashboard(path, response) {
  const name = path.slice("/ui/".length);
  if (files.has(name)) {
    response.writeHead(200, { "content-type": `${TYPES[extname(name)]}; charset=utf-8` });
    response.end(files.get(name));
    return;
  }
  files = (await bundle({ minify: false })).set("favicon.svg", readStatic("favicon.svg"));
  const nonce = randomUUID();
  const policy = readStatic("content-security-policy.txt").trim().replaceAll("\n", "; ");
  response.writeHead(200, {
    "content-type": "text/html; charset=utf-8",
    "content-security-policy": policy.replace("{nonce}", nonce),
  });
  response.end(readStatic("index.html").replace("{nonce}", nonce));
}

function forward(incoming, response) {
  const headers = Object.entries(incoming.headers).filter(([name]) => !name.startsWith(":"));
  const { method, url: path } = incoming;
  const outgoing = request({ ...upstream, method, path, headers: Object.fromEntries(headers) });
  outgoing.on("response", (reply) => {
    for (const name of ["connection", "keep-alive", "transfer-encoding"]) {
      delete reply.headers[name];
    }
    response.writeHead(reply.statusCode, reply.headers);
    pipeline(reply, response, () => {});
  });
  outgoing.on("error", () => response.destroy());
  response.on("close", () => outgoing.destroy());
  incoming.pipe(outgoing);
}

// A browser opens only six HTTP/1 connections, fewer than the watches need, and HTTP/2 requires TLS.
const keyOptions = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout -";
const pem = execFileSync("openssl", `req -x509 -subj /CN=localhost ${keyOptions}`.split(" "), {
  stdio: "pipe",
});
createSecureServer({ key: pem, cert: pem, allowHTTP1: true })
  .on("request", (incoming, response) => {
    const [path] = incoming.url.split("?");
    if (!path.startsWith("/ui/") || path.startsWith("/ui/auth/")) forward(incoming, response);
    else serveDashboard(path, response).catch((error) => response.end(String(error)));
  })
  .on("upgrade", (incoming, socket) => {
    const peer = connect(upstream);
    const headers = Object.entries(incoming.headers).map(([name, value]) => `${name}: ${value}`);
    peer.write([`GET ${incoming.url} HTTP/1.1`, ...headers, "", ""].join("\r\n"));
    pipeline(socket, peer, socket, () => {});
  })
  .listen(Number(flags.port), "127.0.0.1", () => {
    console.log(`https://127.0.0.1:${flags.port}/ui/`);
  });
