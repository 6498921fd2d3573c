"""Clients of PostgreSQL outside the cluster: pgbench, and one that records which of its commits succeeded."""

import itertools
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from databases import Database
from harness.checks import eventually, require

# The image's files, so that this machine needs no PostgreSQL.
CLIENT_ROOT = Path(os.environ["WORK"]) / "client"
COMMIT_INTERVAL_SECONDS = 0.05
RECONNECT_SECONDS = 0.2
# A host without power sends no reset.
TIMEOUTS = "connect_timeout=2 tcp_user_timeout=3000 keepalives_idle=1 keepalives_interval=1"


@dataclass(frozen=True)
class Commit:
    number: int
    acknowledged: float


class Load:
    def __init__(self, database: Database) -> None:
        address = database.cluster.hosts[database.entry].address
        port = database.get("service", database.name)["spec"]["ports"][0]["nodePort"]

        self.connection = f"host={address} port={port} user=postgres sslmode=disable gssencmode=disable {TIMEOUTS}"
        self.on_client = ["nsenter", f"--net={database.cluster.client_namespace}", "chroot", str(CLIENT_ROOT)]
        self.commits: list[Commit] = []
        self.stop = threading.Event()

    def run_pgbench(self, rate: int) -> None:
        # Its vacuum would empty the history, which the check of the balances needs.
        command = [*self.on_client, "/bin/pgbench", "--no-vacuum", "--client=4", "--time=86400", f"--rate={rate}"]

        while not self.stop.is_set():
            with subprocess.Popen(
                [*command, self.connection], stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT
            ) as it:
                while it.poll() is None and not self.stop.is_set():
                    self.stop.wait(1)
                it.kill()

    def run_ledger(self) -> None:
        command = [*self.on_client, "/bin/psql", "-qAt", "--set=ON_ERROR_STOP=1", self.connection]
        numbers = itertools.count(1)

        while not self.stop.wait(RECONNECT_SECONDS):
            psql = subprocess.Popen(
                command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
            )
            with suppress(BrokenPipeError), psql:
                self.commit_until_failure(psql, numbers)

    def commit_until_failure(self, psql: "subprocess.Popen[bytes]", numbers: Iterator[int]) -> None:
        assert psql.stdin and psql.stdout

        while not self.stop.wait(COMMIT_INTERVAL_SECONDS):
            number = next(numbers)
            psql.stdin.write(f"INSERT INTO ledger VALUES ({number});\n\\echo committed\n".encode())
            if psql.stdout.readline() != b"committed\n":
                return
            self.commits.append(Commit(number, time.monotonic()))

    def acknowledged(self, since: float = 0) -> set[int]:
        return {commit.number for commit in self.commits if commit.acknowledged > since}

    def wait_for_commits(self, count: int) -> None:
        wanted = len(self.commits) + count
        eventually(lambda: require(len(self.commits) >= wanted, "PostgreSQL accepts no commits"), seconds=300)

    def longest_gap(self, since: float) -> float:
        """The longest time between two commits, of which the second came after `since`."""
        pairs = itertools.pairwise(commit.acknowledged for commit in self.commits)
        return max(later - earlier for earlier, later in pairs if later > since)


@contextmanager
def under_load(database: Database, rate: int) -> Iterator[Load]:
    load = Load(database)
    threads = [threading.Thread(target=load.run_pgbench, args=[rate]), threading.Thread(target=load.run_ledger)]
    for thread in threads:
        thread.start()

    try:
        load.wait_for_commits(100)
        require(database.query("SELECT count(*) > 0 FROM pgbench_history") == ["t"], "pgbench does not run")
        yield load
    finally:
        load.stop.set()
        for thread in threads:
            thread.join(timeout=30)
