"""Injects faults into a cluster with floating addresses. After each fault and each repair it checks
the addresses' owners, what clients see, and that healthy hosts keep their endpoints and pods.
"""

import argparse
import os
import random
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from clients import Http, Load, api_request
from faults import KINDS, NO_FAULT, Fault, schedule
from harness.checks import CheckFailed, eventually, require, run_main, step
from harness.cluster import MASTERS, Host, running_cluster
from owners import Owners
from workload import (
    API_ADDRESS,
    CONFIG,
    FAILOVER_AFTER_SECONDS,
    LOAD_BALANCER_PORTS,
    LOCAL_HOSTS,
    PODS,
    Site,
    host_of,
    ingress_request,
    is_ready,
)

RATE = 20
TIMEOUT_SECONDS = 2
# Each request costs a TLS handshake, and waits for the new process during a reload.
API_RATE = 2
API_TIMEOUT_SECONDS = 5
# A state counts once it has lasted this long. Two owners for this long are a failure.
LASTING_SECONDS = 5
# Well below the 50 s after which a node is NotReady, which would end most faults by itself.
RECOVERY_SECONDS = 20
# The kernel keeps a Service's address for 15 s without clusterd. Its move then resets the open connections.
SERVICE_ADDRESS_MOVE_SECONDS = 20
MOVE_FAILURE_SECONDS = 3
ENDPOINT_SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"


class Observer:
    """The outside client, and the checks of what it sees."""

    def __init__(self, site: Site, stack: ExitStack) -> None:
        self.site = site
        self.cluster = site.cluster
        self.dns = site.dns_request()
        requests = {"ingress": ingress_request()}
        requests |= {name: site.load_balancer_request(name) for name in LOAD_BALANCER_PORTS}
        self.addresses = {"api": API_ADDRESS} | {name: request.address for name, request in requests.items()}

        namespace = self.cluster.client_namespace
        self.owners = stack.enter_context(Owners(namespace, self.addresses.values()))
        self.loads = {name: Load(namespace, request, RATE, TIMEOUT_SECONDS) for name, request in requests.items()}
        self.loads["api"] = Load(namespace, api_request(API_ADDRESS, "/livez"), API_RATE, API_TIMEOUT_SECONDS)
        for load in self.loads.values():
            stack.enter_context(load)

    def owner_of(self, name: str) -> int:
        return self.owners.the_one_of(self.addresses[name])

    def expected_names(self, fault: Fault) -> list[str]:
        """The addresses that must work during a fault: those that a running clusterd can hold."""
        names = [name for name in self.addresses if self.candidates(name, fault) - fault.unhealthy]
        return [name for name in names if fault.has_quorum or name != "api"]

    def candidates(self, name: str, fault: Fault) -> frozenset[int]:
        """The hosts that can serve an address. Services are in the kernel, and need no clusterd."""
        hosts = frozenset(self.cluster.hosts)
        return {
            "api": frozenset(MASTERS) - fault.without_api,
            "ingress": hosts - fault.unhealthy,
            "web": hosts - fault.dead,
            "local": LOCAL_HOSTS - fault.dead,
        }[name]

    def require_served(self, names: list[str], fault: Fault) -> None:
        for name in names:
            owner = self.owner_of(name)
            require(owner in self.candidates(name, fault), f"{name}: host{owner} owns it, but cannot serve it")
            self.loads[name].require_served_lately(name, LASTING_SECONDS)

    def require_none_left_behind(self, fault: Fault) -> None:
        """A host that is cut off cannot know of the new owner, so it is checked after the repair."""
        for host in self.cluster.hosts.values():
            if host.number in fault.dead:
                continue
            for address in host.addresses() & set(self.addresses.values()):
                require(self.owners.all_of(address) == {host.number}, f"{address} is left behind on {host.name}")

    def require_pod_served(self, host: Host) -> None:
        """A pod resolves a Service's name, and reaches all of that Service's endpoints."""
        namespace = host.sample_processes()[0] / "ns/net"
        dns = Load(namespace, self.dns, RATE, TIMEOUT_SECONDS)
        service = Load(namespace, Http(self.dns.expected, LOAD_BALANCER_PORTS["web"]), RATE, TIMEOUT_SECONDS)

        began = time.monotonic()
        with dns, service:
            time.sleep(1)
        dns.require_served(f"DNS from a pod on {host.name}", began)
        service.require_served(f"a Service from a pod on {host.name}", began)

    def check_state(self, names: list[str], fault: Fault) -> float:
        """Waits until the cluster has adapted to a fault or a repair. Returns since when it has served."""
        time.sleep(LASTING_SECONDS + API_TIMEOUT_SECONDS)
        eventually(lambda: self.require_served(names, fault), RECOVERY_SECONDS)
        recovered = time.monotonic() - LASTING_SECONDS
        eventually(lambda: self.require_none_left_behind(fault), LASTING_SECONDS)

        for host in self.cluster.hosts.values():
            if host.number not in fault.unhealthy:
                self.require_pod_served(host)

        if "api" in names:
            now = f"last-check={time.time()}"
            self.cluster.kubectl_at(API_ADDRESS, "annotate", "--overwrite", "namespace/default", now)
        return recovered

    def require_no_failure(self, names: list[str], since: float) -> None:
        for name in names:
            self.loads[name].require_served(name, since)

    def require_only_moves_failed(self, names: list[str], since: float, began: float) -> None:
        """Accepts failures only while the address of a Service leaves a host whose clusterd stopped at `began`."""
        for name in names:
            moves = self.owners.moves(self.addresses[name]) if name in LOAD_BALANCER_PORTS else []
            moves = [move for move in moves if began <= move <= began + SERVICE_ADDRESS_MOVE_SECONDS]

            load = self.loads[name]
            failed = [sample.sent for sample in load.samples if sample.error and sample.ended >= since]
            is_explained = all(any(abs(sent - move) < MOVE_FAILURE_SECONDS for move in moves) for sent in failed)
            require(is_explained, f"{name}: {load.summary(since)}")

    def require_no_conflict(self, since: float) -> None:
        for name, address in self.addresses.items():
            seconds = self.owners.longest_conflict(address, since)
            require(seconds < LASTING_SECONDS, f"{name}: several owners for {seconds:.1f} s")

    def describe(self, since: float) -> None:
        for name, address in self.addresses.items():
            print(f"    {name}: {self.loads[name].summary(since)}; owners {self.owners.changes(address, since)}")


