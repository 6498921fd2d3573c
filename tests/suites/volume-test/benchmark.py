"""Measures PostgreSQL and its backups with and without a pool. benches/README.md has the method."""

import argparse
import shutil
import time
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from backups import Backup, back_up
from databases import PLAIN_CLASS, POSTGRES, Database
from harness.checks import step, wait_until
from harness.cluster import Cluster, Host
from load import under_load
from pool import HOST, as_seen_by, pool_command, storage

BYTES_PER_SCALE = 15.7e6
PLAIN_HOST = 3


def allocated_bytes(files: Iterable[Path]) -> int:
    total = 0
    # Directories and files may vanish meanwhile. One missing file must not end the count.
    with suppress(FileNotFoundError):
        for file in files:
            with suppress(FileNotFoundError):
                total += file.lstat().st_blocks * 512
    return total


@dataclass
class Side:
    program: str
    host: Host
    database: Database
    # The rounds' values, by the figure's name and unit.
    figures: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))

    def used_bytes(self) -> int:
        """In a pool, files share blocks. Without one, the disk has other users."""
        directory = as_seen_by(self.host, storage(self.host))
        if self.host.number != HOST:
            return allocated_bytes(directory.glob(".copies/scratch/**/*"))

        # After a heavier load, PostgreSQL's log shrinks for many minutes, which would hide what the backup takes.
        # The tables hardly grow, and listing them all the time would compete with the clients.
        return shutil.disk_usage(directory).used - allocated_bytes(directory.glob("pvc-*/pg/pg_wal/*"))

    def wait_until_erased(self, pattern: str) -> None:
        directory = storage(self.host)
        wait_until(f"{pattern} is erased", lambda: not list(as_seen_by(self.host, directory).glob(pattern)), 600)

        if self.host.number == HOST:
            for what in "filesystem", "subvolume", "filesystem":
                self.database.cluster.do("exec", HOST, "btrfs", what, "sync", directory)

    def measure_throughput(self, seconds: int) -> None:
        output = self.database.execute("pgbench", "--no-vacuum", "--client=4", f"--time={seconds}")
        self.figures["pgbench between backups | transactions/s"].append(float(output.split("tps = ")[1].split()[0]))
        self.database.query("CHECKPOINT")

    def measure_backup(self, rate: int) -> Backup:
        self.database.query("TRUNCATE ledger")

        # Btrfs's count lags until its next commit. Forcing one under load would delay the clients.
        if self.host.number == HOST:
            self.database.cluster.do("exec", HOST, "btrfs", "filesystem", "sync", storage(self.host))
        used = [self.used_bytes()]

        with under_load(self.database, rate) as load, ThreadPoolExecutor() as threads:
            started = time.monotonic()
            running = threads.submit(back_up, self.database, load.acknowledged())
            while not running.done():
                used.append(self.used_bytes())
                time.sleep(0.5)
            backup = running.result()

        self.figures["pause in a backup | ms"].append(backup.paused_millis)
        self.figures["longest time between commits in a backup | ms"].append(load.longest_gap(started) * 1000)
        self.figures["scratch space of a backup | MB"].append((max(used) - used[0]) / 1e6)
        self.wait_until_erased(".copies/scratch/*")
        return backup

    def check_restore(self, backup: Backup) -> None:
        """The original goes first, so that the disk needs room for only one of them."""
        self.database.remove()
        self.wait_until_erased("pvc-*")

        with self.database.restored(backup.id, "--node", self.host.name) as copy:
            copy.check(backup.earlier_commits)
            step(f"{copy.name} is sound")
        self.wait_until_erased("pvc-*")


def measure_size(cluster: Cluster, options: argparse.Namespace, gigabytes: float) -> None:
    scale = max(1, round(gigabytes * 1e9 / BYTES_PER_SCALE))
    sides = [Side("clusterd, in a pool", cluster.hosts[HOST], Database(cluster, f"pool{scale}", POSTGRES))]
    if gigabytes <= options.plain_up_to:
        sides.append(Side("clusterd", cluster.hosts[PLAIN_HOST], Database(cluster, f"plain{scale}", POSTGRES)))

    # Just enough for the log and for a few backups.
    cluster.do("exec", HOST, *pool_command(cluster, "grow", f"{gigabytes * 1100 + 2500:.0f}M"))
    for side in sides:
        side.database.install(side.host.number, PLAIN_CLASS, scale)
        step(f"{side.database.name} has {side.database.query('SELECT pg_database_size(current_database())')[0]} bytes")

    last = {}
    for _ in range(options.rounds):
        for side in sides:
            side.measure_throughput(options.seconds)
            last[side.program] = side.measure_backup(options.rate)

    for side in sides:
        for name, values in side.figures.items():
            print(f"FIGURE PostgreSQL with {gigabytes:g} GB: {name} | {side.program} |", *map(round, values))
        print("VERSION PostgreSQL |", side.database.query("SHOW server_version")[0].split()[0])
        side.check_restore(last[side.program])


def measure(cluster: Cluster, options: argparse.Namespace) -> None:
    cluster.do("stop", HOST)
    cluster.do("exec", HOST, *pool_command(cluster, "create", "1Gi"))
    cluster.do("start", HOST)

    for gigabytes in sorted(options.gigabytes):
        measure_size(cluster, options, gigabytes)
