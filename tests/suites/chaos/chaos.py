"""Injects faults into a cluster with floating addresses. After each fault and each repair it checks
the addresses' owners, what clients see, and that healthy hosts keep their endpoints and pods.
"""

import argparse
import json
import os
import random
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime
from typing import Any

import busy
import disturbances
import faults
import half_broken
from clients import Http, Load, api_request
from faults import NO_FAULT, Fault, schedule
from harness.checks import CheckFailed, eventually, require, run_main, step
from harness.cluster import MASTERS, Host, running_cluster
from harness.health import problems
from owners import Owners
from workload import (
    API_ADDRESS,
    CONFIG,
    ENDPOINT_SLICES,
    FAILOVER_AFTER_SECONDS,
    LOAD_BALANCER_PORTS,
    LOCAL_HOSTS,
    PODS,
    Site,
    host_of,
    ingress_request,
    is_ready,
    ready_hosts,
    service_of,
)

KINDS = faults.KINDS | half_broken.KINDS
ALL_KINDS = [*KINDS, *disturbances.KINDS]

# Each response fills several packets, so that a small MTU is noticed.
PADDING_BYTES = 4000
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
# For a half-broken host: by when every request must succeed again, and an event must name the cause.
SERVED_AGAIN_SECONDS = 15
NAMED_SECONDS = 60
# An alert then needs a scrape, an evaluation and its `for`, which take up to 30 s each.
ALERTED_SECONDS = NAMED_SECONDS + 90
NODE_EVENTS = "/api/v1/namespaces/default/events?fieldSelector=involvedObject.kind%3DNode"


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
            "api": frozenset(MASTERS) - fault.without_api - fault.without_store,
            "ingress": hosts - fault.unhealthy,
            "web": hosts - fault.dead,
            "local": LOCAL_HOSTS - fault.dead - fault.without_pods,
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
            if host.number not in fault.unhealthy | fault.unfit:
                self.require_pod_served(host)

        if "api" in names:
            now = f"last-check={time.time()}"
            self.cluster.kubectl_at(API_ADDRESS, "annotate", "--overwrite", "namespace/default", now)
        return recovered

    def settle(self) -> None:
        self.site.wait_until_complete()
        self.check_state(list(self.addresses), NO_FAULT)

    def require_no_failure(self, names: list[str], since: float) -> None:
        for name in names:
            self.loads[name].require_served(name, since)

    def require_served_again(self, names: list[str], began: float) -> None:
        time.sleep(max(0, began + SERVED_AGAIN_SECONDS + 2 * LASTING_SECONDS - time.monotonic()))
        for name in names:
            require_recovered(name, self.loads[name], began)

    def require_served_after_repair(self, fault: Fault, names: list[str], repaired: float) -> None:
        if fault.has_disruptive_repair:
            self.require_served_again(names, repaired)
        elif fault.is_split:
            self.require_only_conflicts_failed(names, repaired)
        else:
            self.require_no_failure(names, repaired)

    def require_only_conflicts_failed(self, names: list[str], since: float) -> None:
        """When two owners meet, the connections that reach the one that gives way are lost."""
        for name in names:
            load = self.loads[name]
            summary = load.summary(since)

            failed = [sample.sent for sample in load.samples if sample.error and sample.ended >= since]
            is_explained = all(self.owners.had_conflict(self.addresses[name], sent) for sent in failed)
            require(summary.requests and is_explained, f"{name}: {summary}")

    def store_reads(self) -> Load:
        """Unlike /livez, these requests fail on a master whose store does not answer."""
        request = api_request(API_ADDRESS, "/api/v1/namespaces/default")
        request.tls = self.cluster.admin_tls
        return Load(self.cluster.client_namespace, request, API_RATE, API_TIMEOUT_SECONDS)

    def token_requests(self) -> Load:
        """These requests have a new token of one hour, which a master with a wrong clock refuses."""
        token = self.cluster.directory / "client-token"
        token.write_text(self.cluster.kubectl("create", "token", "default"))
        request = api_request(API_ADDRESS, "/api", token=token)
        return Load(self.cluster.client_namespace, request, API_RATE, API_TIMEOUT_SECONDS)

    def reports(self, fault: Fault, host: Host) -> list[str]:
        """The events about a host, or its log if it cannot write any. Each begins with its time."""
        if host.number in fault.isolated:
            return host.log()

        events = json.loads(self.cluster.kubectl_at(API_ADDRESS, "get", "--raw", NODE_EVENTS))["items"]
        lines = [
            f"{event.get(field)} {event['involvedObject']['name']} {event['reason']}: {event['message']}"
            for event in events
            for field in ("firstTimestamp", "lastTimestamp")
        ]
        return [line for line in lines if host.name in line]

    def require_named(self, fault: Fault, host: Host, began: float) -> None:
        # Events have whole seconds of the wall clock.
        since = int(time.time() - (time.monotonic() - began))

        for line in filter(re.compile(fault.cause).search, self.reports(fault, host)):
            timestamp, text = line.split(maxsplit=1)
            seconds = datetime.fromisoformat(timestamp).timestamp() - since
            if 0 <= seconds <= NAMED_SECONDS:
                print(f"    named after {seconds:.0f} s: {text}")
                return

        raise CheckFailed(f"nothing about {host.name} matched {fault.cause!r} within {NAMED_SECONDS} s")

    def has_condition(self, fault: Fault, host: Host) -> bool:
        node = self.cluster.get(f"/api/v1/nodes/{host.name}", avoid=frozenset({host.number}))
        return any((it["type"], it["status"]) == (fault.condition, "True") for it in node["status"]["conditions"])

    def require_reported(self, fault: Fault, host: Host, began: float) -> None:
        """Waits for a disturbance's condition, finding and alert. Their own times may come from a wrong clock."""
        master = next(number for number in MASTERS if number != host.number)

        def require_match(reports: list[Any]) -> None:
            texts = [text for text in map(json.dumps, reports) if host.name in text]
            is_named = any(re.search(fault.cause, text, re.IGNORECASE) for text in texts)
            require(is_named, f"nothing about {host.name} matches {fault.cause!r}: {texts}")

        def findings() -> list[Any]:
            return [(finding.get("subject"), finding["summary"]) for finding in problems(self.cluster, master)]

        within(NAMED_SECONDS, began, fault.condition, lambda: require(self.has_condition(fault, host), "not set"))
        within(NAMED_SECONDS, began, "the finding", lambda: require_match(findings()))
        within(ALERTED_SECONDS, began, "the alert", lambda: require_match(disturbances.firing_alerts(self.cluster)))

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