def require_endpoints_kept(site: Site, endpoint_slice: Any, fault: Fault) -> None:
    name = endpoint_slice["metadata"]["labels"]["kubernetes.io/service-name"]
    if name not in site.placement:
        return

    endpoints = endpoint_slice.get("endpoints") or []
    ready = {host_of(endpoint["nodeName"]) for endpoint in endpoints if endpoint["conditions"].get("ready")}
    # Nothing shows whether a stopped host is dead, unless the masters were away themselves.
    healthy = site.placement[name] - (fault.unhealthy if fault.has_quorum else frozenset())
    require(ready or not healthy, f"the Service {name} was emptied")

    dropped = healthy - fault.without_api - ready
    require(not dropped, f"the Service {name} lost its endpoints on the healthy hosts {sorted(dropped)}")


def check_history(observer: Observer, fault: Fault, resource_version: str) -> None:
    """Checks every state of the round, however short it was."""
    cluster = observer.cluster
    for endpoint_slice in cluster.history(ENDPOINT_SLICES, resource_version):
        require_endpoints_kept(observer.site, endpoint_slice, fault)

    for node in cluster.history("/api/v1/nodes", resource_version) + cluster.get("/api/v1/nodes")["items"]:
        own = {entry["address"] for entry in node["status"]["addresses"]}
        floating = own & set(observer.addresses.values())
        require(not floating, f"{node['metadata']['name']} has {floating} as its own address")


def require_replaced(site: Site, fault: Fault) -> None:
    pods = site.cluster.get(PODS, avoid=fault.without_api)["items"]
    running = [pod for pod in pods if is_ready(pod) and host_of(pod["spec"]["nodeName"]) not in fault.dead]
    apps = {pod["metadata"]["labels"]["app"] for pod in running}
    for host in fault.dead:
        require(f"single-{host}" in apps, f"the pod of host{host} was not replaced")


