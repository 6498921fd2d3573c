"""Measures the CPU time of API and ingress requests beside an earlier clusterd executable.

Run it through scripts/bench, in a network namespace. See benches/README.md for the method.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import apiserver
import ingress_peers as peers
from apiserver import CONFIG_MAP, ROUTE, ROUTES, Server, spread

import ingress

CLIENTS = 8
FIRST_API_PORT = 26443
LISTED = 2000
INGRESS_ROUTES = 5000
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
LISTED_MAPS = "/api/v1/namespaces/kube-public/configmaps"
NAMED = {"metadata": {"generateName": "bench-"}}
CONTAINER = {"name": "web", "image": "web", "env": [{"name": f"V{n}", "value": "1"} for n in range(10)]}
# The gate keeps the scheduler from adding its own work.
POD = {**NAMED, "spec": {"containers": [CONTAINER], "schedulingGates": [{"name": "example.com/bench"}]}}


@dataclass
class Operation:
    """Requests of one kind, and how many each client sends in a round."""

    name: str
    path: str
    body: object
    count: int


OPERATIONS = [
    Operation("create a ConfigMap", CONFIG_MAPS, {**CONFIG_MAP, **NAMED}, 400),
    Operation("create a custom resource", ROUTES, {**ROUTE, **NAMED}, 400),
    Operation("create a Pod (dry run)", "/api/v1/namespaces/default/pods?dryRun=All", POD, 400),
    Operation("get a ConfigMap", f"{CONFIG_MAPS}/kube-root-ca.crt", None, 1000),
    Operation(f"list {LISTED} ConfigMaps", LISTED_MAPS, None, 30),
]


def report(name: str, rounds: list[list[float]]) -> None:
    """Prints microseconds of CPU time. Each round has the new executable's figure, then the old one's."""
    new, old = (spread(list(column)) for column in zip(*rounds, strict=True))
    print(f"RESULT {name}: {new} us, earlier {old} us, ratio {spread([row[0] / row[1] for row in rounds])}")


def microseconds(server: Server, operation: Operation) -> float:
    expected = 200 if operation.body is None else 201
    before = server.cpu_seconds()
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(lambda _: server.request(operation.path, operation.body, operation.count, expected), range(CLIENTS)))

    return (server.cpu_seconds() - before) * 1e6 / (operation.count * CLIENTS)


def start_api_server(stack: ExitStack, work: Path, program: str, port: int) -> Server:
    work.mkdir()
    server = apiserver.start_clusterd(stack, work, program, port)
    server.wait_for(f"{CONFIG_MAPS}/kube-root-ca.crt")
    server.wait_for("/api/v1/namespaces/default/serviceaccounts/default")

    apiserver.install(program, server, Path(__file__).with_name("route-crd.yaml"))
    server.request(LISTED_MAPS, {**CONFIG_MAP, **NAMED}, LISTED, 201)
    return server


def compare_api(directory: Path, programs: list[str], rounds: int) -> None:
    with ExitStack() as stack:
        servers = [
            start_api_server(stack, directory / f"api{number}", program, FIRST_API_PORT + number)
            for number, program in enumerate(programs)
        ]
        for operation in OPERATIONS:
            measured = [[microseconds(server, operation) for server in servers] for _ in range(rounds + 1)]
            report(operation.name, measured[1:])


def measure_ingress(work: Path, setup: peers.Setup, program: str) -> list[float]:
    """Returns microseconds for each protocol, from a new server. Two nodes cannot share a network namespace."""
    with ExitStack() as stack:
        server = ingress.start_clusterd(stack, work, setup, [program, "server"])
        proxy = ingress.Proxy("clusterd", server.process, 80, 443)
        ingress.create_ingresses(server, range(setup.routes))
        ingress.wait_for_route(proxy, setup.address, peers.host(setup.routes - 1))
        wait_until_idle(server)

        return [1000 / ingress.measure(setup, proxy, protocol, 2) for protocol in ingress.PROTOCOLS]


def wait_until_idle(server: Server) -> None:
    """Waits for the leader to write the status of each Ingress."""
    used = 0.0
    while server.cpu_seconds() - used > 0.05:
        used = server.cpu_seconds()
        time.sleep(1)


def compare_ingress(directory: Path, address: str, programs: list[str], rounds: int) -> None:
    setup = peers.Setup(directory, address)
    setup.routes = INGRESS_ROUTES
    setup.create_certificate()

    with subprocess.Popen(peers.backend(setup)) as backend:
        try:
            measured = [
                [measure_ingress(directory / f"ingress{turn}-{n}", setup, one) for n, one in enumerate(programs)]
                for turn in range(rounds)
            ]
        finally:
            backend.kill()

    for index, protocol in enumerate(ingress.PROTOCOLS):
        report(f"ingress, {protocol}", [[figures[index] for figures in row] for row in measured])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("clusterd", help="the executable to measure")
    parser.add_argument("address", help="the node's address")
    parser.add_argument("earlier", help="the executable to compare it with")
    parser.add_argument("--only", choices=("api", "ingress"), help="one part of the benchmark")
    parser.add_argument("--rounds", type=int, default=9, help="counted rounds")
    options = parser.parse_args()

    programs = [options.clusterd, options.earlier]
    with tempfile.TemporaryDirectory() as directory:
        if options.only != "ingress":
            compare_api(Path(directory), programs, options.rounds)
        if options.only != "api":
            compare_ingress(Path(directory), options.address, programs, options.rounds)


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
