"""Reloads, upgrades and rotates the CAs of a cluster under HTTP, API and DNS load. No request or query
may fail, although none is retried, and no pod may restart.
"""

import argparse
import json
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

from clients import Load, Summary, api_request
from harness.checks import CheckFailed, eventually, require, run, run_main, step
from harness.cluster import EXECUTABLE, MASTERS, Cluster, Host, running_cluster
from http2 import Http2
from release import Release, make_release
from workload import (
    API_ADDRESS,
    CONFIG,
    LOAD_BALANCER_PORTS,
    SERVICES,
    Site,
    ingress_request,
)

RELOADS = 20
RATE = 10
# Generous, because this counts failures, and must not count a slow machine.
TIMEOUT_SECONDS = 5
API_RATE = 2
# A request to a master that reloads waits for the new process.
API_TIMEOUT_SECONDS = 20
POD_TOKEN = "root/var/run/secrets/kubernetes.io/serviceaccount/token"


def api_loads(cluster: Cluster) -> dict[str, Load]:
    """Reads with a pod's token, each of which needs the store and the leader."""
    cluster.kubectl("create", "rolebinding", "view", "--clusterrole=view", "--serviceaccount=default:default")
    token = cluster.hosts[1].sample_processes()[0] / POD_TOKEN
    read = partial(api_request, path=f"{SERVICES}/web", token=token)
    load = partial(Load, cluster.client_namespace, rate=API_RATE, timeout=API_TIMEOUT_SECONDS)

    loads = {"the API address": load(read(API_ADDRESS))}
    for master in MASTERS:
        host = cluster.hosts[master]
        loads[f"{host.name}, API with keep-alive"] = load(read(host.address, keep_alive=True))
        loads[f"{host.name}, API with HTTP/2"] = load(Http2(read(host.address)))
    return loads


def start_loads(site: Site, stack: ExitStack) -> dict[str, Load]:
    """Each host gets requests of its own, so that no address can hide a gap by moving."""
    client = site.cluster.client_namespace
    load = partial(Load, rate=RATE, timeout=TIMEOUT_SECONDS)
    loads = {"the ingress address": load(client, ingress_request())}
    loads |= {f"the Service {name}": load(client, site.load_balancer_request(name)) for name in LOAD_BALANCER_PORTS}

    for host in site.cluster.hosts.values():
        loads[f"{host.name}, new connections"] = load(client, ingress_request(host.address))
        loads[f"{host.name}, keep-alive"] = load(client, ingress_request(host.address, keep_alive=True))
        loads[f"{host.name}, HTTP/2"] = load(client, Http2(ingress_request(host.address)))
        loads[f"{host.name}, DNS"] = load(host.sample_processes()[0] / "ns/net", site.dns_request())

    loads |= api_loads(site.cluster)
    return {name: stack.enter_context(load) for name, load in loads.items()}


def error_of(action: Callable[[], object], complaint: str) -> str:
    """Runs a command that must fail, and returns its message."""
    try:
        action()
    except CheckFailed as error:
        return str(error)
    raise CheckFailed(complaint)


def reload_in_turn(cluster: Cluster) -> None:
    hosts = list(cluster.hosts.values())
    for count in range(RELOADS):
        host = hosts[count % len(hosts)]
        before = host.clusterd
        cluster.do("reload", host.number)
        require(host.clusterd != before, f"{host.name} still runs the same process")
        eventually(cluster.leader)


def install(cluster: Cluster, release: Release) -> str:
    return cluster.clusterd(1, "upgrade", release.directory, "--public-key", release.public_key)


def require_executable(host: Host, expected: bytes) -> None:
    require((host.directory / "bin/clusterd").read_bytes() == expected, f"{host.name} has the wrong executable")
    require((host.clusterd / "exe").read_bytes() == expected, f"{host.name} runs the wrong executable")


def upgrade_and_roll_back(cluster: Cluster) -> None:
    old = EXECUTABLE.read_bytes()
    # The loader ignores bytes after the end, and they tell the two releases apart.
    new = old + b"next release"

    print(install(cluster, make_release(cluster.directory / "good", "9.0.0", new)))
    for host in cluster.hosts.values():
        require_executable(host, new)

    print(cluster.clusterd(1, "upgrade", "rollback"))
    for host in cluster.hosts.values():
        require_executable(host, old)