def hold(observer: Observer, fault: Fault, names: list[str]) -> None:
    """Injects a fault, and checks the cluster for as long as it lasts."""
    began = time.monotonic()
    for command in fault.inject:
        observer.cluster.do(*command)
    recovered = observer.check_state(names, fault)

    if fault.awaits_replacement:
        eventually(lambda: require_replaced(observer.site, fault), FAILOVER_AFTER_SECONDS + RECOVERY_SECONDS)
        print(f"    the pod was replaced after {time.monotonic() - began:.0f} s")
    time.sleep(max(0, began + fault.min_seconds - time.monotonic()))

    if fault.is_seamless:
        observer.require_no_failure(names, began)
    elif fault.stopped:
        observer.require_only_moves_failed(names, recovered, began)
    else:
        observer.require_no_failure(names, recovered)


def run_round(observer: Observer, fault: Fault) -> list[str]:
    """Returns the failed checks. Raises if the cluster does not recover, since no round can follow."""
    site = observer.site
    containers = site.containers(except_on=fault.unhealthy if fault.has_quorum else frozenset())
    resource_version = site.cluster.get(PODS)["metadata"]["resourceVersion"]
    failures = []

    names = observer.expected_names(fault)
    began = time.monotonic()
    try:
        hold(observer, fault, names)
    except CheckFailed as failure:
        failures.append(f"during the fault: {failure}")
    observer.describe(began)

    print("  repair")
    repaired = time.monotonic()
    for command in fault.repair:
        site.cluster.do(*command)
    site.wait_until_complete()

    checks: list[Callable[[], object]] = [
        lambda: observer.check_state(list(observer.addresses), NO_FAULT),
        lambda: observer.require_no_failure([name for name in names if name != "api"], repaired),
        lambda: observer.require_no_conflict(began),
        lambda: check_history(observer, fault, resource_version),
        lambda: site.require_containers(containers),
    ]
    for check in checks:
        try:
            check()
        except CheckFailed as failure:
            failures.append(f"after the repair: {failure}")
    observer.describe(repaired)
    return failures


def choose_host(observer: Observer, generator: random.Random) -> int:
    """Chooses by role, because a fault of a host without one shows little."""
    role = generator.choice([*observer.addresses, "leader", "any"])
    any_host = generator.choice(list(observer.cluster.hosts))
    if role == "leader":
        return observer.cluster.leader()
    return any_host if role == "any" else observer.owner_of(role)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/chaos traffic", description=__doc__)
    parser.add_argument("rounds", nargs="?", type=int, default=2 * len(KINDS), help="default: %(default)s")
    parser.add_argument("--faults", nargs="+", choices=KINDS, default=list(KINDS), help="default: all")
    parser.add_argument("--agents", type=int, choices=range(4), default=1, help="beside three masters (default: 1)")
    parser.add_argument("--keep", action="store_true", help="do not remove the cluster")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("there must be at least one round")

    seed = os.environ.get("CHAOS_SEED") or str(random.getrandbits(32))
    print(f"CHAOS_SEED={seed}")
    generator = random.Random(seed)
    failures = []

    with running_cluster("traffic", CONFIG, options.agents, options.keep) as cluster, ExitStack() as stack:
        observer = Observer(Site(cluster), stack)
        observer.check_state(list(observer.addresses), NO_FAULT)

        for number, kind in enumerate(schedule(options.faults, options.rounds, generator), start=1):
            fault = KINDS[kind](choose_host(observer, generator))
            step(f"Round {number}, {kind}: {fault} (host{cluster.leader()} leads)")
            for failure in run_round(observer, fault):
                print(f"  FAILED {failure}")
                failures.append(f"round {number} ({fault}), {failure}")

    require(not failures, "\n".join([f"CHAOS_SEED={seed}", *failures]))
    step(f"All {options.rounds} rounds passed")


if __name__ == "__main__":
    run_main(main)
