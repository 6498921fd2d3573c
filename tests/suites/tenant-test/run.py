"""The steps of scripts/tenant-test. Runs as root in the host's network namespace."""

import argparse
import contextlib
import random
import resource
import shutil
from functools import partial
from pathlib import Path

import definitions
import exporter
import neighbour
from cases import CASES, GROUPS, USER, Tenant
from harness.checks import CheckFailed, run_main, wait_until
from harness.cluster import EXECUTABLE, Cluster
from host import Host
from kinds import NAMESPACE
from manifests import manifest, role_binding

ANSWER_SECONDS_MAX = 1
NEW_ROUTE_SECONDS_MAX = 2
# The rounds of scrapes and rule evaluations for which an input stays before the memory is read.
ROUNDS = 2


def save_store(host: Host) -> None:
    neighbour.wait_for_service(host)
    host.stop()
    shutil.copytree(host.directory / "data/store", host.directory / "saved-store")
    host.start()


def reset(host: Host) -> None:
    """Gives the tenant an empty namespace in a new process, which has no history or series of earlier inputs."""
    path = f"/api/v1/namespaces/{NAMESPACE}"
    host.request("DELETE", path)
    wait_until("the tenant's namespace is gone", lambda: host.request("GET", path).status == 404)

    host.stop()
    shutil.rmtree(host.directory / "data/monitoring")
    shutil.rmtree(host.directory / "data/store")
    shutil.copytree(host.directory / "saved-store", host.directory / "data/store")
    host.start()

    host.create("", manifest("v1", "Namespace", NAMESPACE))
    host.create(NAMESPACE, role_binding(USER, "edit"))
    account = f"{path}/serviceaccounts/default"
    wait_until("the tenant has access", lambda: host.request("GET", account, user=USER).status == 200)
    neighbour.wait_for_service(host)


def measure(host: Host, name: str, size: int) -> bool:
    """Prints what an input adds to the peak memory, and the neighbour's waits. Returns whether all are in limits."""
    reset(host)
    at_rest = host.peak_megabytes()

    with neighbour.requests_succeed(host) as durations, contextlib.ExitStack() as connections:
        tenant = Tenant(host, connections)
        CASES[name].send(tenant, size)
        new_route = neighbour.seconds_for_new_route(host)
        for _ in range(ROUNDS):
            neighbour.wait_for_service(host)
    growth = host.peak_megabytes() - (tenant.megabytes_before_reading or at_rest)

    if tenant.statuses & {401, 403, 404, 500}:
        raise CheckFailed(f"{name} did not reach its target: {tenant.statuses}")

    host.stop()
    host.start()
    neighbour.wait_for_service(host)
    growth_at_start = host.peak_megabytes() - at_rest

    # What many stored objects take is for a quota to limit.
    counted = growth if tenant.megabytes_before_reading else max(growth, growth_at_start)
    verdict = ""
    if counted > CASES[name].growth_megabytes_max:
        verdict += " TOO MUCH"
    if max(durations) > ANSWER_SECONDS_MAX or new_route > NEW_ROUTE_SECONDS_MAX:
        verdict += " TOO SLOW"

    statuses = ",".join(map(str, sorted(tenant.statuses)))
    memory = f"{at_rest:8} {growth:+6} {growth_at_start:+8}"
    print(f"{name:24.24} {size:10} {statuses:>11} {memory} {max(durations):9.2f} {new_route:6.2f}{verdict}")
    return not verdict


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/tenant-test")
    parser.add_argument("cluster")
    parser.add_argument("cgroup", type=Path)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--scale", type=float, action="append")
    parser.add_argument("cases", nargs="*")
    options = parser.parse_intermixed_args()

    names = [name for given in options.cases or CASES for name in GROUPS.get(given, [given])]
    if unknown := set(names) - CASES.keys():
        raise CheckFailed(f"no case {min(unknown)}; there are: {' '.join(CASES)}")

    # One case keeps more connections open than the usual soft limit allows.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    host = Host(Cluster(options.cluster, hosts=1), options.cgroup)
    exporter.start()
    definitions.install(partial(host.cluster.do, "exec", 1, EXECUTABLE, "ctl"))
    neighbour.create(host)
    save_store(host)

    print(f"{'INPUT':24} {'SIZE':>10} {'STATUSES':>11} MB, REST  ADDED  RESTART S, ANSWER  ROUTE")
    results = []
    for name in names:
        scales = options.scale or CASES[name].scales
        if options.seed is not None:
            scales = [10 ** random.Random(f"{options.seed} {name}").uniform(-1, 1)]

        for scale in scales:
            results.append(measure(host, name, max(1, round(CASES[name].size * scale))))

    if not all(results):
        raise CheckFailed(f"{results.count(False)} inputs added too much memory or delayed the neighbour")


if __name__ == "__main__":
    run_main(main)
