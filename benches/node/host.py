"""A machine for one stack: namespaces, a cgroup and a disk of its own."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from cgroup import MIB, Cgroup
from errors import HostError

ADDRESS = "10.96.8.1"
NAMESPACES = ["--net", "--mount", "--uts", "--ipc", "--pid"]
PROGRAMS = "/var/lib/programs"
DISK_BYTES = 16 << 30
SECTOR_BYTES = 512
TIMEOUT_SECONDS = 600
# What scripts/install.sh sets for a Docker that it installs. The peers' runtimes gain from it too.
TUNING = {"containerd": {"GODEBUG": "gcstoptheworld=2"}, "dockerd": {"GOGC": "50"}}


@dataclass
class Host:
    """A running host."""

    pid: int
    cgroup: Cgroup
    is_tuned: bool
    daemons: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    deadline: float | None = None

    def path(self, inside: str) -> Path:
        """Where a file of the host is seen from outside."""
        return Path(f"/proc/{self.pid}/root{inside}")

    def write(self, inside: str, text: str) -> None:
        """Writes a file, and makes its directory."""
        self.path(inside).parent.mkdir(parents=True, exist_ok=True)
        self.path(inside).write_text(text)

    def enter(self) -> list[str]:
        """The prefix of a command that runs on the host."""
        return ["nsenter", f"--target={self.pid}", *NAMESPACES, "env", "HOME=/run"]

    def install(self, programs: list[str]) -> None:
        """Gives the daemons their own copies of these programs, which are not in the page cache.

        A cached page is charged to whoever read it first, so the machine's files would be free for most stacks.
        """
        self.path(PROGRAMS).mkdir(exist_ok=True)
        for program in programs:
            with open(shutil.copy(shutil.which(program) or program, self.path(PROGRAMS)), "rb") as copy:
                if copy.read(4) != b"\x7fELF":
                    raise HostError(f"{program} is a wrapper: put the program itself first on PATH")
                os.fsync(copy.fileno())
                os.posix_fadvise(copy.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def cached_programs(self) -> dict[str, float]:
        """How many MiB of each installed program are in the page cache."""
        files = list(self.path(PROGRAMS).iterdir())
        sizes = subprocess.check_output(["fincore", "--bytes", "--noheadings", "--output=RES", *files]).split()
        return {file.name: int(size) / MIB for file, size in zip(files, sizes, strict=True)}

    @contextmanager
    def time_limit(self, seconds: float) -> Iterator[None]:
        """Makes clients fail once this time is over."""
        self.deadline = time.monotonic() + seconds
        try:
            yield
        finally:
            self.deadline = None

    def run(self, *command: str, stdin: bytes = b"") -> bytes:
        """Runs a client, whose own cost is not counted, and returns its output."""
        line = [*self.enter(), *command]
        seconds = self.deadline - time.monotonic() if self.deadline else TIMEOUT_SECONDS
        try:
            result = subprocess.run(line, input=stdin, capture_output=True, timeout=seconds, check=False)
        except subprocess.TimeoutExpired as error:
            raise HostError(f"the time ran out during {Path(command[0]).name} {command[1]}") from error

        if result.returncode != 0:
            raise HostError(f"{' '.join(command)}: {result.stderr.decode().strip()}")
        return result.stdout

    def start(self, program: str, *arguments: str, **environment: str) -> None:
        """Starts an installed daemon in the host's cgroup, with its log on the host's disk."""
        name = Path(program).name
        if self.is_tuned:
            environment |= TUNING.get(name, {})

        environment["PATH"] = f"{PROGRAMS}:{os.environ['PATH']}"
        with self.path(f"/var/log/{name}.log").open("wb") as log:
            self.daemons[name] = subprocess.Popen(
                [*self.enter(), *self.cgroup.join(), f"{PROGRAMS}/{name}", *arguments],
                env=os.environ | environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def check_daemons(self) -> None:
        """Fails if a daemon has ended."""
        for name, daemon in self.daemons.items():
            if daemon.poll() is not None:
                raise HostError(f"{name} ended with status {daemon.returncode}")

    def retry(self, attempt: Callable[[], object]) -> None:
        """Repeats attempt until it raises no HostError."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            self.check_daemons()
            try:
                attempt()
                return
            except HostError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(1)

    def flush(self) -> None:
        """Writes the disk's dirty pages."""
        subprocess.run(["sync", "--file-system", self.path("/var/lib")], check=True)

    def written_bytes(self) -> int:
        """What has reached the device so far, including the file system's metadata and journal."""
        device = self.path("/var/lib").stat().st_dev
        counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text()
        return int(counters.split()[6]) * SECTOR_BYTES

    def show_logs(self) -> None:
        """Prints the end of each daemon's log."""
        for name in self.daemons:
            for line in self.path(f"/var/log/{name}.log").read_text(errors="replace").splitlines()[-3:]:
                print(f"{self.cgroup.name} {name}: {line[:400]}", file=sys.stderr)


@contextmanager
def running_host(work: Path, cgroup: Cgroup, neighbours: list[Cgroup], is_tuned: bool) -> Iterator[Host]:
    """Boots a host. It does not see its neighbours' cgroups, which a kubelet would spend time scanning."""
    hidden = [str(directory) for neighbour in neighbours for directory in neighbour.directories()]

    # The image loses its name once it is mounted, so that even a killed run frees the space.
    with tempfile.NamedTemporaryFile(dir=work) as disk:
        disk.truncate(DISK_BYTES)
        # Lazy initialization would write during the measurement.
        subprocess.run(["mkfs.ext4", "-qE", "lazy_itable_init=0,lazy_journal_init=0", disk.name], check=True)

        boot = ["bash", str(Path(__file__).with_name("boot.sh")), disk.name, ADDRESS, *hidden]
        # In a session of its own, the host outlives Ctrl-C until we take it down.
        command = ["setsid", "unshare", *NAMESPACES, "--fork", *boot]
        first = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        pid = first.stdout.readline() if first.stdout else b""

    with first:
        if not pid:
            raise HostError("the host did not boot")

        host = Host(int(pid), cgroup, is_tuned)
        try:
            yield host
        except HostError:
            host.show_logs()
            raise
