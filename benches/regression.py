"""Measures the CPU time of API and ingress requests beside an earlier clusterd executable.

Both executables get their load at the same time on the same core, so that the machine's changing speed affects
them alike. Run it through scripts/bench, in a network namespace. See benches/README.md for the method.
"""

import argparse
import itertools
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import apiserver
import ingress_peers as peers
import patches
from apiserver import CONFIG_MAP, ROUTE, ROUTES, Server, spread

import ingress

CLIENTS = 8
FIRST_API_PORT = 26443
LISTED = 2000
PATCHES = 400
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
            with ThreadPoolExecutor() as pool:
                measured = [list(pool.map(microseconds, servers, [operation] * 2)) for _ in range(rounds + 1)]
            report(operation.name, measured[1:])


def compare_patches(directory: Path, programs: list[str], rounds: int) -> None:
    """Measures the patches of large pods, as `patches.py` does beside kube-apiserver."""
    with ExitStack() as stack:
        servers = []
        for number, program in enumerate(programs):
            work = directory / f"patches{number}"
            work.mkdir()
            servers.append(apiserver.start_clusterd(stack, work, program, FIRST_API_PORT + number))
            patches.create_pods(stack, servers[-1])

        kinds = (patches.STATUS, patches.ANNOTATION, patches.LABEL, patches.APPLY)
        for (format_name, media_type), kind in itertools.product(patches.FORMATS.items(), kinds):
            measure = partial(patches.measure_round, kind=kind, media_type=media_type, patches=PATCHES)
            with ThreadPoolExecutor() as pool:
                measured = [[1000 * millis for millis in pool.map(measure, servers)] for _ in range(rounds + 1)]
            report(f"{kind.name} with {format_name} clients", measured[1:])


def serve_ingress(work: Path, address: str, program: str) -> None:
    """Starts a node, and prints microseconds for each protocol that it reads. Runs in a new network namespace."""
    for line in ("link add out type veth peer name far", f"address add {address}/24 dev out"):
        subprocess.run(["ip", *line.split()], check=True)
    for link in ("lo", "out", "far"):
        subprocess.run(["ip", "link", "set", link, "up"], check=True)

    setup = peers.Setup(work, address)
    setup.routes = INGRESS_ROUTES
    setup.create_certificate()

    with ExitStack() as stack:
        stack.callback(stack.enter_context(subprocess.Popen(peers.backend(setup))).kill)
        server = ingress.start_clusterd(stack, work / "node", setup, [program, "server"])
        proxy = ingress.Proxy("clusterd", server.process, 80, 443)
        ingress.create_ingresses(server, range(setup.routes))
        ingress.wait_for_route(proxy, address, peers.host(setup.routes - 1))
        wait_until_idle(server)

        for protocol in sys.stdin:
            print(1000 / ingress.measure(setup, proxy, protocol.strip(), 3), flush=True)


def wait_until_idle(server: Server) -> None:
    """Waits for the leader to write the status of each Ingress."""
    used = 0.0
    while server.cpu_seconds() - used > 0.05:
        used = server.cpu_seconds()
        time.sleep(1)


def measure_together(nodes: list[subprocess.Popen[str]], protocol: str) -> list[float]:
    for node in nodes:
        assert node.stdin
        print(protocol, file=node.stdin, flush=True)

    lines = [node.stdout.readline() if node.stdout else "" for node in nodes]
    if not all(lines):
        raise OSError("a node has ended")
    return [float(line) for line in lines]


def compare_ingress(address: str, programs: list[str], rounds: int) -> None:
    """Two nodes cannot share a network namespace, so each gets a process of this script."""
    with ExitStack() as stack:
        nodes = []
        for program in programs:
            command = ["unshare", "--net", sys.executable, "-B", __file__, program, address, program, "--serve"]
            node = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            nodes.append(stack.enter_context(node))

        for protocol in ingress.PROTOCOLS:
            measured = [measure_together(nodes, protocol) for _ in range(rounds + 1)]
            report(f"ingress, {protocol}", measured[1:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("clusterd", help="the executable to measure")
    parser.add_argument("address", help="the node's address")
    parser.add_argument("earlier", help="the executable to compare it with")
    parser.add_argument("--only", choices=("api", "patches", "ingress"), help="one part of the benchmark")
    parser.add_argument("--rounds", type=int, default=9, help="counted rounds")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as directory:
        if options.serve:
            serve_ingress(Path(directory), options.address, options.clusterd)
            return

        # The same executable's speed depends on how its file came into the page cache, so both are copied.
        originals = {"new": options.clusterd, "earlier": options.earlier}
        programs = [shutil.copy(path, f"{directory}/{name}") for name, path in originals.items()]

        if options.only in (None, "api"):
            compare_api(Path(directory), programs, options.rounds)
        if options.only in (None, "patches"):
            compare_patches(Path(directory), programs, options.rounds)
        if options.only in (None, "ingress"):
            compare_ingress(options.address, programs, options.rounds)


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
