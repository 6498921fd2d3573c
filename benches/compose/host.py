"""The test host, on which this program runs: its Docker, its registry and its web servers."""

import http.client
import json
import shutil
import socket
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from harness.checks import require, run, wait_until
from harness.cluster import LINK, Cluster
from harness.web import Server
from timing import POLL_SECONDS, RESULT_SECONDS_MAX, now
from waits import Copies

ADDRESS = f"{LINK}.1"
STACK_TEST = Path(__file__).resolve().parents[2] / "tests/suites/stack-test"
# The port to which the suite's registry.py pushes.
REGISTRY_PORT = 5001
REGISTRY = f"127.0.0.1:{REGISTRY_PORT}"
GIT_PORT = 3000
# The kernel answers a connection at once, however busy the cores are.
CONNECT_SECONDS = 0.02
# A proxy that has taken a request too early repeats its own connection only after a second.
ANSWER_SECONDS = 0.1


class Host:
    def __init__(self, name: str, work: Path) -> None:
        self.work = work
        self.copies = Copies(Cluster(name, hosts=1, masters=1))
        self.busybox = work / "bin/busybox"
        self.busybox.parent.mkdir()
        shutil.copy(str(shutil.which("busybox")), self.busybox)

        config = work / "registry.yaml"
        storage = {"filesystem": {"rootdirectory": str(work / "registry")}}
        config.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}}))
        start_server(REGISTRY_PORT, "docker-registry", "serve", config)
        start_server(GIT_PORT, sys.executable, STACK_TEST / "git-server.py", work, str(GIT_PORT))

    def publish(self, repository: str, version: str) -> str:
        """Gives the registry a new image with the variable VERSION, without touching Docker. Returns its name."""
        run(sys.executable, STACK_TEST / "registry.py", "push", self.work, repository, f"VERSION={version}")
        return f"{REGISTRY}/{repository}"

    def add_name(self, name: str) -> "Site":
        """Lets a name lead to the ingress. `deploy` checks a site, and would otherwise wait for DNS."""
        with (self.work / "hosts").open("a") as hosts:
            hosts.write(f"{ADDRESS} {name}\n")
        return Site(80, name)

    def provide(self, repository: str) -> str:
        """Publishes an image and pulls it, so that no deployment has to."""
        image = self.publish(repository, repository)
        run("docker", "pull", "--quiet", image)
        return image


def start_server(port: int, *command: str | Path) -> None:
    """Starts a server on the loopback address. It ends with the host."""
    subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    wait_until(f"port {port} answers", lambda: Server("127.0.0.1", port).send("GET", "/other").status)


def ask_docker(path: str) -> Any:
    """Asks Docker directly, because starting the `docker` command would take longer than the answer."""
    connection = http.client.HTTPConnection("docker")
    connection.sock = socket.socket(socket.AF_UNIX)
    with connection.sock:
        connection.sock.connect("/var/run/docker.sock")
        connection.request("GET", path)
        response = connection.getresponse()
        require(response.status == 200, f"Docker answers {path} with {response.status}")
        return json.load(response)


def list_containers(label: str) -> list[Any]:
    return list(ask_docker("/containers/json?" + urlencode({"all": 1, "filters": json.dumps({"label": [label]})})))


@dataclass(frozen=True)
class Page:
    """What a service serves: the words of its version, and the time at which its container started."""

    words: list[str]
    started: float


@dataclass(frozen=True)
class Site:
    """A published port of the host, or a host name of its ingress."""

    port: int
    name: str = ADDRESS

    def page(self) -> Page | None:
        """Returns nothing unless the service answers."""
        try:
            with socket.create_connection((ADDRESS, self.port), CONNECT_SECONDS) as connection:
                connection.settimeout(ANSWER_SECONDS)
                connection.sendall(f"GET / HTTP/1.0\r\nHost: {self.name}\r\n\r\n".encode())
                head, _, body = connection.makefile("rb").read().decode().partition("\r\n\r\n")
        except TimeoutError:
            # A request that comes just before a container has its address leaves an unanswered ARP request,
            # which the kernel repeats only after a second. That second would be the probe's own doing.
            subprocess.run(["ip", "neighbour", "flush", "nud", "incomplete"], capture_output=True, check=False)
            return None
        except OSError:
            return None

        if head.split()[1:2] != ["200"] or not body.endswith("\n"):
            return None
        *words, started = body.split()
        return Page(words, float(started))

    def await_page(self) -> Page:
        deadline = now() + RESULT_SECONDS_MAX
        while (page := self.page()) is None:
            require(now() < deadline, f"{self.name}:{self.port} does not serve")
            time.sleep(POLL_SECONDS)
        return page

    def is_unknown(self) -> bool:
        """The ingress closes its port with its last route, which gives the status 0."""
        return Server(ADDRESS, self.port).send("GET", "/", headers={"Host": self.name}).status in (0, 404)

    def serves(self, word: str = "", since: float = 0) -> bool:
        """Whether the page has this word, and comes from a container that has started since then."""
        page = self.page()
        return page is not None and page.started >= since and (not word or word in page.words)
