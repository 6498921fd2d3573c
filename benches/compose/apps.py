"""One project under one program. Each program gets a folder, names and ports of its own."""

import itertools
import json
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.checks import CheckFailed, require
from host import Host, Site, ask_docker, list_containers
from timing import Condition, Run, moment_of, now, timed
from waits import Change, wait_between

BUSYBOX = "/busybox"
# Serves its version and the time of its start, and ends on SIGTERM. Compose files double a dollar sign.
SERVE = (
    "read started _ </proc/uptime; [ ! -e /line ] || read line </line; "
    "echo $$SETTING $$WORD $$VERSION $$line $$started >/index.html; echo listening; "
    f"trap exit TERM; {BUSYBOX} httpd -f -h / & wait"
)
PORTS = itertools.count(8000)
NUMBERS = itertools.count(1)


def new_word() -> str:
    """Returns a word that no page has had."""
    return f"v{next(NUMBERS)}"


@dataclass(frozen=True)
class Deployment:
    """The seconds of a deployment, without its waits."""

    until_served: float
    until_ended: float


class App(ABC):
    """A project whose service `web` starts last, so that the project serves once `web` does."""

    def __init__(self, host: Host, name: str) -> None:
        self.host = host
        self.name = name
        self.directory = host.work / name
        self.directory.mkdir(exist_ok=True)
        self.services: dict[str, dict[str, Any]] = {}
        self.volumes: list[str] = []
        self.sites: dict[str, Site] = {}

    @abstractmethod
    def command(self, verb: str) -> list[str]:
        """Returns the start of a command line, for a verb of Compose with its flags."""

    @abstractmethod
    def containers(self) -> list[Any]:
        """Returns all that Docker has of the project, also what has stopped."""

    @abstractmethod
    def service_of(self, container: Any) -> str:
        """Returns a name that no service has for a pod's sandbox."""

    @abstractmethod
    def without_waits(self, run: Run, change: Change, container_start: float) -> Deployment: ...

    def add_service(self, name: str, is_published: bool = False, volumes: Sequence[str] = (), **keys: object) -> None:
        """Adds a service that mounts each volume at the path of its name."""
        service = {"command": [BUSYBOX, "sh", "-c", SERVE], "restart": "always", "environment": {}, **keys}
        if is_published:
            self.sites[name] = Site(next(PORTS))
            service["ports"] = [f"{self.sites[name].port}:80"]
        if volumes:
            service["volumes"] = [f"{volume}:/{volume}" for volume in volumes]
            self.volumes += volumes

        self.services[name] = service
        self.write()

    def write(self) -> None:
        project = {"services": self.services, "volumes": {volume: {} for volume in self.volumes}}
        (self.directory / "compose.yaml").write_text(json.dumps(project, indent=2))

    def change_setting(self, service: str, word: str = "") -> str:
        """Changes a variable in the file, and returns the word that the service is to serve."""
        word = word or new_word()
        self.services[service]["environment"]["SETTING"] = word
        self.write()
        return word

    def run(self, verb: str, *arguments: str | Path, stdin: Path | None = None, until: Condition | None = None) -> Run:
        return timed([*self.command(verb), *arguments], self.directory, stdin, until)

    def shell(self, service: str, script: str, stdin: Path | None = None) -> Run:
        return self.run("exec -T", service, BUSYBOX, "sh", "-c", script, stdin=stdin)

    def running(self) -> dict[str, str]:
        """Returns the service of each running container, by the container's ID."""
        running = [container for container in self.containers() if container["State"] == "running"]
        services = {container["Id"]: self.service_of(container) for container in running}
        return {container: service for container, service in services.items() if service in self.services}

    def require_all_running(self) -> None:
        missing = set(self.services) - set(self.running().values())
        require(not missing, f"these services of {self.name} do not run: {sorted(missing)}")

    def process_of(self, service: str) -> int:
        for container, name in self.running().items():
            if name == service:
                return int(ask_docker(f"/containers/{container}/json")["State"]["Pid"])
        raise CheckFailed(f"the service {service} of {self.name} does not run")

    def path(self, service: str, path: str) -> Path:
        """Returns where this program finds a path of a running container."""
        return Path(f"/proc/{self.process_of(service)}/root{path}")

    def deploy(self, change: Change, word: str = "", service: str = "web", command: Sequence[str] = ()) -> Deployment:
        """Times `up -d`, or another command that deploys, until a new container serves the word."""
        site = self.sites[service]
        since = now()
        run = timed(command or self.command("up -d"), self.directory, until=lambda: site.serves(word, since))

        page = site.await_page()
        require(page.started >= since, f"the old container of {service} still serves")
        self.require_all_running()
        return self.without_waits(run, change, page.started)

    def remove(self) -> float:
        """Removes the project, and returns the seconds until Docker has none of its containers."""
        run = self.run("down")
        return moment_of(f"the containers of {self.name} are gone", lambda: not self.containers()) - run.started


class Compose(App):
    def command(self, verb: str) -> list[str]:
        command = ["docker-compose", *verb.split()]
        if verb == "up -d" and any("build" in service for service in self.services.values()):
            command.append("--build")
        return command

    def containers(self) -> list[Any]:
        return list_containers(f"com.docker.compose.project={self.name}")

    def service_of(self, container: Any) -> str:
        return str(container["Labels"]["com.docker.compose.service"])

    def without_waits(self, run: Run, change: Change, container_start: float) -> Deployment:
        return Deployment(run.shown - run.started, run.ended - run.started)


class Stack(App):
    def command(self, verb: str) -> list[str]:
        # With -d, the command would end before the deployment has succeeded.
        verb = {"up -d": "deploy", "down": "rm", "config": "config -o compose"}.get(verb, verb)
        return ["clusterd", "ctl", "stack", *verb.split(), self.name]

    def containers(self) -> list[Any]:
        return list_containers(f"io.kubernetes.pod.namespace={self.name}")

    def service_of(self, container: Any) -> str:
        return str(container["Labels"].get("io.kubernetes.container.name", ""))

    def without_waits(self, run: Run, change: Change, container_start: float) -> Deployment:
        has_copy = self.volumes and change != Change.FIRST
        copy = self.host.copies.seconds_since(run.started) if has_copy else 0
        trial = wait_between(container_start, run.shown, "the trial") if change == Change.WITH_TRIAL else 0
        watch = wait_between(container_start, run.ended, "the watch of the new container")
        return Deployment(run.shown - run.started - copy - trial, run.ended - run.started - copy - watch)

    def ctl(self, *arguments: str | Path) -> Run:
        """Runs a command that does not have the form `stack VERB NAME`."""
        return timed(["clusterd", "ctl", *arguments], self.directory)
