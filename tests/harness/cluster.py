"""A cluster made by scripts/dev-cluster: its hosts, their processes, and its API."""

import json
import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from .checks import CheckFailed, require, run, step
from .web import TIMEOUT_SECONDS, Server

DEV_CLUSTER = Path(__file__).resolve().parents[2] / "scripts/dev-cluster"
EXECUTABLE = Path(os.environ["CLUSTERD_BIN"])
LINK = "10.97.0"
MASTERS = (1, 2, 3)
API_PORT = 6443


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

    def status(self, field: str) -> int:
        """A number from clusterd's /proc/PID/status. Sizes are in KB."""
        try:
            return int((self.clusterd / "status").read_text().split(f"\n{field}:")[1].split()[0])
        except FileNotFoundError as error:
            raise CheckFailed(f"clusterd has ended on {self.name}") from error

    def log(self) -> list[str]:
        return (self.directory / "clusterd.log").read_text(errors="replace").splitlines()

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
    """The hosts, of which the first ones are the masters."""

    def __init__(self, name: str, hosts: int, masters: int = len(MASTERS)) -> None:
        self.name = name
        self.masters = masters
        self.directory = Path(os.environ["DEV_CLUSTER_DIR"]) / name
        numbers = range(1, hosts + 1)
        self.hosts = {number: Host(number, self.directory / f"hosts/host{number}") for number in numbers}

    @property
    def client_namespace(self) -> Path:
        return Path(f"/proc/{int((self.directory / 'client.pid').read_text())}/ns/net")

    @property
    def kubeconfig(self) -> Path:
        return self.hosts[1].directory / "kubeconfig.yaml"

    @property
    def pki(self) -> Path:
        return self.hosts[1].directory / "data/pki"

    def anonymous_tls(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.pki / "ca.crt")
        return context

    @cached_property
    def admin_tls(self) -> ssl.SSLContext:
        context = self.anonymous_tls()
        context.load_cert_chain(self.pki / "admin.crt", self.pki / "admin.key")
        return context

    def server(self, host: int = 1, port: int = API_PORT, timeout: float = TIMEOUT_SECONDS) -> Server:
        """A host's API or kubelet, for the administrator. Only a host's network namespace reaches it."""
        return Server(self.hosts[host].address, port, self.admin_tls, timeout)

    def api(self, path: str, body: object = None) -> Any:
        return json.loads(self.server().fetch(path, body))

    def do(self, *arguments: object, stdin: str = "", wrapper: tuple[str, ...] = ()) -> str:
        """Runs a subcommand of scripts/dev-cluster, through a wrapper such as `env`."""
        return run(*wrapper, DEV_CLUSTER, "--name", self.name, *map(str, arguments), stdin=stdin)

    def clusterd(self, host: int, *arguments: object) -> str:
        return self.do("exec", host, EXECUTABLE, *arguments)

    def kubectl_at(self, address: str, *arguments: str, stdin: str = "") -> str:
        """Runs kubectl on the client. It verifies that the certificate names the address."""
        command = ["nsenter", f"--net={self.client_namespace}", "kubectl", f"--kubeconfig={self.kubeconfig}"]
        command += [f"--cache-dir={self.directory}/kubectl", f"--server=https://{address}:{API_PORT}"]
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
        require(sorted(states.values()) == ["follower"] * (self.masters - 1) + ["leader"], f"the masters are {states}")
        return next(number for number in MASTERS if states[f"host{number}"] == "leader")


@contextmanager
def running_cluster(
    name: str,
    config: dict[str, str],
    agents: int = 0,
    keep: bool = False,
    *,
    masters: int = len(MASTERS),
    own_clocks: bool = False,
) -> Iterator[Cluster]:
    """Creates a cluster whose masters have this configuration, and removes it."""
    cluster = Cluster(f"{name}-{os.getpid()}", masters + agents, masters)
    step(f"Creating the cluster {cluster.name}")
    lines = "".join(f"{key}: {value}\n" for key, value in config.items())
    command = [str(DEV_CLUSTER), "--name", cluster.name, str(len(cluster.hosts)), "--masters", str(masters)]
    if own_clocks:
        command += ["--clock", "0"]

    try:
        run("env", "DEV_CLUSTER_CONFIG=/dev/stdin", *command, stdin=lines)
        yield cluster
    except CheckFailed:
        # The logs go with the cluster.
        for host in cluster.hosts.values():
            with suppress(FileNotFoundError):
                print(f"The end of the log of {host.name}:", *host.log()[-20:], sep="\n  ")
        raise
    finally:
        if keep:
            step(f"Remove the cluster with: scripts/dev-cluster --name {cluster.name} down")
        else:
            cluster.do("down")
