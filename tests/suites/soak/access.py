"""Access to the soak test's cluster: its API, kubelets, processes and files."""

import base64
import http.client
import http.server
import json
import os
import ssl
import subprocess
import threading
from pathlib import Path
from typing import Any

HOSTS = {"host1": "10.97.0.1", "host2": "10.97.0.2"}
NAMESPACE = "soak"
TIMEOUT_SECONDS = 120


class RequestError(OSError):
    """A request or command failed."""


def request(
    host: str, port: int, path: str, tls: ssl.SSLContext | None = None, body: Any = None
) -> str:
    """Sends a GET, or a POST if there is a body."""
    connection = (
        http.client.HTTPSConnection(host, port, timeout=TIMEOUT_SECONDS, context=tls)
        if tls
        else http.client.HTTPConnection(host, port, timeout=TIMEOUT_SECONDS)
    )
    try:
        if body is None:
            connection.request("GET", path)
        else:
            connection.request(
                "POST", path, json.dumps(body), {"Content-Type": "application/json"}
            )
        response = connection.getresponse()
        text = response.read().decode()
    finally:
        connection.close()
    if response.status >= 300:
        raise RequestError(f"{host}:{port}{path}: {response.status} {text}")
    return text


class Webhook(http.server.BaseHTTPRequestHandler):
    """A mutating webhook that sets an annotation."""

    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        patch = [
            {
                "op": "add",
                "path": "/metadata/annotations",
                "value": {"webhook": "called"},
            }
        ]
        review["response"] = {
            "uid": review.pop("request")["uid"],
            "allowed": True,
            "patchType": "JSONPatch",
            "patch": base64.b64encode(json.dumps(patch).encode()).decode(),
        }
        body = json.dumps(review).encode()
        self.send_response_only(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Cluster:
    """A cluster made by scripts/dev-cluster, seen from the network of its first host."""

    def __init__(self, state: Path) -> None:
        self.hosts = state / "hosts"
        self.executable = (state / "executable").read_text().strip()
        self.pki = self.hosts / "host1/data/pki"
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_verify_locations(self.pki / "ca.crt")
        self.tls.load_cert_chain(self.pki / "admin.crt", self.pki / "admin.key")

    def ctl(self, *arguments: str, stdin: str = "") -> str:
        kubeconfig = str(self.hosts / "host1/kubeconfig.yaml")
        command = [
            self.executable,
            "ctl",
            "--kubeconfig",
            kubeconfig,
            "-n",
            NAMESPACE,
            *arguments,
        ]
        done = subprocess.run(
            command,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        if done.returncode != 0:
            raise RequestError(f"ctl {' '.join(arguments)}: {done.stderr}")
        return done.stdout

    def api(self, path: str, body: Any = None) -> Any:
        return json.loads(request(HOSTS["host1"], 6443, path, self.tls, body))

    def pods(self) -> list[Any]:
        return list(self.api("/api/v1/pods")["items"])

    def metrics(self, host: str, port: int, path: str = "/metrics") -> dict[str, float]:
        """Values by series, for metrics without timestamps."""
        lines = request(HOSTS[host], port, path, self.tls).splitlines()
        pairs = (
            line.rsplit(" ", 1) for line in lines if line and not line.startswith("#")
        )
        return {series: float(value) for series, value in pairs}

    def process(self, host: str) -> dict[str, float]:
        """What the kernel reports about clusterd on a host."""
        init, pid = (
            int((self.hosts / host / name).read_text())
            for name in ("pid", "clusterd.pid")
        )
        proc = Path(f"/proc/{init}/root/proc/{pid}")
        status = dict(
            line.split(":", 1) for line in (proc / "status").read_text().splitlines()
        )
        user, system = (proc / "stat").read_text().rsplit(")", 1)[1].split()[11:13]
        return {
            "descriptors": len(os.listdir(proc / "fd")),
            "threads": int(status["Threads"]),
            # Without pages of the executable, which come and go with the machine's page cache.
            "memory MB": int(status["RssAnon"].split()[0]) / 1024,
            "CPU seconds": (int(user) + int(system)) / os.sysconf("SC_CLK_TCK"),
        }

    def log(self, host: str) -> list[str]:
        return (
            (self.hosts / host / "clusterd.log")
            .read_text(errors="replace")
            .splitlines()
        )

    def start_webhook(self) -> dict[str, str]:
        """Serves the webhook on loopback with the master's certificate; returns its settings."""
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.pki / "apiserver.crt", self.pki / "apiserver.key")
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Webhook)
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return {
            "WEBHOOK_URL": f"https://127.0.0.1:{server.server_port}/",
            "WEBHOOK_CA": base64.b64encode((self.pki / "ca.crt").read_bytes()).decode(),
        }
