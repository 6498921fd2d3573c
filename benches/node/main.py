"""Measures every process of a one-node cluster: clusterd, upstream Kubernetes and Docker Swarm.

Each uses the dockerd, containerd and runc on PATH, with their defaults (stock) or with the settings of
scripts/install.sh (tuned). See benches/README.md for the method.
"""

import argparse
import itertools
import os
import re
import shlex
import signal
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from cap import Bounds, Search
from cgroup import IS_V2, temporary_cgroup
from errors import HostError
from host import running_host
from measure import FLUSH_SECONDS, Node, measure
from on_docker import Clusterd, OneShim, Swarm
from report import column, print_cap, print_cost
from stack import PAUSE_IMAGE, SAMPLE_IMAGE, SERVICES, ComposeStack, Stack
from upstream import Upstream

STACKS = ["clusterd", "one-shim", "upstream", "swarm"]
RUNTIMES = ["stock", "tuned"]
WORKLOADS = ["replicas", "projects"]
MAX_PODS = 110


def parse_bounds(text: str) -> tuple[str, Bounds]:
    """Reads one value of --bounds."""
    match = re.fullmatch(r"(.+)=(\d+):(\d+)", text)
    if not match or match[1] not in STACKS or int(match[2]) >= int(match[3]):
        raise argparse.ArgumentTypeError(f"{text} is not a stack with a lower and a higher cap, as in swarm=200:280")
    return match[1], Bounds(int(match[2]), int(match[3]))


