"""Measures how long `ctl status` and the dashboard's first page take in a large cluster.

Run it with `scripts/bench status`. See README.md for the method.
"""

import argparse
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from apiserver import Server, start_clusterd
from dns import print_result
from figures import print_figure
from queues import add_nodes, count_bound, is_idle, send, wait_until

NAMESPACES = "/api/v1/namespaces"
# A namespace's pending pods are limited, and no kubelet starts these.
APPLICATIONS_PER_NAMESPACE = 50
REPLICAS = 10
PODS_PER_NODE = 100
ROUNDS = 9
START = "2020-01-01T00:00:00Z"
# These two are as in embedded/dashboard/src/pages/applications.
CARDS_SHOWN = 24
TRAFFIC = "sum by (kind, namespace, name, host, path, code) (rate(clusterd_ingress_requests_total[5m])) > 0"
# The requests that a browser has in flight with HTTP/1.1.
BROWSER_CONNECTIONS = 6


def add_application(server: Server, index: int) -> None:
    """Creates a Deployment and its Service."""
    name = f"app-{index}"
    namespace = f"team-{index // APPLICATIONS_PER_NAMESPACE}"
    if index % APPLICATIONS_PER_NAMESPACE == 0:
        send(server, "POST", [(NAMESPACES, {"metadata": {"name": namespace}})])

    labels = {"app": name}
    container = {
        "name": "app",
        "image": "app:1",
        "env": [
            {"name": f"SETTING_{number}", "value": "value"} for number in range(10)
        ],
        "ports": [{"containerPort": 80}],
        "readinessProbe": {"httpGet": {"port": 80}},
        "resources": {"limits": {"cpu": "100m", "memory": "128Mi"}},
    }
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
    spec = {
        "replicas": REPLICAS,
        "selector": {"matchLabels": labels},
        "template": template,
    }

    deployment = {"metadata": {"name": name}, "spec": spec}
    service = {
        "metadata": {"name": name},
        "spec": {"selector": labels, "ports": [{"port": 80}]},
    }
    deployments = f"/apis/apps/v1/namespaces/{namespace}/deployments"
    services = f"{NAMESPACES}/{namespace}/services"
    send(server, "POST", [(deployments, deployment), (services, service)])


def pod_status(number: int, *, is_ready: bool) -> dict[str, object]:
    """The patch for a pod that is ready, or else in a crash loop."""
    container: dict[str, object] = {"name": "app", "image": "app:1", "ready": is_ready}
    if is_ready:
        container["state"] = {"running": {"startedAt": START}}
    else:
        container["state"] = {"waiting": {"reason": "CrashLoopBackOff"}}
        container["lastState"] = {"terminated": {"exitCode": 1, "finishedAt": START}}

    states = {
        "PodScheduled": True,
        "Initialized": True,
        "ContainersReady": is_ready,
        "Ready": is_ready,
    }
    conditions = [
        {"type": name, "status": str(state), "lastTransitionTime": START}
        for name, state in states.items()
    ]
    address = f"10.42.{number // 250}.{number % 250 + 2}"
    return {
        "status": {
            "phase": "Running",
            "podIP": address,
            "conditions": conditions,
            "containerStatuses": [container],
        }
    }


def set_readiness(server: Server, pods: list[str], *, is_ready: bool) -> None:
    """Writes the pods' statuses, and waits for the controllers."""
    patches = (
        (f"{NAMESPACES}/{path}/status", pod_status(number, is_ready=is_ready))
        for number, path in enumerate(pods)
    )
    send(server, "PATCH", patches)
    wait_until("the server is idle", lambda: is_idle(server))


def run_status(server: Server, executable: str) -> Any:
    """Runs `ctl status`, and returns its report."""
    command = [executable, "ctl", f"--kubeconfig={server.kubeconfig}", "status", "-o", "json"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout)


def load_first_page(server: Server) -> Any:
    """Makes the requests for the dashboard's first page, in a browser's order. Returns its report."""
    with ThreadPoolExecutor(BROWSER_CONNECTIONS) as pool:

        def get(*paths: str) -> list[bytes]:
            return list(pool.map(server.request, paths))

        get("/ui/")
        get("/ui/app.js", "/ui/app.css")
        get("/api", "/apis")
        answers = get("/clusterd/v1/diagnosis/status?applications=true", NAMESPACES)
        report = json.loads(answers[0])

        # The cards show their workloads, their traffic and who deployed them.
        traffic = "/clusterd/v1/prometheus/api/v1/query?" + urlencode({"query": TRAFFIC})
        get("/apis/apps/v1/deployments?limit=1000", traffic)
        history = "/clusterd/v1/changes?namespace={namespace}&object=Deployment.apps/{name}&limit=50"
        get(*map(history.format_map, report["applications"][:CARDS_SHOWN]))
    return report


def measure(name: str, get_report: Callable[[], Any], crashing: int) -> None:
    """Times a way to get the report, and checks that it finds the crashes."""
    times = []
    for _ in range(ROUNDS):
        start = time.monotonic()
        report = get_report()
        times.append(1000 * (time.monotonic() - start))

        reasons = {finding["reason"] for finding in report["findings"]}
        if ("ContainerExits" in reasons) != (crashing > 0):
            raise RuntimeError(f"{crashing} pods crash, but the findings are {reasons}")

    print_figure(f"{name} with {crashing:,} crashing pods", "ms", *times)


def main() -> None:
    """Measures a healthy cluster, and then breaks more and more of it."""
    parser = argparse.ArgumentParser(prog="scripts/bench status")
    parser.add_argument("executable", help=argparse.SUPPRESS)
    parser.add_argument("--pods", type=int, default=5000, help="a multiple of 100")
    parser.add_argument("--port", type=int, default=16543)
    options = parser.parse_args()

    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # Monitoring and the diagnosis reach pods only through kubelets, so no address is dialled.
        server = start_clusterd(stack, work, options.executable, options.port)
        add_nodes(stack, server, options.pods // PODS_PER_NODE)
        for number in range(options.pods // REPLICAS):
            add_application(server, number)
        wait_until("all pods are bound", lambda: count_bound(server) >= options.pods)

        listed = json.loads(server.request("/api/v1/pods"))["items"]
        pods = ["{namespace}/pods/{name}".format_map(pod["metadata"]) for pod in listed]
        set_readiness(server, pods, is_ready=True)
        print_result("MB resident before", [server.megabytes("VmRSS")], 0)

        for crashing in (0, len(pods) // 10, len(pods)):
            set_readiness(server, pods[:crashing], is_ready=False)
            measure("`ctl status`", lambda: run_status(server, options.executable), crashing)
            measure("The dashboard's first page", lambda: load_first_page(server), crashing)
            print_result("MB resident afterwards", [server.megabytes("VmRSS")], 0)

    print(f"load average: {os.getloadavg()[0]:.2f}")


if __name__ == "__main__":
    main()
