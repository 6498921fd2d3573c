"""What the benchmark needs of a container platform."""

import json
import re
import shutil
import subprocess
from typing import Protocol, runtime_checkable

from host import Host

# clusterd's embedded images, which every stack runs.
SAMPLE_IMAGE = "clusterd.invalid/sample:v1"
PAUSE_IMAGE = "clusterd.invalid/pause:0.1.0"
RUNTIME = ["containerd", "containerd-shim-runc-v2", "runc"]
# A rollout starts this many replicas before it stops as many.
SURGE = 5
# The services of each Compose project.
SERVICES = ["web", "worker"]


class Stack(Protocol):
    """A control plane, a node agent and a container runtime on one host."""

    name: str
    title: str
    # Of the workload's service, or empty.
    address: str

    def obstacle(self) -> str | None:
        """Why it cannot run on this machine."""

    def versions(self) -> dict[str, str]:
        """The versions of its programs other than clusterd, by name."""

    def start(self, host: Host, images: bytes) -> None:
        """Starts it, loads the archive of images, and defines the workload without replicas."""

    def scale(self, host: Host, replicas: int) -> None:
        """Asks for this many replicas, without waiting for them."""

    def replace(self, host: Host, version: str) -> None:
        """Begins a rollout, without waiting for it."""

    def ready(self, host: Host) -> int:
        """How many replicas its API reports as ready."""


@runtime_checkable
class ComposeStack(Protocol):
    """A Stack that also runs Compose projects."""

    def deploy_project(self, host: Host, name: str) -> None:
        """Deploys the project of compose_file, without waiting for it."""

    def ready_services(self, host: Host) -> int:
        """How many services of all projects its API reports as ready."""


def compose_file(image: str) -> bytes:
    """A project whose services have one replica each."""
    services = {name: {"image": image, "environment": {"SAMPLE_VERSION": name}} for name in SERVICES}
    return json.dumps({"services": services}).encode()


def missing(programs: list[str]) -> str | None:
    """Says which of the programs are not installed, if any."""
    absent = [program for program in programs if not shutil.which(program)]
    return f"not on PATH: {', '.join(absent)}" if absent else None


def version(program: str) -> str:
    """A program's version number."""
    output = subprocess.check_output([program, "--version"], text=True)
    number = re.search(r"\d+\.\d+\.\d+", output)
    return number.group() if number else output.strip()


def is_at_least(program: str, *oldest: int) -> bool:
    """Whether a program has this version or a later one."""
    return tuple(map(int, re.findall(r"\d+", version(program)))) >= oldest