def within(seconds: float, began: float, what: str, check: Callable[[], object]) -> None:
    """Repeats a check that must pass by so many seconds after `began`, and prints when it did."""
    try:
        eventually(check, began + seconds - time.monotonic())
    except CheckFailed as failure:
        raise CheckFailed(f"{what}, after {seconds} s: {failure}") from failure

    elapsed = time.monotonic() - began
    require(elapsed <= seconds, f"{what} was seen only after {elapsed:.0f} s")
    print(f"    {what} after {elapsed:.0f} s")


def failures_of(checks: list[Callable[[], object]]) -> Iterator[str]:
    for check in checks:
        try:
            check()
        except CheckFailed as failure:
            yield str(failure)


def require_recovered(name: str, load: Load, began: float) -> None:
    summary = load.summary(began)
    require(max(summary.last_failure, summary.longest_silence) <= SERVED_AGAIN_SECONDS, f"{name}: {summary}")


def require_endpoints_kept(site: Site, endpoint_slice: Any, fault: Fault) -> None:
    name = service_of(endpoint_slice)
    if name not in site.placement:
        return

    ready = ready_hosts(endpoint_slice)
    # Nothing shows whether a stopped host is dead, unless the masters were away themselves.
    healthy = site.placement[name] - fault.unfit - (fault.unhealthy if fault.has_quorum else frozenset())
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


