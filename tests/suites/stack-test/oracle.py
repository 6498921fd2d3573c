"""Compares what a stack keeps with what Docker Compose keeps. The file `oracle` beside this one runs it.

A seed decides a project's mounts and its steps. The projects of a batch run at the same time, and share one
reboot of their host.
"""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

DEV_CLUSTER, CLUSTER, WORK = sys.argv[1], sys.argv[2], Path(sys.argv[3])
BATCH = 20
WORKERS = 6
STEPS = 4
PATIENCE = 300

# The VOLUMEs of each image. /link leads to /real.
IMAGES = {"plain": [], "one": ["/image"], "nested": ["/named/inner", "/bind/inner"], "linked": ["/link/data"]}
MOUNTS = {
    "/named": "named:/named",
    "/anonymous": "/anonymous",
    "/named/own": "/named/own",
    "/bind": "./bind:/bind",
    "/absolute": "{folder}/absolute:/absolute",
    "/device": "device:/device",
    "/file": "./file:/file",
    "/shown": "./shown:/shown:ro",
    "/memory": {"type": "tmpfs", "target": "/memory"},
}


def cluster(*arguments: object, check: bool = True) -> str:
    command = [DEV_CLUSTER, "--name", CLUSTER, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL)
    if check and result.returncode:
        raise AssertionError(f"{' '.join(command[3:])}:\n{result.stdout}{result.stderr}")
    return result.stdout


def on_host(*arguments: object, check: bool = True) -> str:
    return cluster("exec", "host1", *arguments, check=check)


def make_images() -> None:
    root = WORK / "image"
    (root / "bin").mkdir(parents=True)
    (root / "real/data").mkdir(parents=True)
    (root / "own").mkdir()
    (root / "link").symlink_to("real")
    shutil.copy(str(shutil.which("busybox")), root / "bin/busybox")
    for name in ["sh", "sleep", "cat", "ls", "kill", "sync"]:
        (root / "bin" / name).symlink_to("busybox")

    subprocess.run(["tar", "-C", root, "-cf", WORK / "image.tar", "."], check=True)
    for name, volumes in IMAGES.items():
        changes = [f"--change=VOLUME {path}" for path in volumes]
        on_host("docker", "import", *changes, WORK / "image.tar", f"oracle:{name}")


