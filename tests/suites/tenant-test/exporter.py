"""Serves the metrics that pods seem to export: a pod on the host's network has the test's address."""

import contextlib
import http.server
import threading
import time
from collections.abc import Iterator
from urllib.parse import parse_qs, urlparse

from harness.web import TIMEOUT_SECONDS
from host import ADDRESS
from manifests import Manifest, pod, pod_monitor

TENANT_PORT = 9400
NEIGHBOUR_PORT = 9401
LINES_PER_CHUNK = 1000


def metrics(kind: str, count: int, target: str) -> Iterator[str]:
    if kind == "labels":
        yield "wide{"
        yield from (f'l{number}="1",' for number in range(count))
        yield "} 1\n"
    elif kind == "long":
        yield from (f'long{{i="{number}{"x" * 15000}"}} 1\n' for number in range(count))
    else:
        name = 'kube_pod_status_phase{phase="Pending"'
        yield from (f'{name},pod="{target}-{number}"}} 1\n' for number in range(count))


class Exporter(http.server.BaseHTTPRequestHandler):
    """The parameters `kind` and `count` choose the response."""

    def do_GET(self) -> None:
        parameters = {name: values[0] for name, values in parse_qs(urlparse(self.path).query).items()}
        self.send_response_only(200)

        # clusterd closes the connection when a response exceeds a limit.
        with contextlib.suppress(OSError):
            if parameters["kind"] == "stalled":
                self.send_header("Content-Length", parameters["count"])
                self.end_headers()
                time.sleep(TIMEOUT_SECONDS)
            else:
                self.end_headers()
                self.send_lines(metrics(parameters["kind"], int(parameters["count"]), parameters["target"]))

    def send_lines(self, lines: Iterator[str]) -> None:
        while chunk := "".join(line for _, line in zip(range(LINES_PER_CHUNK), lines, strict=False)):
            self.wfile.write(chunk.encode())


def start() -> None:
    for port in (TENANT_PORT, NEIGHBOUR_PORT):
        server = http.server.ThreadingHTTPServer((ADDRESS, port), Exporter)
        threading.Thread(target=server.serve_forever, daemon=True).start()


def targets(
    kind: str, count: int, copies: int = 1, relabelings: list[Manifest] | None = None, port: int = TENANT_PORT
) -> list[Manifest]:
    """Returns a pod and a monitor for `copies` targets that each export `count` of this kind."""
    exporter = pod("exporter")
    exporter["spec"]["hostNetwork"] = True
    # The pod declares the test's port, and itself listens on any free one.
    exporter["spec"]["containers"][0] |= {"ports": [{"containerPort": port}], "env": [{"name": "PORT", "value": "0"}]}

    endpoints = []
    for number in range(copies):
        parameters = {"kind": [kind], "count": [str(count)], "target": [str(number)]}
        label = {"targetLabel": "copy", "replacement": str(number)}
        endpoints.append(
            {"portNumber": port, "params": parameters, "relabelings": [label], "metricRelabelings": relabelings or []}
        )

    return [exporter, pod_monitor("exporter", endpoints)]