def hold_half_broken(observer: Observer, fault: Fault, names: list[str], host: Host) -> None:
    """Like `hold`, with the limits for a host that keeps running."""
    with observer.store_reads() as reads:
        began = time.monotonic()
        for command in fault.inject:
            observer.cluster.do(*command)

        eventually(lambda: observer.require_named(fault, host, began), NAMED_SECONDS)
        observer.check_state(names, fault)
        time.sleep(max(0, began + fault.min_seconds - time.monotonic()))

        print(f"    reads: {reads.summary(began)}")
        observer.require_served_again(names, began)
        require_recovered("reads", reads, began)

    if fault.without_store:
        observer.require_no_failure([name for name in names if name != "api"], began)


def hold_disturbed(observer: Observer, fault: Fault, names: list[str], host: Host) -> None:
    """Like `hold`, for a host that must itself keep serving, whether or not it has a floating address."""
    request = fault.direct_request or ingress_request(host.address)
    direct = Load(observer.cluster.client_namespace, request, RATE, TIMEOUT_SECONDS)

    with direct, observer.token_requests() as with_token:
        began = time.monotonic()
        for command in fault.inject:
            observer.cluster.do(*command)

        checks: list[Callable[[], object]] = [
            lambda: observer.require_reported(fault, host, began) if fault.condition else None,
            lambda: observer.check_state(names, fault),
            lambda: time.sleep(max(0, began + fault.min_seconds - time.monotonic())),
            lambda: observer.require_served_again(names, began),
            lambda: observer.require_no_failure(names if fault.is_seamless else [], began),
            lambda: require_recovered(f"the ingress of {host.name}", direct, began),
            lambda: require_recovered("the API with a token", with_token, began),
            lambda: disturbances.canaries(observer.cluster),
            fault.last_check,
        ]
        failures = list(failures_of(checks))
        print(f"    the ingress of {host.name}: {direct.summary(began)}")
        print(f"    the API with a token: {with_token.summary(began)}")

    require(not failures, "; ".join(failures))


def run_round(observer: Observer, kind: str, fault: Fault, host: Host) -> list[str]:
    """Returns the failed checks. Raises if the cluster does not recover, since no round can follow."""
    step(f"{kind}: {fault} (host{observer.cluster.leader()} leads)")
    site = observer.site
    containers = site.containers(except_on=fault.unhealthy | fault.without_pods if fault.has_quorum else frozenset())
    resource_version = site.cluster.get(PODS)["metadata"]["resourceVersion"]
    failures = []

    names = observer.expected_names(fault)
    began = time.monotonic()
    try:
        if kind in disturbances.KINDS:
            hold_disturbed(observer, fault, names, host)
        elif fault.cause:
            hold_half_broken(observer, fault, names, host)
        else:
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
        lambda: observer.require_served_after_repair(fault, [name for name in names if name != "api"], repaired),
        lambda: observer.require_no_conflict(began),
        lambda: check_history(observer, fault, resource_version),
        lambda: site.require_containers(containers),
    ]
    failures += [f"after the repair: {failure}" for failure in failures_of(checks)]
    observer.describe(repaired)
    return failures


def run_disturbed_round(observer: Observer, kind: str, host: Host) -> list[str]:
    """Like `run_round`. In addition, no canary alert may end, and the Node's condition must end with the fault."""
    cluster = observer.cluster

    def require_canaries_kept() -> None:
        after = disturbances.canaries(cluster)
        require(after == before, f"a canary alert has ended: they fired since {before}, and now since {after}")

    def require_condition_ended() -> None:
        require(not observer.has_condition(fault, host), f"{fault.condition} has outlasted the repair")

    with disturbances.KINDS[kind](cluster, host) as fault:
        observer.settle()
        eventually(lambda: disturbances.canaries(cluster))
        before = disturbances.canaries(cluster)

        failures = run_round(observer, kind, fault, host)
        failures += failures_of([lambda: eventually(require_condition_ended, NAMED_SECONDS), require_canaries_kept])
        return failures


