"""Measures volume backups by clusterd's worker process beside plain restic. See README.md for the method."""

import argparse
import hashlib
import json
import os
import resource
import secrets
import statistics
import struct
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from figures import print_figure, print_version

FILES = {"large": 20, "small": 200_000}
MEGABYTE = 1 << 20

# See src/volume_worker/frames.rs.
HEADER = struct.Struct(">BI")
REQUEST = 1
PROGRESS = 3
DONE = 4
FAILED = 5


@dataclass
class Cost:
    seconds: float
    cpu_seconds: float
    megabytes: float


def run_job(executable: str, job: object, progress: list[bytes] | None = None) -> bytes:
    request = json.dumps({"job": job, "reserve": {"bytes": 0, "inodes": 0}}).encode()
    with subprocess.Popen([executable, "volume-worker"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        assert worker.stdin and worker.stdout
        worker.stdin.write(HEADER.pack(REQUEST, len(request)) + request)
        worker.stdin.flush()

        while header := worker.stdout.read(HEADER.size):
            kind, length = HEADER.unpack(header)
            payload = worker.stdout.read(length)
            if kind == PROGRESS and progress is not None:
                progress.append(payload)
            if kind == DONE:
                return payload
            if kind == FAILED:
                raise SystemExit(f"the worker failed: {payload.decode()}")

    raise SystemExit("the worker ended without a result")


def descendants_megabytes() -> float:
    """The resident memory of the processes that this one has started, and of their children."""
    parents = {}
    pages = {}
    for path in Path("/proc").glob("[0-9]*"):
        try:
            fields = (path / "stat").read_bytes().rpartition(b")")[2].split()
        except OSError:
            continue  # It has ended.
        parents[int(path.name)] = int(fields[1])
        pages[int(path.name)] = int(fields[21])

    ours = [pid for pid, parent in parents.items() if os.getpid() in (parent, parents.get(parent))]
    return sum(pages[pid] for pid in ours) * resource.getpagesize() / MEGABYTE


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def sample_memory(samples: list[float], finished: threading.Event) -> None:
    while not finished.wait(0.2):
        samples.append(descendants_megabytes())


def measure(work: Callable[[], object]) -> Cost:
    os.sync()
    samples = [0.0]
    finished = threading.Event()
    threading.Thread(target=sample_memory, args=(samples, finished), daemon=True).start()

    cpu_before = children_cpu_seconds()
    started = time.monotonic()
    work()
    finished.set()
    return Cost(time.monotonic() - started, children_cpu_seconds() - cpu_before, max(samples))


class Round:
    """Two new repositories with the same key and chunk boundaries."""

    def __init__(self, options: argparse.Namespace, volume: Path, directory: Path) -> None:
        self.executable = options.executable
        self.volume = volume
        self.directory = directory
        self.is_first = True
        self.password = secrets.token_hex(32)
        self.repository = {"location": {"directory": str(directory / "clusterd")}, "password": self.password}

        seed = json.loads(run_job(self.executable, {"seed": {"repository": self.repository}}))
        key = seed["key"].encode()
        for repository in (directory / "clusterd", directory / "restic"):
            (repository / "keys").mkdir(parents=True)
            (repository / "keys" / hashlib.sha256(key).hexdigest()).write_bytes(key)
            (repository / "config").write_bytes(bytes(seed["config"]))

    def restic(self, *arguments: str) -> None:
        environment = {
            "PATH": os.environ["PATH"],
            "TMPDIR": str(self.directory),
            "RESTIC_PASSWORD": self.password,
            "RESTIC_REPOSITORY": str(self.directory / "restic"),
            "RESTIC_CACHE_DIR": str(self.directory / "cache"),
        }
        # With the worker's priority, other load on the machine slows both alike.
        subprocess.run(["nice", "-n", "15", "restic", "--quiet", *arguments], env=environment, check=True)

    def plain_backup(self) -> None:
        self.restic("backup", str(self.volume))

    def worker_backup(self, cgroups: tuple[str, ...] = (), progress: list[bytes] | None = None) -> str:
        """Returns the backup's ID. As on a node, the scratch directory is on the volume's file system."""
        with tempfile.TemporaryDirectory(dir=self.volume.parent) as scratch:
            volume = {
                "source": {"directory": str(self.volume), "scratch": scratch, "cgroups": cgroups},
                "origin": {"namespace": "bench", "claim": "data", "handle": "data"},
            }
            options = {"is_manual": True, "is_first": self.is_first, "previous": []}
            self.is_first = False
            job = {"repository": self.repository, "volumes": [volume], "options": options}
            return str(json.loads(run_job(self.executable, {"backup": job}, progress))[0]["id"])

    def compare(self, number: int) -> dict[str, Cost]:
        sides: dict[str, Callable[[], object]] = {"clusterd": self.worker_backup, "restic": self.plain_backup}
        return {name: measure(sides[name]) for name in sorted(sides, reverse=number % 2 == 1)}


def write_files(paths: list[Path], size: int) -> None:
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            for offset in range(0, size, MEGABYTE):
                file.write(os.urandom(min(MEGABYTE, size - offset)))


def spread(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f}-{max(values):.2f})"


def report(title: str, rounds: list[dict[str, Cost]]) -> None:
    for field, unit in {"seconds": "s", "cpu_seconds": "CPU s", "megabytes": "peak MB"}.items():
        ours = [getattr(costs["clusterd"], field) for costs in rounds]
        plain = [getattr(costs["restic"], field) for costs in rounds]
        ratios = [one / other for one, other in zip(ours, plain, strict=True)]
        print(f"RESULT {title}, {unit}: clusterd {spread(ours)}, restic {spread(plain)}, ratio {spread(ratios)}")
        if field == "seconds":
            print_figure(title, unit, *ours)
            print_figure(title, unit, *plain, program="restic")


def run_case(options: argparse.Namespace, gigabytes: int, count: int, volume: Path) -> None:
    paths = [volume / str(number // 500) / str(number) for number in range(count)]
    size = (gigabytes << 30) // count
    write_files(paths, size)

    first = []
    incremental = []
    for number in range(options.rounds):
        with tempfile.TemporaryDirectory(dir=options.directory) as directory:
            repositories = Round(options, volume, Path(directory))
            first.append(repositories.compare(number))
            write_files(paths[::10], size)
            incremental.append(repositories.compare(number))

    report(f"{gigabytes} GB in {count:,} files, first", first)
    report(f"{gigabytes} GB in {count:,} files, incremental", incremental)
    print(f"load average: {os.getloadavg()[0]:.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("executable")
    parser.add_argument("--directory", type=os.path.abspath, required=True, help="needs 3.2 times the volume's size")
    parser.add_argument("--gigabytes", type=int, nargs="+", default=[1, 10])
    parser.add_argument("--files", choices=FILES, nargs="+", default=list(FILES))
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()

    os.makedirs(options.directory, exist_ok=True)
    print_version("restic", "restic", "version")
    for gigabytes in options.gigabytes:
        for files in options.files:
            with tempfile.TemporaryDirectory(dir=options.directory) as volume:
                run_case(options, gigabytes, FILES[files], Path(volume))


if __name__ == "__main__":
    main()
