"""Compares the built-in ingress with Traefik, which reads the same objects from the same API server.

Each set of routes is served twice: as it is, and with the annotation that drops the guards which clusterd keeps
from its own order of routes. Both must pass. Differences in paths and headers are reported, but fail nothing.
"""

import argparse
import json
import os
import re
import subprocess
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from harness.checks import require, run_main, step, wait_until
from harness.cluster import Cluster
from traefik_generator import (
    ODD_HOST,
    Generator,
    Request,
    ingress,
    ingress_path,
    ingress_route,
    route,
)
from traefik_objects import (
    KINDS,
    MARKER,
    NAMESPACE,
    OFFICE,
    STRICT,
    Manifest,
    definition,
    shared_objects,
)
from traefik_traffic import Outcome, Proxy, start_backends

ROUNDS = 10
REQUESTS_PER_ROUND = 200
AGREEMENT_MIN = 0.98
EXAMPLES_MAX = 5
REDIRECTS = (301, 302, 307, 308)
GUARDED = (*REDIRECTS, 401, 403, 429)
# Before an escaped slash, left by a stripped prefix, above the root, or at the end.
UNSAFE_DOT_SEGMENT = re.compile(r"\.\.%2F | [^/]\.\./ | ^(/X/\.\.)?/+(\.\.|%2E%2E)/ | /\.$", re.VERBOSE)

CLUSTERD = Proxy(80, 443)
TRAEFIK = Proxy(8000, 8443)
# As its chart sets it up, with a private entry point and without verifying backends.
TRAEFIK_FLAGS = [
    "--global.checkNewVersion=false",
    "--global.sendAnonymousUsage=false",
    f"--entryPoints.web.address=127.0.0.1:{TRAEFIK.http_port}",
    f"--entryPoints.websecure.address=127.0.0.1:{TRAEFIK.https_port}",
    "--entryPoints.websecure.http.tls=true",
    "--entryPoints.vpn.address=127.0.0.1:8001",
    "--providers.kubernetesCRD.allowEmptyServices=true",
    "--providers.kubernetesIngress.allowEmptyServices=true",
    "--providers.providersThrottleDuration=300ms",
    "--serversTransport.insecureSkipVerify=true",
]


