"""The test's one host: its API, its ingress and its clusterd process."""

import http.client
import json
import os
import ssl
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

ADDRESS = "10.97.0.1"
API_PORT = 6443
TIMEOUT_SECONDS = 120
QUERY_PATH = "/clusterd/v1/prometheus/api/v1/query"
DEV_CLUSTER = Path(__file__).parent.parent / "dev-cluster"
NETWORK_ERRORS = (OSError, http.client.HTTPException)


class CheckFailed(Exception):
    """A check or a command failed."""


@dataclass
class Response:
    status: int
    text: str


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise CheckFailed(f"timed out waiting until {what}")
        time.sleep(0.3)


def send(
    connection: http.client.HTTPConnection, method: str, path: str, headers: dict[str, str], body: str | None = None
) -> Response:
    """Sends one request. A failed connection gives the status 0."""
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return Response(response.status, response.read().decode(errors="replace"))
    except NETWORK_ERRORS as error:
        return Response(0, str(error))
    finally:
        connection.close()


def visit(host_name: str, path: str = "/") -> Response:
    """Requests a page through the ingress."""
    connection = http.client.HTTPConnection(ADDRESS, 80, timeout=TIMEOUT_SECONDS)
    return send(connection, "GET", path, {"Host": host_name})


class Host:
    """A host of scripts/dev-cluster, seen from its own network namespace."""

    def __init__(self, state: Path, cgroup: Path) -> None:
        self.state = state
        self.cgroup = cgroup
        self.directory = state / "hosts/host1"

        pki = self.directory / "data/pki"
        self.anonymous_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.anonymous_tls.load_verify_locations(pki / "ca.crt")
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_verify_locations(pki / "ca.crt")
        self.tls.load_cert_chain(pki / "admin.crt", pki / "admin.key")

    def request(self, method: str, path: str, body: Any = None, user: str = "") -> Response:
        """Sends a request to the API as `user`, or as the administrator."""
        headers = {"Content-Type": "application/json"}
        if user:
            headers["Impersonate-User"] = user

        connection = http.client.HTTPSConnection(ADDRESS, API_PORT, timeout=TIMEOUT_SECONDS, context=self.tls)
        return send(connection, method, path, headers, None if body is None else json.dumps(body))

    def try_create(self, namespace: str, manifest: Any, user: str = "") -> Response:
        version = manifest["apiVersion"]
        prefix = "/api/v1" if version == "v1" else f"/apis/{version}"
        plurals = {"Ingress": "ingresses", "NetworkPolicy": "networkpolicies"}
        plural = plurals.get(manifest["kind"], manifest["kind"].lower() + "s")

        scope = f"/namespaces/{namespace}" if namespace else ""
        return self.request("POST", f"{prefix}{scope}/{plural}", manifest, user)

    def create(self, namespace: str, manifest: Any) -> None:
        response = self.try_create(namespace, manifest)
        if response.status != 201:
            raise CheckFailed(f"creating a {manifest['kind']}: {response.status} {response.text[:300]}")

    def has_series(self, expression: str, user: str = "") -> bool:
        response = self.request("GET", f"{QUERY_PATH}?query={quote(expression)}", user=user)
        return response.status == 200 and bool(json.loads(response.text)["data"]["result"])

    def stop(self) -> None:
        self.dev_cluster("stop")

    def start(self) -> None:
        """Starts clusterd in the cgroup that limits its memory."""
        self.dev_cluster("start", wrapper=["sh", "-c", 'echo $$ >"$0" && exec "$@"', f"{self.cgroup}/cgroup.procs"])
        wait_until("the API is ready", lambda: self.request("GET", "/readyz").status == 200)

    def dev_cluster(self, command: str, wrapper: list[str] | None = None) -> None:
        arguments = [*(wrapper or []), str(DEV_CLUSTER), "--name", self.state.name, command, "1"]
        environment = os.environ | {"DEV_CLUSTER_DIR": str(self.state.parent)}

        done = subprocess.run(arguments, env=environment, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise CheckFailed(f"dev-cluster {command}: {done.stderr}")

    def peak_megabytes(self) -> int:
        """Returns the highest resident memory of clusterd since its start."""
        init = int((self.directory / "pid").read_text())
        pid = int((self.directory / "clusterd.pid").read_text())
        try:
            status = Path(f"/proc/{init}/root/proc/{pid}/status").read_text()
        except FileNotFoundError as error:
            raise CheckFailed("clusterd has ended") from error

        return int(status.split("VmHWM:")[1].split()[0]) // 1024
