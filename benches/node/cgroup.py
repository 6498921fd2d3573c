"""The cgroup of a host, which counts the CPU time of all its processes, however short their lives."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

MOUNT = Path("/sys/fs/cgroup")
IS_V2 = (MOUNT / "cgroup.controllers").exists()


@dataclass(frozen=True)
class Cgroup:
    """A top-level cgroup. The daemons and the containers are in cgroups below it."""

    name: str

    def directories(self) -> list[Path]:
        """Its directory in each hierarchy."""
        mounts = [MOUNT] if IS_V2 else [path for path in MOUNT.iterdir() if not path.is_symlink()]
        return [mount / self.name for mount in mounts]

    def daemon_list(self) -> Path:
        """The file to which a daemon writes its id to be counted."""
        return (MOUNT if IS_V2 else MOUNT / "cpuacct") / self.name / "daemons/cgroup.procs"

    def cpu_seconds(self) -> float:
        """User and system time so far."""
        if IS_V2:
            lines = (MOUNT / self.name / "cpu.stat").read_text().splitlines()
            return int(dict(line.split() for line in lines)["usage_usec"]) / 1e6
        return int((MOUNT / "cpuacct" / self.name / "cpuacct.usage").read_text()) / 1e9


@contextmanager
def temporary_cgroup(name: str) -> Iterator[Cgroup]:
    """Makes a cgroup, and afterwards removes it with all that were made below it."""
    cgroup = Cgroup(f"clusterd-bench-{os.getpid()}-{name}")
    try:
        if IS_V2:
            # The kubelet refuses a root that lacks one of the machine's controllers.
            controllers = (MOUNT / "cgroup.controllers").read_text().split()
            (MOUNT / "cgroup.subtree_control").write_text(" ".join(f"+{one}" for one in controllers))

        for directory in cgroup.directories():
            (directory / "daemons").mkdir(parents=True)
        yield cgroup
    finally:
        for directory in cgroup.directories():
            for path, _, _ in os.walk(directory, topdown=False):
                os.rmdir(path)