def upgrade_to_broken_executables(cluster: Cluster) -> None:
    old = {host: (host.clusterd / "exe").read_bytes() for host in cluster.hosts.values()}
    broken = {
        "truncated": EXECUTABLE.read_bytes()[: 1 << 20],
        "cannot-serve": f'#!/bin/sh\ncase $1 in server | agent) exit 1 ;; esac\nexec "{EXECUTABLE}" "$@"\n'.encode(),
    }

    for name, executable in broken.items():
        release = make_release(cluster.directory / name, "9.0.1", executable)
        print(error_of(partial(install, cluster, release), f"the upgrade to the {name} executable succeeded"))

        status = json.loads(cluster.clusterd(1, "upgrade", "status", "-o", "json"))
        states = sorted(host["state"] for host in status["hosts"])
        require(states == ["failed"] + ["pending"] * (len(states) - 1), f"it did not stop at the first host: {status}")

        eventually(cluster.leader)
        for host, expected in old.items():
            require_executable(host, expected)


def request_with(cluster: Cluster, address: str, *credential: str) -> str:
    """Does not verify the server, so that a failure is the server's refusal."""
    command = ["nsenter", f"--net={cluster.client_namespace}", "kubectl", f"--server=https://{address}:6443"]
    return run(*command, "--insecure-skip-tls-verify", "--request-timeout=10s", *credential, "get", "--raw", "/api")


def token_flags(token: str) -> list[str]:
    return ["--kubeconfig=/dev/null", f"--token={token.strip()}"]


def rotate_cas(cluster: Cluster) -> None:
    kubeconfig = shutil.copy(cluster.kubeconfig, cluster.directory / "old-kubeconfig.yaml")
    pod_tokens = [host.sample_processes()[0] / POD_TOKEN for host in cluster.hosts.values()]
    old_credentials = {
        "kubeconfig": [f"--kubeconfig={kubeconfig}"],
        "service account token": token_flags(cluster.kubectl("create", "token", "default")),
        "token of a pod": token_flags(pod_tokens[0].read_text()),
    }
    for credential in old_credentials.values():
        request_with(cluster, API_ADDRESS, *credential)

    print(cluster.clusterd(1, "certificate", "rotate-ca", "--yes", "--pod-grace", "10s"))

    for master in MASTERS:
        address = cluster.hosts[master].address
        for name, credential in old_credentials.items():
            error = error_of(partial(request_with, cluster, address, *credential), f"{address} accepts the old {name}")
            require("logged in" in error or "remote error: tls" in error, f"the old {name} failed otherwise: {error}")

    cluster.kubectl_at(API_ADDRESS, "get", "nodes")
    for token in pod_tokens:
        request_with(cluster, API_ADDRESS, *token_flags(token.read_text()))
    # Logs come through each node's tunnel, with its new certificate.
    cluster.kubectl("logs", "--selector=app=web")


PARTS = {
    "reload": reload_in_turn,
    "upgrade": upgrade_and_roll_back,
    "broken": upgrade_to_broken_executables,
    "rotate": rotate_cas,
}


def report(clients: str, summaries: list[Summary]) -> None:
    requests = sum(summary.requests for summary in summaries)
    failed = sum(summary.failed for summary in summaries)
    silence = max(summary.longest_silence for summary in summaries)
    print(f"{clients}: {failed} of {requests} requests failed; at most {silence:.2f} s without answers")

    if unsent := sum(summary.unsent for summary in summaries):
        print(f"The clients were too slow to send {unsent} more")


def run_part(site: Site, loads: dict[str, Load], part: str) -> list[str]:
    """Returns the failed checks."""
    containers = site.containers()
    failures = []

    began = time.monotonic()
    try:
        PARTS[part](site.cluster)
    except CheckFailed as failure:
        failures.append(str(failure))
    time.sleep(TIMEOUT_SECONDS)
    site.wait_until_complete()

    summaries = {name: load.summary(began) for name, load in loads.items()}
    failures += [f"{name}: {summary}" for name, summary in summaries.items() if summary.failed or not summary.requests]
    restarted = containers - site.containers()
    failures += [f"restarted or replaced: {name}" for name in sorted(restarted)]

    report("Sites and DNS", [summary for name, summary in summaries.items() if "API" not in name])
    report("API", [summary for name, summary in summaries.items() if "API" in name])
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/chaos maintenance", description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="default: all")
    parser.add_argument("--keep", action="store_true", help="do not remove the cluster")
    options = parser.parse_args()
    failures = []

    with running_cluster("maintenance", CONFIG, agents=1, keep=options.keep) as cluster, ExitStack() as stack:
        site = Site(cluster)
        loads = start_loads(site, stack)
        for name, load in loads.items():
            eventually(partial(load.require_served_lately, name, TIMEOUT_SECONDS))

        for part in options.parts:
            step(f"Under load: {part}")
            for failure in run_part(site, loads, part):
                print(f"  FAILED {failure}")
                failures.append(f"{part}: {failure}")

    require(not failures, "\n".join(failures))
    step("No request failed, and no pod restarted")


if __name__ == "__main__":
    run_main(main)