def parse_options() -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(prog="scripts/bench")
    commands = parser.add_subparsers(required=True)
    node = commands.add_parser("node", description=__doc__)
    cap = commands.add_parser("cap", description=search_caps.__doc__)

    for add in (node.add_argument, cap.add_argument):
        add("--pods", type=int, nargs="+", metavar="N", help="default: %(default)s")
        add("--stacks", nargs="+", choices=STACKS, help="default: %(default)s")
        add("--runtimes", nargs="+", choices=RUNTIMES, help="default: %(default)s")
        add("--flags", type=shlex.split, default=[], help="for clusterd server, as in --flags=--disable=logging")

    add = node.add_argument
    add("--workloads", nargs="+", choices=WORKLOADS, default=WORKLOADS, help="default: %(default)s")
    add("--settle", type=int, default=120, metavar="SECONDS", help="wait before each rest (default: 120)")
    add("--rest", type=int, default=300, metavar="SECONDS", help="measure each size this long (default: 300)")
    node.set_defaults(run=measure_costs, pods=[20], stacks=STACKS, runtimes=RUNTIMES)

    add = cap.add_argument
    add("--bounds", type=parse_bounds, nargs="+", default=[], metavar="STACK=LOW:HIGH", help="first guesses in MiB")
    add("--step", type=int, default=16, metavar="MIB", help="the precision (default: 16)")
    cap.set_defaults(run=search_caps, pods=[20], stacks=["clusterd", "upstream", "swarm"], runtimes=["stock"])

    options = parser.parse_args()
    if options.run is search_caps:
        # Old and new pods run side by side.
        if not all(1 <= pods <= MAX_PODS // 2 for pods in options.pods):
            cap.error(f"--pods: from 1 to {MAX_PODS // 2}")
        if options.step < 1:
            cap.error("--step: 1 or more")
        return options

    if not all(0 <= pods <= MAX_PODS for pods in options.pods):
        node.error(f"--pods: from 0 to {MAX_PODS}")
    if "projects" in options.workloads and any(pods % len(SERVICES) for pods in options.pods):
        node.error(f"--pods: a multiple of {len(SERVICES)}, or add --workloads replicas")
    if options.settle < 0:
        node.error("--settle: 0 or more")
    if options.rest <= 0 or options.rest % FLUSH_SECONDS:
        node.error(f"--rest: a positive multiple of {FLUSH_SECONDS}")
    return options


def available_stacks(executable: str, options: argparse.Namespace) -> list[Stack]:
    """Prints the versions of each chosen stack, or why it is left out."""
    known: list[Stack] = [
        Clusterd(executable, options.flags),
        OneShim(executable, options.flags),
        Upstream(executable),
        Swarm(),
    ]

    available = []
    for stack in known:
        if stack.name not in options.stacks:
            continue
        if reason := stack.obstacle():
            print(f"SKIPPED {stack.name}: {reason}")
        else:
            for program, version in stack.versions().items():
                print(f"VERSION {program} | {version}")
            available.append(stack)
    return available


def export_images(executable: str, work: Path) -> bytes:
    """Returns an archive of clusterd's embedded images, from a node that is not measured."""
    with temporary_cgroup("images") as cgroup, running_host(work, cgroup, [], is_tuned=False) as host:
        node = Node("images", Clusterd(executable, []), host)
        node.stack.start(host, b"")
        node.scale(1)
        return host.run("docker", "save", SAMPLE_IMAGE, PAUSE_IMAGE)


def start_nodes(
    cleanup: ExitStack, stacks: list[Stack], runtimes: list[str], images: bytes, work: Path
) -> list[Node]:
    """Starts each stack with each setting of the runtime, on a host of its own."""
    variants = {f"{stack.name}-{runtime}": stack for stack in stacks for runtime in runtimes}
    cgroups = {name: cleanup.enter_context(temporary_cgroup(name)) for name in variants}

    nodes = []
    for name, stack in variants.items():
        neighbours = [cgroups[other] for other in variants if other != name]
        host = cleanup.enter_context(running_host(work, cgroups[name], neighbours, name.endswith("-tuned")))
        print(f"Starting {name}; to look inside: {shlex.join(host.enter())} bash")
        stack.start(host, images)
        nodes.append(Node(name, stack, host))
    return nodes


def start_alone(stack: Stack, runtime: str, images: bytes, work: Path, cleanup: ExitStack) -> Node:
    """Starts one stack."""
    return start_nodes(cleanup, [stack], [runtime], images, work)[0]


def measure_costs(options: argparse.Namespace, stacks: list[Stack], images: bytes, work: Path) -> None:
    """Measures all stacks side by side, on new nodes for each workload."""
    for workload in options.workloads:
        has_projects = workload == "projects"
        able = [stack for stack in stacks if isinstance(stack, ComposeStack) or not has_projects]

        with ExitStack() as cleanup:
            nodes = start_nodes(cleanup, able, options.runtimes, images, work)
            for node in nodes:
                if has_projects and isinstance(node.stack, ComposeStack):
                    node.compose = node.stack

            for pods in sorted(set(options.pods)) if nodes else []:
                print(f"\n# {pods} pods as {workload}: {options.settle} s to settle, then {options.rest} s at rest")
                measure(nodes, pods, options.settle, options.rest)
                for node in nodes:
                    print_cost(node)


def search_caps(options: argparse.Namespace, stacks: list[Stack], images: bytes, work: Path) -> None:
    """Finds the smallest memory cap at which each stack serves its pods through a rollout."""
    for stack, runtime, pods in itertools.product(stacks, options.runtimes, options.pods):
        with ExitStack() as cleanup:
            search = Search(cleanup, partial(start_alone, stack, runtime, images, work), pods)
            cap = search.run(dict(options.bounds).get(stack.name), options.step)
        print_cap(column(stack, runtime == "tuned"), search, cap)


def main() -> None:
    """Runs the benchmark."""
    options = parse_options()
    executable = os.environ["CLUSTERD_BIN"]
    work = Path(os.environ["BENCH_DIR"])
    work.mkdir(parents=True, exist_ok=True)

    print(f"Linux {os.uname().release}, {os.cpu_count()} cores, cgroup v{2 if IS_V2 else 1}")
    stacks = available_stacks(executable, options)
    if not stacks:
        sys.exit("error: no stack can run")

    options.run(options, stacks, export_images(executable, work), work)
    print(f"\nload average over five minutes: {os.getloadavg()[1]:.1f}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except HostError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted")
