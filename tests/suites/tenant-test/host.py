"""The test's one host: its API, its ingress and its clusterd process."""

import json
from pathlib import Path
from typing import Any
from urllib.parse import quote

from harness.checks import CheckFailed, wait_until
from harness.cluster import LINK, Cluster
from harness.web import Response, Server
from manifests import collection_path

ADDRESS = f"{LINK}.1"
QUERY_PATH = "/clusterd/v1/prometheus/api/v1/query"


def visit(host_name: str, path: str = "/") -> Response:
    """Requests a page through the ingress."""
    return Server(ADDRESS, 80).send("GET", path, headers={"Host": host_name})


class Host:
    """What tenants do on the host, and its restarts within the memory limit."""

    def __init__(self, cluster: Cluster, cgroup: Path) -> None:
        self.cluster = cluster
        self.cgroup = cgroup
        self.directory = cluster.hosts[1].directory
        self.anonymous_tls = cluster.anonymous_tls()

    def request(self, method: str, path: str, body: Any = None, user: str = "") -> Response:
        """Sends a request to the API as `user`, or as the administrator."""
        return self.cluster.server().send(method, path, body, {"Impersonate-User": user} if user else {})

    def try_create(self, namespace: str, manifest: Any, user: str = "") -> Response:
        return self.request("POST", collection_path(namespace, manifest), manifest, user)

    def create(self, namespace: str, manifest: Any) -> None:
        response = self.try_create(namespace, manifest)
        if response.status != 201:
            raise CheckFailed(f"creating a {manifest['kind']}: {response.status} {response.text[:300]}")

    def has_series(self, expression: str, user: str = "") -> bool:
        response = self.request("GET", f"{QUERY_PATH}?query={quote(expression)}", user=user)
        return response.status == 200 and bool(json.loads(response.text)["data"]["result"])

    def stop(self) -> None:
        self.cluster.do("stop", 1)

    def start(self) -> None:
        """Starts clusterd in the cgroup that limits its memory."""
        self.cluster.do("start", 1, wrapper=("sh", "-c", 'echo $$ >"$0" && exec "$@"', f"{self.cgroup}/cgroup.procs"))
        wait_until("the API is ready", lambda: self.request("GET", "/readyz").status == 200)

    def peak_megabytes(self) -> int:
        """Returns the highest resident memory of clusterd since its start."""
        return self.cluster.hosts[1].status("VmHWM") // 1024

    def reset_peak(self) -> None:
        """Sets the highest resident memory to the present one."""
        (self.cluster.hosts[1].clusterd / "clear_refs").write_text("5")
