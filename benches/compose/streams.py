"""The parts that move many bytes: `exec`, `cp` and long logs."""

import math
import shutil
from functools import partial
from pathlib import Path

from apps import BUSYBOX, App
from bench import QUICK_ROUNDS, Bench, Pair
from files import digest, require_content, write_random, write_small_files
from harness.checks import require, wait_until
from report import READING, WORK

STREAM_ROUNDS = 3
# A node keeps at least 40 MB of a container's log, in which Docker needs 77 bytes for each of these lines.
LINES_PER_SERVICE_MAX = 500_000
TAIL_LINES = 10


def start(pair: Pair) -> None:
    """Deploys the projects without waiting for the watch of the new containers."""
    pair.stack.run("deploy --detach", until=pair.stack.sites["web"].serves)
    pair.compose.run("up -d", until=pair.compose.sites["web"].serves)


def delete(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def exec_in(source: Path, app: App) -> float:
    target = app.path("web", f"/data/{source.name}")
    delete(target)
    done = app.shell("web", f"{BUSYBOX} cat >/data/{source.name}", stdin=source)
    require_content(target, digest(source))
    return done.seconds


def exec_out(source: Path, app: App) -> float:
    done = app.run("exec -T", "web", BUSYBOX, "cat", f"/data/{source.name}")
    require(done.output == source.read_bytes(), f"the {len(done.output)} bytes of the output differ from the file")
    return done.seconds


def copy_in(source: Path, app: App) -> float:
    target = app.path("web", f"/data/{source.name}")
    delete(target)
    done = app.run("cp", source, "web:/data/")
    require_content(target, digest(source))
    return done.seconds


def copy_out(source: Path, app: App) -> float:
    target = app.directory / source.name
    done = app.run("cp", f"web:/data/{source.name}", target)
    require_content(target, digest(source))
    delete(target)
    return done.seconds


def streams(bench: Bench) -> None:
    dump = bench.host.work / "dump"
    tree = bench.host.work / "tree"
    write_random(dump, bench.size.megabytes)
    write_small_files(tree, bench.size.files)

    with bench.temporary_pair("streams") as pair:
        for app in pair:
            app.add_service("web", is_published=True, volumes=["data"], image=bench.image)
        start(pair)

        bench.input = f"{bench.size.megabytes} MB"
        for name, work in {"Into `exec`": exec_in, "Out of `exec`": exec_out}.items():
            bench.compare(name, WORK, pair, partial(work, dump), STREAM_ROUNDS)

        for source, label in {dump: f"{bench.size.megabytes} MB", tree: f"{bench.size.files:,} files"}.items():
            bench.input = label
            for name, work in {"`cp` in": copy_in, "`cp` out": copy_out}.items():
                bench.compare(name, WORK, pair, partial(work, source), STREAM_ROUNDS)

    delete(dump)
    delete(tree)


def read_numbers(verb: str, expected: range, app: App) -> float:
    """Reads the logs, in which each service must have exactly the expected numbers, in order."""
    done = app.run(verb)
    numbers: dict[bytes, list[int]] = {}
    for line in done.output.splitlines():
        prefix, _, text = line.rpartition(b" ")
        if text.isdigit():
            numbers.setdefault(prefix.split()[0], []).append(int(text))

    counts = {prefix.decode(): len(found) for prefix, found in numbers.items()}
    is_whole = list(numbers.values()) == [list(expected)] * len(app.services)
    require(is_whole, f"each service should have {len(expected)} lines in order, but `{verb}` has {counts}")
    return done.seconds


def logs(bench: Bench) -> None:
    services = math.ceil(bench.size.log_lines / LINES_PER_SERVICE_MAX)
    lines = range(1, bench.size.log_lines // services + 1)
    read_all = partial(read_numbers, "logs", lines)
    read_tail = partial(read_numbers, f"logs --tail {TAIL_LINES}", lines[-TAIL_LINES:])

    with bench.temporary_pair("logs") as pair:
        for app in pair:
            for number in range(services - 1):
                app.add_service(f"worker{number}", image=bench.image)
            app.add_service("web", is_published=True, image=bench.image, depends_on=list(app.services))
        start(pair)

        for app in pair:
            for service in app.services:
                app.shell(service, f"{BUSYBOX} seq {len(lines)} >/proc/1/fd/1")
            wait_until("Docker has written the logs", partial(read_tail, app))

        bench.input = f"{bench.size.log_lines:,} lines"
        bench.compare("`logs`", READING, pair, read_all, QUICK_ROUNDS if services == 1 else 1)
        bench.compare("`logs --tail`", READING, pair, read_tail, QUICK_ROUNDS)