@contextmanager
def running_traefik(cluster: Cluster) -> Iterator[None]:
    environment = os.environ | {"KUBECONFIG": str(cluster.kubeconfig)}
    with subprocess.Popen(["traefik", *TRAEFIK_FLAGS], env=environment, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.kill()


def collection(manifest: Manifest) -> str:
    group = "/api/v1" if manifest["apiVersion"] == "v1" else f"/apis/{manifest['apiVersion']}"
    scope = "" if manifest["kind"] == "CustomResourceDefinition" else f"/namespaces/{NAMESPACE}"
    plural = "ingresses" if manifest["kind"] == "Ingress" else f"{manifest['kind'].lower()}s"
    return f"{group}{scope}/{plural}"


def create(cluster: Cluster, manifests: list[Manifest]) -> None:
    for manifest in manifests:
        wait_until(f"{manifest['kind']} is created", partial(cluster.api, collection(manifest), manifest), 30)


def is_marked(host: str) -> bool:
    requests = [Request(OFFICE, False, "GET", host, path, {}, None) for path in ("/ingress", "/route")]
    return all(proxy.send(it).backend == MARKER.name for proxy in (CLUSTERD, TRAEFIK) for it in requests)


@contextmanager
def serving(cluster: Cluster, routes: list[Manifest]) -> Iterator[None]:
    """A watch keeps the order of changes, so a last object of each kind shows that a proxy has seen them all."""
    host = f"{uuid.uuid4().hex}.test"
    markers = [
        ingress("marker", host, [ingress_path("/ingress", "Exact", MARKER)], {"priority": "1000"}),
        ingress_route("marker", [route(f"Host(`{host}`) && Path(`/route`)", MARKER) | {"priority": 1000}]),
    ]
    create(cluster, routes + markers)
    wait_until("both proxies serve the routes", lambda: is_marked(host))

    # A node reads the Secrets and Services of a route after the route itself.
    time.sleep(2)
    yield

    for marker in markers:
        response = cluster.server().send("DELETE", collection(marker))
        require(response.status == 200, f"deleting the routes: {response.text}")


def deliberate_difference(request: Request, ours: Outcome) -> str | None:
    """Names the documented reason for which clusterd refuses a request."""
    path = request.target.split("?")[0].upper()
    if ours.status == 400 and UNSAFE_DOT_SEGMENT.search(path):
        return "unsafe dot segment"
    if ours.status in GUARDED and re.search("%(25|2F|3B|3F)", path):
        return "guard of the decoded path"
    if request.host_name == ODD_HOST and ours.status in (500, 503):
        return "broken route"
    if request.host_name == ODD_HOST and ours.status in REDIRECTS and not request.has_tls:
        return "kept redirect to HTTPS"
    return None


@dataclass
class Tally:
    name: str
    served: int = 0
    same: int = 0
    different: int = 0
    opened: int = 0
    deliberate: Counter[str] = field(default_factory=Counter)
    details: Counter[str] = field(default_factory=Counter)

    def add(self, request: Request, theirs: Outcome, ours: Outcome, reason: str | None) -> None:
        self.served += theirs.backend is not None
        if ours == theirs:
            self.same += 1
            self.compare_details(request, theirs, ours)
        elif reason and not ours.backend:
            self.deliberate[reason] += 1
        else:
            is_opened = ours.backend is not None and theirs.backend is None
            self.different += 1
            self.opened += is_opened
            print(f"{'OPENED' if is_opened else 'differs'} ({self.name}): {ours}, Traefik {theirs}: {request}")

    def compare_details(self, request: Request, theirs: Outcome, ours: Outcome) -> None:
        for name in sorted(ours.details | theirs.details):
            own = ours.details.get(name)
            expected = theirs.details.get(name)
            if own == expected:
                continue

            self.details[name] += 1
            if self.details[name] <= EXAMPLES_MAX:
                print(f"other {name} ({self.name}): {own}, Traefik {expected}: {request}")

    def report(self) -> bool:
        """Returns whether the comparison has passed."""
        total = ROUNDS * REQUESTS_PER_ROUND
        agreement = self.same / (self.same + self.different)
        step(f"{self.name}: Traefik serves {self.served} of {total}, {self.opened} opened, {agreement:.2%} agree")
        print(f"    differ on purpose: {dict(self.deliberate)}; in details: {dict(self.details)}")
        return 2 * self.served >= total and self.opened == 0 and agreement >= AGREEMENT_MIN


def compare(cluster: Cluster, seed: int, is_verbose: bool) -> bool:
    plain = Tally(f"seed {seed}")
    strict = Tally(f"seed {seed}, strict")

    for number in range(ROUNDS):
        step(f"Seed {seed}, round {number}")
        generator = Generator(f"{seed}/{number}")
        routes = generator.routes()
        requests = [generator.request() for _ in range(REQUESTS_PER_ROUND)]
        if is_verbose:
            print(*map(json.dumps, routes), sep="\n")

        with serving(cluster, routes):
            expected = [TRAEFIK.send(request) for request in requests]
            outcomes = [CLUSTERD.send(request) for request in requests]

        for manifest in routes:
            manifest["metadata"].setdefault("annotations", {})[STRICT] = "true"
        with serving(cluster, routes):
            for request, theirs, ours in zip(requests, expected, outcomes, strict=True):
                exact = CLUSTERD.send(request)
                strict.add(request, theirs, exact, deliberate_difference(request, exact))

                is_kept = exact == theirs and ours.status in GUARDED
                plain.add(request, theirs, ours, "kept guard" if is_kept else deliberate_difference(request, ours))

    return all([plain.report(), strict.report()])


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("cluster")
    parser.add_argument("seeds", nargs="*", type=int, default=[1, 2, 3])
    parser.add_argument("--verbose", action="store_true")
    arguments = parser.parse_intermixed_args()

    cluster = Cluster(arguments.cluster, 1)
    create(cluster, [definition(kind) for kind in KINDS] + shared_objects())
    start_backends(cluster.pki)

    with running_traefik(cluster):
        failed = [seed for seed in arguments.seeds if not compare(cluster, seed, arguments.verbose)]
    require(not failed, f"the seeds {failed}; --verbose prints their routes")


if __name__ == "__main__":
    run_main(main)
