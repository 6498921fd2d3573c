"""Times the `stack` commands and the dashboard's pages, beside Docker Compose and restic.

The exit code is 1 if a command fails or has a wrong result, but not if a row misses its target.
See benches/README.md for the method.
"""

import argparse
import dataclasses
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import builds
import commands
import dashboard
import data
import deployments
import streams
from bench import SIZES, Bench, Pair, Size
from figures import print_version
from harness.checks import require, run_main, step
from host import Host
from report import HEADER, Report

# These share one running project, whose first deployment and removal are timed too.
SHOP_PARTS: dict[str, Callable[[Bench, Pair], None]] = {
    "read": commands.read,
    "deploy": deployments.deploy,
    "run": commands.run_commands,
    "dashboard": dashboard.dashboard,
    "crash": commands.crash,
    "control": commands.control,
    "revisions": deployments.revisions,
    "update": deployments.update,
    "sites": deployments.sites,
    "git": deployments.git,
    "data": data.stack_data,
}
OTHER_PARTS: dict[str, Callable[[Bench], None]] = {
    "streams": streams.streams,
    "logs": streams.logs,
    "builds": builds.builds,
    "backups": data.backups,
    "import": data.import_project,
}
PARTS = [*SHOP_PARTS, *OTHER_PARTS]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench compose", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}; default: all")
    parser.add_argument("--size", choices=SIZES, help="default: both")
    for field in dataclasses.fields(Size):
        defaults = " or ".join(f"{getattr(size, field.name):,}" for size in SIZES.values())
        parser.add_argument(f"--{field.name.replace('_', '-')}", type=int, metavar="N", help=f"in place of {defaults}")
    parser.add_argument("--list", action="store_true", help=argparse.SUPPRESS)

    options = parser.parse_args()
    options.parts = options.parts or PARTS
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"there is no part {min(unknown)}: choose from {', '.join(PARTS)}")

    names = [field.name for field in dataclasses.fields(Size)]
    changes = {name: getattr(options, name) for name in names if getattr(options, name) is not None}
    if changes and not options.size:
        parser.error("say with --size which size is to be changed")
    if min(changes.values(), default=1) < 1 or changes.get("services", 3) < 3:
        parser.error("each number must be at least 1, and there must be at least 3 services")

    options.sizes = [dataclasses.replace(SIZES[name], **changes) for name in SIZES if options.size in (None, name)]
    return options


def print_versions() -> None:
    print_version("Docker", "dockerd", "--version")
    if subprocess.run(["docker", "buildx", "version"], capture_output=True, check=False).returncode == 0:
        print_version("buildx", "docker", "buildx", "version")
    print_version("restic", "restic", "version")

    # conda-forge's build calls its version "dev", but the record of its package has the number.
    prefix = Path(str(shutil.which("docker-compose"))).resolve().parents[1]
    records = [record.name for record in prefix.glob("conda-meta/docker-compose-*.json")]
    print_version("Compose", *(["echo", *records] if records else ["docker-compose", "version"]))


def run_parts(bench: Bench, parts: list[str]) -> None:
    report = bench.report
    if shop_parts := [name for name in SHOP_PARTS if name in parts]:
        step(f"Deploying {bench.size.services} services")
        with report.attempt("The shop"):
            for _ in range(bench.size.rounds - 1 if "deploy" in parts else 0):
                with deployments.running_shop(bench):
                    pass

            with deployments.running_shop(bench) as shop:
                for name in shop_parts:
                    step(name)
                    with report.attempt(f"The part {name}"):
                        SHOP_PARTS[name](bench, shop)

    for name, part in OTHER_PARTS.items():
        if name in parts:
            step(name)
            with report.attempt(f"The part {name}"):
                part(bench)


def main() -> None:
    options = parse_options()
    if options.list:
        print(*options.parts)
        return

    host = Host(os.environ["BENCH_CLUSTER"], Path(os.environ["BENCH_WORK"]))
    report = Report()
    print_versions()
    print(HEADER)
    try:
        for size in options.sizes:
            run_parts(Bench(host, report, size), options.parts)
    finally:
        report.finish()
    require(not report.failures, "; ".join(report.failures))


if __name__ == "__main__":
    run_main(main)