@contextmanager
def set_up_for(kind: str, observer: Observer) -> Iterator[None]:
    if kind not in half_broken.SETUPS:
        yield
        return

    step(f"Restarting the hosts for {kind}")
    with half_broken.SETUPS[kind](observer.cluster):
        observer.settle()
        yield
    observer.settle()


def choose_host(observer: Observer, kind: str, generator: random.Random) -> int:
    """Chooses by role, because a fault of a host without one shows little."""
    if kind == "agent-disk":
        return generator.choice([host for host in observer.cluster.hosts if host not in MASTERS])
    if kind.endswith("-disk"):
        return generator.choice([observer.owner_of("api"), observer.cluster.leader()])

    role = generator.choice([*observer.addresses, "leader", "any"])
    any_host = generator.choice(list(observer.cluster.hosts))
    if role == "leader":
        return observer.cluster.leader()
    return any_host if role == "any" else observer.owner_of(role)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/chaos traffic", description=__doc__)
    parser.add_argument("rounds", nargs="?", type=int, help="default: two of each fault")
    parser.add_argument("--faults", nargs="+", choices=ALL_KINDS, help="default: all")
    parser.add_argument("--agents", type=int, choices=range(4), default=1, help="beside the masters (default: 1)")
    parser.add_argument("--keep", action="store_true", help="do not remove the cluster")
    parser.add_argument("--busy", type=float, metavar="MINUTES", help="inject no fault; saturate cores and disk")
    parser.add_argument("--spinners", type=int, default=4, help="for each core, with --busy (default: 4; 0 for none)")
    parser.add_argument("--nice", type=int, default=0, help="the niceness of the spinners (default: 0)")
    parser.add_argument("--masters", type=int, choices=(1, 3), default=3, help="with --busy (default: 3)")
    options = parser.parse_args()

    if options.masters == 1 and not (options.busy and options.agents):
        parser.error("--masters 1 needs --busy and an agent")
    if options.faults is None:
        options.faults = [kind for kind in ALL_KINDS if options.agents or kind != "agent-disk"]
    if "agent-disk" in options.faults and not options.agents:
        parser.error("the fault agent-disk needs an agent")
    if options.busy is not None and options.busy <= 0:
        parser.error("--busy must be more than 0")
    if options.rounds is None:
        options.rounds = 2 * len(options.faults)
    if options.rounds < 1:
        parser.error("there must be at least one round")
    return options


def main() -> None:
    options = parse_options()
    seed = os.environ.get("CHAOS_SEED") or str(random.getrandbits(32))
    print(f"CHAOS_SEED={seed}")
    generator = random.Random(seed)
    failures = []

    with ExitStack() as stack:
        cluster = stack.enter_context(
            running_cluster(
                "traffic", CONFIG, options.agents, options.keep, masters=options.masters, own_clocks=not options.busy
            )
        )
        observer = Observer(Site(cluster, PADDING_BYTES), stack)
        observer.settle()

        if options.busy:
            began = time.monotonic()
            stack.callback(observer.describe, began)
            busy.observe(observer.site, observer.owners, options.busy, options.spinners, options.nice)
            observer.require_no_failure(["ingress"], began)
            return

        disturbances.prepare(cluster)
        for number, kind in enumerate(schedule(options.faults, options.rounds, generator), start=1):
            with set_up_for(kind, observer):
                host = cluster.hosts[choose_host(observer, kind, generator)]
                step(f"Round {number}")
                if kind in disturbances.KINDS:
                    found = run_disturbed_round(observer, kind, host)
                else:
                    found = run_round(observer, kind, KINDS[kind](host.number), host)

                for failure in found:
                    print(f"  FAILED {failure}")
                    failures.append(f"round {number} ({kind} on {host.name}), {failure}")

    require(not failures, "\n".join([f"CHAOS_SEED={seed}", *failures]))
    step(f"All {options.rounds} rounds passed")


if __name__ == "__main__":
    run_main(main)