class Project(ABC):
    """One side of a sequence. A subclass has the commands of its program."""

    def __init__(self, name: str, image: str, mounts: list[str]) -> None:
        self.name, self.image, self.mounts = name, image, mounts
        self.folder = WORK / name
        self.service, self.version, self.container = "web", 1, ""
        for directory in ["bind", "absolute", "device", "shown"]:
            (self.folder / directory).mkdir(parents=True)
        for file in ["file", "shown/first"]:
            (self.folder / file).write_text("first\n")

    @abstractmethod
    def labels(self) -> list[str]: ...

    @abstractmethod
    def describe(self) -> str: ...

    @abstractmethod
    def deploy(self) -> None: ...

    @abstractmethod
    def scale(self, count: int) -> None: ...

    @abstractmethod
    def remove(self, *flags: str) -> None: ...

    def write_file(self) -> None:
        mounts = [MOUNTS[target] for target in self.mounts]
        service = {
            "image": f"oracle:{self.image}",
            "command": ["sh", "-c", "trap exit TERM; trap 'exit 1' USR1; sleep 99999 & wait"],
            "environment": {"VERSION": str(self.version)},
            "restart": "always",
            "network_mode": "none",
            "volumes": [it.format(folder=self.folder) if isinstance(it, str) else it for it in mounts],
        }
        device = {"driver_opts": {"type": "none", "o": "bind", "device": f"{self.folder}/device"}}
        document = {"services": {self.service: service}, "volumes": {"named": {}, "device": device}}
        (self.folder / "compose.yaml").write_text(json.dumps(document))

    def running(self) -> list[str]:
        return on_host("docker", "ps", "--quiet", *(f"--filter=label={it}" for it in self.labels())).split()

    def wait(self, is_reached: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not is_reached():
            assert time.monotonic() < deadline, f"{self.name} does not settle:\n{self.describe()}"
            time.sleep(1)

    def shell(self, script: str) -> str:
        return on_host("docker", "exec", self.container, "sh", "-c", script, check=False)

    def files(self, mark: str) -> set[str]:
        """Waits for the present version, returns its files, and then writes a new one in each place."""
        directories = [it for it in ["/own", *self.mounts, *IMAGES[self.image]] if it != "/file"]
        script = (
            f'[ "$VERSION" = {self.version} ] || exit; echo running; '
            f"for d in {' '.join(directories)}; do for f in $d/*; do [ ! -f $f ] || echo $f $(cat $f); done; "
            f"[ $d = /shown ] || echo {mark} >$d/{mark}; done; [ ! -e /file ] || {{ cat /file; echo {mark} >>/file; }}"
        )
        lines: list[str] = []

        def has_answered() -> bool:
            containers = self.running()
            self.container = containers[0] if len(containers) == 1 else ""
            lines[:] = self.shell(script).splitlines() if self.container else []
            return "running" in lines

        self.wait(has_answered)
        (self.folder / "shown" / mark).write_text(mark)
        return set(lines)

    def crash(self) -> None:
        def started() -> str:
            return on_host("docker", "inspect", "--format={{.State.StartedAt}}", *self.running(), check=False)

        before = started()
        on_host("docker", "exec", self.container, "kill", f"-{signal.SIGUSR1.value}", "1", check=False)
        self.wait(lambda: started() not in ("", "\n", before))

    def update(self) -> None:
        self.version += 1
        self.deploy()

    def rename(self) -> None:
        self.service += "x"
        self.update()

    def scale_to_zero(self) -> None:
        self.scale(0)
        self.wait(lambda: not self.running())
        self.scale(1)

    def remove_and_deploy(self) -> None:
        self.remove()
        self.deploy()


class Compose(Project):
    def compose(self, *arguments: object) -> None:
        on_host(shutil.which("docker-compose"), "-p", self.name, "-f", self.folder / "compose.yaml", *arguments)

    def labels(self) -> list[str]:
        return [f"com.docker.compose.project={self.name}"]

    def describe(self) -> str:
        return on_host("docker", "ps", "--all", f"--filter=label={self.labels()[0]}")

    def deploy(self) -> None:
        self.write_file()
        self.compose("up", "--detach", "--remove-orphans")

    def scale(self, count: int) -> None:
        self.compose("up", "--detach", "--scale", f"{self.service}={count}")

    def remove(self, *flags: str) -> None:
        self.compose("down", *flags)


class Stack(Project):
    def ctl(self, *arguments: object) -> str:
        return on_host(os.environ["CLUSTERD_BIN"], "ctl", *arguments)

    def labels(self) -> list[str]:
        return [f"io.kubernetes.pod.namespace={self.name}", f"io.kubernetes.container.name={self.service}"]

    def describe(self) -> str:
        return self.ctl("get", "pods,pvc,events", "-n", self.name)

    def deploy(self) -> None:
        self.write_file()
        self.ctl("stack", "deploy", self.name, "-c", self.folder / "compose.yaml", "--prune", "--detach")

    def scale(self, count: int) -> None:
        self.ctl("scale", "-n", self.name, f"deployment/{self.service}", f"--replicas={count}")

    def remove(self, *flags: str) -> None:
        self.ctl("stack", "rm", self.name, *flags)


class Sequence:
    def __init__(self, seed: int) -> None:
        dice = random.Random(seed)
        image = dice.choice(sorted(IMAGES))
        mounts = [target for target in MOUNTS if dice.random() < 0.5]
        self.steps = dice.choices(["crash", "update", "rename", "scale_to_zero", "remove_and_deploy"], k=STEPS)
        self.reboot_at = dice.randrange(STEPS + 1)
        self.description = f"seed {seed}, image {image}, mounts {mounts}"
        self.sides = [Compose(f"compose{seed}", image, mounts), Stack(f"stack{seed}", image, mounts)]
        self.done: list[str] = []
        self.compared = 0

    def take(self, step: str) -> None:
        self.done.append(step)
        for side in self.sides:
            if step != "reboot":
                getattr(side, step)()

        expected, found = (side.files(f"step{len(self.done)}") for side in self.sides)
        assert expected <= found, f"{self.description}: after {self.done}, it lacks {sorted(expected - found)}"
        self.compared += len(expected) - 1

    def before_reboot(self) -> None:
        for step in ["deploy", *self.steps[: self.reboot_at]]:
            self.take(step)

    def after_reboot(self) -> None:
        for step in ["reboot", *self.steps[self.reboot_at :]]:
            self.take(step)
        for side in self.sides:
            side.remove("--volumes")


def main() -> None:
    make_images()
    count, first = int(sys.argv[4]), int(sys.argv[5])
    with ThreadPoolExecutor(WORKERS) as pool:
        for start in range(first, first + count, BATCH):
            batch = [Sequence(seed) for seed in range(start, min(start + BATCH, first + count))]
            list(pool.map(Sequence.before_reboot, batch))
            cluster("reboot", "host1")
            list(pool.map(Sequence.after_reboot, batch))

            files = sum(sequence.compared for sequence in batch)
            assert files > 0, "Compose has kept no file, so nothing was compared"
            print(f"seeds {start} to {start + len(batch) - 1}: clusterd has all {files} files that Compose has kept")


main()
