"""Measures how a one-line change in a large image reaches three nodes, beside a local registry.

Run it with `scripts/bench push`. See README.md for the method.
"""

import argparse
import json
import os
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from figures import print_figure, print_version
from harness.checks import require, run_main, step
from harness.cluster import API_PORT, Cluster

NODES = (1, 2, 3)
BUILDER = 4
# Every host serves the same storage on its loopback, where Docker needs no certificate.
REGISTRY = "127.0.0.1:5000"
MEGABYTE = 1_000_000
START_SECONDS = 600
TARGET_RATIO = 2
DOCKERFILE = """FROM scratch
COPY busybox data /
COPY line /
CMD ["/busybox", "sleep", "86400"]
"""


@dataclass(frozen=True)
class Delivery:
    """What it took to get one version running on all nodes."""

    sent_bytes: int
    push_seconds: float
    running_seconds: float


class Bench:
    """Three nodes, a host that builds, and the directory that they all see."""

    def __init__(self, name: str, work: Path) -> None:
        self.cluster = Cluster(name, hosts=BUILDER, masters=1)
        self.work = work

        # The master's own kubeconfig names its loopback, which the builder cannot reach.
        server = f"server: https://{self.cluster.hosts[1].address}:{API_PORT}"
        own = self.cluster.kubeconfig.read_text()
        self.kubeconfig = work / "kubeconfig.yaml"
        self.kubeconfig.touch(mode=0o600)
        self.kubeconfig.write_text(re.sub(r"server: \S+", server, own))

    def docker(self, host: int, *arguments: object) -> str:
        return self.cluster.do("exec", host, "docker", *arguments)

    def ctl(self, *arguments: object) -> str:
        kubeconfig = f"--kubeconfig={self.kubeconfig}"
        return self.cluster.clusterd(BUILDER, "ctl", kubeconfig, *arguments)

    def sent_bytes(self, interface: str) -> int:
        """All that the builder has sent on an interface, with the headers of TLS, TCP and IP."""
        links = self.cluster.do(
            "exec", BUILDER, "ip", "-json", "-statistics", "link", "show", interface
        )
        return int(json.loads(links)[0]["stats64"]["tx"]["bytes"])

    def write_context(self, name: str, megabytes: int) -> None:
        """Writes new random data, so that no Docker has the large layer yet."""
        context = self.work / name
        context.mkdir()
        shutil.copy(str(shutil.which("busybox")), context / "busybox")
        (context / "Dockerfile").write_text(DOCKERFILE)
        with (context / "data").open("wb") as data:
            for _ in range(megabytes):
                data.write(os.urandom(MEGABYTE))

    def build(self, name: str, image: str) -> None:
        context = self.work / name
        (context / "line").write_text(f"This is {image}.\n")
        self.docker(BUILDER, "build", "--quiet", "--tag", image, context)

    def start_registries(self) -> None:
        storage = {"filesystem": {"rootdirectory": str(self.work / "registry")}}
        config = self.work / "registry.yaml"
        config.write_text(
            json.dumps(
                {"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}}
            )
        )

        script = """setsid docker-registry serve "$1" >/dev/null 2>&1 &
            until ss -ltn | grep -q "$2"; do sleep 0.1; done"""
        for host in (*NODES, BUILDER):
            self.cluster.do("exec", host, "sh", "-c", script, "sh", config, REGISTRY)

    def run_pods(self, image: str, version: int) -> None:
        """Starts a pod on each node, and waits until they all run."""
        container = {"name": "app", "image": image}
        pods = [
            {
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"name": f"app-{version}-{node}"},
                "spec": {
                    "nodeName": f"host{node}",
                    "hostNetwork": True,
                    "containers": [container],
                },
            }
            for node in NODES
        ]
        file = self.work / "pods.json"
        file.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": pods}))

        self.ctl("create", "--filename", file)
        self.ctl(
            "wait",
            "--for=condition=Ready",
            f"--timeout={START_SECONDS}s",
            "--filename",
            file,
        )

    def deliver_with_clusterd(self, version: int) -> Delivery:
        image = f"app:{version}"
        self.build("app", image)
        before = self.sent_bytes("eth0")

        started = time.monotonic()
        self.ctl("image", "push", image)
        pushed = time.monotonic()
        self.run_pods(image, version)
        running = time.monotonic()
        return Delivery(
            self.sent_bytes("eth0") - before, pushed - started, running - started
        )

    def deliver_with_registry(self, version: int) -> Delivery:
        image = f"{REGISTRY}/app:{version}"
        self.build("peer", image)
        before = self.sent_bytes("lo")

        def pull_and_run(node: int) -> str:
            return self.docker(
                node, "run", "--detach", "--network=host", "--pull=always", image
            )

        started = time.monotonic()
        self.docker(BUILDER, "push", image)
        pushed = time.monotonic()
        with ThreadPoolExecutor(len(NODES)) as pool:
            list(pool.map(pull_and_run, NODES))
        running = time.monotonic()
        return Delivery(
            self.sent_bytes("lo") - before, pushed - started, running - started
        )


def report(program: str, deliveries: list[Delivery]) -> None:
    first, *changes = deliveries
    for name, rounds in (("First version", [first]), ("One-line change", changes)):
        print_figure(
            f"{name}, sent",
            "MB",
            *(it.sent_bytes / MEGABYTE for it in rounds),
            program=program,
        )
        print_figure(
            f"{name}, until pushed",
            "s",
            *(it.push_seconds for it in rounds),
            program=program,
        )
        print_figure(
            f"{name}, until it runs",
            "s",
            *(it.running_seconds for it in rounds),
            program=program,
        )


def median_change(deliveries: list[Delivery]) -> float:
    return median(change.running_seconds for change in deliveries[1:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster")
    parser.add_argument("work", type=Path)
    parser.add_argument(
        "--megabytes", type=int, default=500, help="the size of the image"
    )
    parser.add_argument(
        "--rounds", type=int, default=3, help="the number of one-line changes"
    )
    options = parser.parse_args()

    bench = Bench(options.cluster, options.work)
    print_version("Docker", "dockerd", "--version")
    print_version("registry", "docker-registry", "--version")

    step("Writing two images")
    bench.start_registries()
    bench.write_context("app", options.megabytes)
    bench.write_context("peer", options.megabytes)

    ours = []
    peers = []
    for version in range(options.rounds + 1):
        step(f"Delivering version {version}")
        ours.append(bench.deliver_with_clusterd(version))
        peers.append(bench.deliver_with_registry(version))

    report("clusterd", ours)
    report("docker push and pull", peers)
    ratio = median_change(ours) / median_change(peers)
    print(f"RESULT a one-line change runs after {ratio:.2f}x of Docker's time; the target is {TARGET_RATIO}x")

    share = median(change.sent_bytes for change in ours[1:]) / (
        options.megabytes * MEGABYTE
    )
    print(f"RESULT a one-line change sends {share:.4%} of the image")
    require(share < 0.01, "a one-line change sends 1 % of the image or more")


if __name__ == "__main__":
    run_main(main)
