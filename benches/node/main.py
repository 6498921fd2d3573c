"""Measures every process of a one-node cluster: clusterd, upstream Kubernetes and Docker Swarm.

Each uses the dockerd, containerd and runc on PATH, once with their defaults (stock) and once with the
settings of scripts/install.sh (tuned). See benches/README.md for the method.
"""

import argparse
import os
import shlex
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

from cgroup import IS_V2, temporary_cgroup
from host import HostError, running_host
from measure import FLUSH_SECONDS, Node, measure
from on_docker import ENGINE, Clusterd, OneShim, Swarm
from page_cache import keep_cached
from plot import svg
from report import charts, print_latest
from stack import PAUSE_IMAGE, SAMPLE_IMAGE, Stack
from upstream import CONTROL_PLANE, NODE, Upstream

STACKS = ["clusterd", "one-shim", "upstream", "swarm"]
RUNTIMES = ["stock", "tuned"]
MAX_PODS = 110


def parse_options() -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(prog="scripts/bench node", description=__doc__)
    add = parser.add_argument
    add("--pods", type=int, nargs="+", default=[0, 20, MAX_PODS], metavar="N", help="default: 0 20 110")
    add("--stacks", nargs="+", choices=STACKS, default=STACKS, metavar="NAME", help=" ".join(STACKS))
    add("--runtimes", nargs="+", choices=RUNTIMES, default=RUNTIMES, help="default: both")
    add("--settle", type=int, default=120, metavar="SECONDS", help="wait before each rest (default: 120)")
    add("--rest", type=int, default=300, metavar="SECONDS", help="measure each size this long (default: 300)")
    add("--flags", type=shlex.split, default=[], help="for clusterd server, as in --flags=--disable=logging")
    add("--plot", type=Path, metavar="FILE", help="the SVG to write (default: node-cost.svg in BENCH_DIR)")
    options = parser.parse_args()

    if not all(0 <= pods <= MAX_PODS for pods in options.pods):
        parser.error(f"--pods: from 0 to {MAX_PODS}")
    if options.settle < 0:
        parser.error("--settle: 0 or more")
    if options.rest <= 0 or options.rest % FLUSH_SECONDS:
        parser.error(f"--rest: a positive multiple of {FLUSH_SECONDS}")
    if options.plot and not options.plot.parent.is_dir():
        parser.error(f"--plot: {options.plot.parent} is not a directory")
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
            print(f"{stack.name}: {', '.join(stack.versions())}")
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

    with ExitStack() as cleanup:
        keep_cached(cleanup, [executable, "containerd-shim-runc-v2", *ENGINE, *CONTROL_PLANE, *NODE])
        nodes = start_nodes(cleanup, stacks, options.runtimes, export_images(executable, work), work)
        for pods in sorted(set(options.pods)):
            print(f"\n# {pods} pods: {options.settle} s to settle, then {options.rest} s at rest")
            measure(nodes, pods, options.settle, options.rest)
            print_latest(nodes)

        plot = options.plot or work / "node-cost.svg"
        plot.write_text(svg(charts(nodes)))
        print(f"Wrote {plot}")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except HostError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted")
