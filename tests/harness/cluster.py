"""A cluster made by scripts/dev-cluster: its hosts, their processes, and its API."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

DEV_CLUSTER = Path(__file__).resolve().parent.parent / "dev-cluster"
EXECUTABLE = Path(os.environ["CLUSTERD_BIN"])
LINK = "10.97.0"
MASTERS = (1, 2, 3)
WAIT_SECONDS = 120


class CheckFailed(Exception):
    """The cluster did not do what it should, or a command failed."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise CheckFailed(message)


def step(text: str) -> None:
    print(f"==> {time.strftime('%H:%M:%S')} {text}")


def eventually(check: Callable[[], object], seconds: float = WAIT_SECONDS) -> None:
    """Repeats a check until it raises nothing. After the deadline, its error is passed on."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            check()
        except CheckFailed:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)
        else:
            return


def run(*command: str | Path, stdin: str = "") -> str:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    output = (done.stdout[-2000:] + done.stderr).strip()
    require(done.returncode == 0, f"{' '.join(map(str, command))}: {output}")
    return done.stdout


def run_main(main: Callable[[], None]) -> None:
    """Runs a program so that SIGTERM cleans up, and a failed check prints no traceback."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except CheckFailed as error:
        sys.exit(f"FAILED: {error}")


@dataclass(frozen=True)
class Host:
    """The files and processes of one host."""

    number: int
    directory: Path

    @property
    def name(self) -> str:
        return f"host{self.number}"

    @property
    def address(self) -> str:
        return f"{LINK}.{self.number}"

    @property
    def is_on(self) -> bool:
        return (self.directory / "pid").exists()

    @property
    def proc(self) -> Path:
        """The host's own /proc."""
        return Path(f"/proc/{int((self.directory / 'pid').read_text())}/root/proc")

    @property
    def clusterd(self) -> Path:
        """The /proc directory of the clusterd that serves now."""
        written_by_clusterd = self.directory / "data/clusterd.pid"
        file = written_by_clusterd if written_by_clusterd.exists() else self.directory / "clusterd.pid"
        return self.proc / file.read_text().strip()

    def sample_processes(self) -> list[Path]:
        """The /proc directories of the containers that run the sample server."""
        found = []
        for process in self.proc.glob("[0-9]*"):
            with suppress(FileNotFoundError, ProcessLookupError):
                if (process / "cmdline").read_bytes() == b"/sample\0":
                    found.append(process)
        return sorted(found)

    def addresses(self) -> set[str]:
        """The IPv4 addresses of all its interfaces."""
        links = json.loads(run("nsenter", f"--net={self.proc}/1/ns/net", "ip", "-json", "-4", "address"))
        return {address["local"] for link in links for address in link["addr_info"]}


class Cluster:
    """Three masters and any number of agents, seen from the client outside them."""

    def __init__(self, name: str, agents: int) -> None:
        self.name = name
        self.directory = Path(os.environ["DEV_CLUSTER_DIR"]) / name
        numbers = range(1, len(MASTERS) + agents + 1)
        self.hosts = {number: Host(number, self.directory / f"hosts/host{number}") for number in numbers}

    @property
    def client_namespace(self) -> Path:
        return Path(f"/proc/{int((self.directory / 'client.pid').read_text())}/ns/net")

    @property
    def kubeconfig(self) -> Path:
        return self.hosts[1].directory / "kubeconfig.yaml"

    def do(self, *arguments: object, stdin: str = "") -> str:
        """Runs a subcommand of scripts/dev-cluster."""
        return run(DEV_CLUSTER, "--name", self.name, *map(str, arguments), stdin=stdin)

    def clusterd(self, host: int, *arguments: object) -> str:
        return self.do("exec", host, EXECUTABLE, *arguments)

    def kubectl_at(self, address: str, *arguments: str, stdin: str = "") -> str:
        """Runs kubectl on the client. It verifies that the certificate names the address."""
        command = ["nsenter", f"--net={self.client_namespace}", "kubectl", f"--kubeconfig={self.kubeconfig}"]
        command += [f"--cache-dir={self.directory}/kubectl", f"--server=https://{address}:6443"]
        return run(*command, "--request-timeout=10s", *arguments, stdin=stdin)

    def kubectl(self, *arguments: str, stdin: str = "", avoid: frozenset[int] = frozenset()) -> str:
        """Runs kubectl against the own address of a master."""
        master = next(number for number in MASTERS if number not in avoid)
        return self.kubectl_at(self.hosts[master].address, *arguments, stdin=stdin)

    def get(self, path: str, avoid: frozenset[int] = frozenset()) -> Any:
        return json.loads(self.kubectl("get", "--raw", path, avoid=avoid))

    def history(self, path: str, resource_version: str) -> list[Any]:
        """Every state that the objects of a collection have had since a resource version."""
        query = f"watch=true&timeoutSeconds=2&resourceVersion={resource_version}"
        events = [json.loads(line) for line in self.kubectl("get", "--raw", f"{path}?{query}").splitlines()]
        for event in events:
            require(event["type"] != "ERROR", f"the watch of {path} failed: {event['object']}")
        return [event["object"] for event in events]

    def leader(self) -> int:
        """The Raft leader's host. Fails unless the other masters follow it."""
        members = json.loads(self.clusterd(1, "member", "list", "-o", "json"))["members"]
        states = {member["name"]: member["state"] or "unknown" for member in members}
        require(sorted(states.values()) == ["follower", "follower", "leader"], f"the masters are {states}")
        return next(number for number in MASTERS if states[f"host{number}"] == "leader")


@contextmanager
def running_cluster(name: str, config: dict[str, str], agents: int = 0, keep: bool = False) -> Iterator[Cluster]:
    """Creates a cluster whose masters have this configuration, and removes it."""
    cluster = Cluster(f"{name}-{os.getpid()}", agents)
    step(f"Creating the cluster {cluster.name}")
    lines = "".join(f"{key}: {value}\n" for key, value in config.items())
    command = [str(DEV_CLUSTER), "--name", cluster.name, str(len(cluster.hosts)), "--masters", str(len(MASTERS))]

    try:
        run("env", "DEV_CLUSTER_CONFIG=/dev/stdin", *command, stdin=lines)
        yield cluster
    finally:
        if keep:
            step(f"Remove the cluster with: scripts/dev-cluster --name {cluster.name} down")
        else:
            cluster.do("down")
