"""Runs the scenarios under Docker Compose and under clusterd. The file `run` beside this one starts it.

A scenario states the result of each step, and both programs must give it. The scenarios that reboot the host share
one reboot, which comes after all others have ended.
"""

import argparse
import os
import re
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from compose_scenario import (
    REBOOT,
    SUITE,
    Expectation,
    Scenario,
    Side,
    Step,
    read_scenarios,
)
from harness.checks import CheckFailed, require, run, run_main
from harness.cluster import DEV_CLUSTER, Cluster

STEP_SECONDS = 240
REPEAT_SECONDS = 60
FIRST_PORT = 20000
PORTS_EACH = 10

# What each image adds to the files of BusyBox and of image/.
IMAGES = {
    "box": [],
    "box:2": ["ENV PAGE=second"],
    "preset": ["ENV MODE=image KEPT=image", "USER app", "WORKDIR /www", 'ENTRYPOINT ["env", "WRAPPED=yes"]'],
    "checked": ["HEALTHCHECK --interval=2s --retries=2 CMD test ! -e /tmp/sick"],
    "storing": ["VOLUME /store"],
}


def make_images(cluster: Cluster, work: Path) -> None:
    root = shutil.copytree(SUITE / "image", work / "image")
    (root / "tmp").mkdir()
    (root / "tmp").chmod(0o1777)
    shutil.copy(str(shutil.which("busybox")), root / "bin/busybox")
    run("chroot", root, "/bin/busybox", "--install", "-s", "/bin")
    run("tar", "-C", root, "--owner=0", "--group=0", "--mode=a+rX", "-cf", work / "image.tar", ".")

    for name, instructions in IMAGES.items():
        changes = [f"--change={line}" for line in ['CMD ["serve"]', "ENV PATH=/bin", *instructions]]
        cluster.do("exec", "host1", "docker", "import", *changes, work / "image.tar", name)


def mismatch(expected: Expectation, result: subprocess.CompletedProcess[str]) -> str:
    """Describes how a result differs from the expected one. The description is empty if they agree."""
    output = [line.rstrip() for line in result.stdout.splitlines() if line.strip()]
    has_errors = all(re.search(pattern, result.stderr) for pattern in expected.error_patterns)
    if result.returncode == expected.status and output == expected.output and has_errors:
        return ""

    lines = [f"expected: status {expected.status}, output {expected.output}, errors {expected.error_patterns}"]
    lines += [f"got:      status {result.returncode}, output {output}"]
    lines += [f"| {line}" for line in result.stderr.splitlines()[-12:]]
    return "\n".join(f"    {line}" for line in lines)


class Project:
    """One scenario under one program, with a folder and ports of its own."""

    def __init__(self, cluster: Cluster, work: Path, scenario: Scenario, side: Side, port: int) -> None:
        self.cluster = cluster
        self.scenario = scenario
        self.side = side
        self.port = port
        self.folder = work / f"{scenario.name}-{side.value}"
        self.remaining = list(scenario.steps)
        self.has_failed = False

        (self.folder / "out").mkdir(parents=True)
        (self.folder / "out/events").touch()
        (self.folder / "out/events").chmod(0o666)
        for name, text in scenario.files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def shell(self, script: str) -> subprocess.CompletedProcess[str]:
        variables = {
            "SIDE": self.side.value,
            "PROJECT": self.folder.name,
            "STACK": self.folder.name if self.side is Side.CLUSTERD else "",
            "FOLDER": self.folder,
            "PORT": self.port,
            "PORT2": self.port + 1,
        }
        command = [str(DEV_CLUSTER), "--name", self.cluster.name, "exec", "host1", "env", f"--chdir={self.folder}"]
        command += [f"{key}={value}" for key, value in variables.items()]
        command += ["timeout", "--kill-after=5", str(STEP_SECONDS), "bash", "-e", "-o", "pipefail", "-c"]
        command += [f'PATH=$0:$PATH; . "$0/observe.sh"\n{script}', str(SUITE)]
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False
        )

    def take(self, step: Step) -> None:
        deadline = time.monotonic() + (REPEAT_SECONDS if step.is_repeated else 0)
        while found := mismatch(step.expected[self.side], self.shell(step.command)):
            require(time.monotonic() < deadline, f"{step.place}: {step.command}\n{found}")
            time.sleep(1.5)

    def advance(self) -> None:
        """Takes the steps up to the reboot or the end. At the end, it reports the result and removes the project."""
        title = f"{self.scenario.name} under {self.side.value}"
        try:
            while self.remaining:
                step = self.remaining.pop(0)
                if step.command == REBOOT:
                    return
                self.take(step)
            print(f"ok    {title}")
        except CheckFailed as failure:
            self.has_failed = True
            self.remaining.clear()
            print(f"FAIL! {title}, {failure}")

        self.shell("compose down --volumes" + (" --remove-orphans -t 0" if self.side is Side.COMPOSE else ""))


def choose(names: list[str]) -> list[Scenario]:
    scenarios = read_scenarios()
    unknown = set(names) - {name for scenario in scenarios for name in (scenario.name, scenario.subject)}
    require(not unknown, f"there is no scenario or file of scenarios called {sorted(unknown)}")
    chosen = [scenario for scenario in scenarios if not names or {scenario.name, scenario.subject} & set(names)]

    left_out = [scenario.name for scenario in chosen if scenario.subject == "buildx"]
    if left_out and subprocess.run(["docker", "buildx", "version"], capture_output=True, check=False).returncode:
        print(f"Not run, because Docker lacks the buildx plug-in: {' '.join(left_out)}")
        return [scenario for scenario in chosen if scenario.name not in left_out]
    return chosen


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("cluster")
    parser.add_argument("work", type=Path)
    parser.add_argument("names", nargs="*")
    parser.add_argument("--only", type=Side)
    parser.add_argument("--jobs", type=int, default=8)
    options = parser.parse_intermixed_args()

    os.umask(0o022)
    scenarios = choose(options.names)
    cluster = Cluster(options.cluster, hosts=1, masters=1)
    make_images(cluster, options.work)

    projects: list[Project] = []
    for scenario in scenarios:
        for side in [options.only] if options.only else Side:
            projects.append(Project(cluster, options.work, scenario, side, FIRST_PORT + PORTS_EACH * len(projects)))

    with ThreadPoolExecutor(options.jobs) as pool:
        list(pool.map(Project.advance, projects))
        while waiting := [project for project in projects if project.remaining]:
            cluster.do("reboot", "host1")
            list(pool.map(Project.advance, waiting))

    failed = sorted({project.scenario.name for project in projects if project.has_failed})
    differing = [scenario for scenario in scenarios if scenario.difference]
    print(f"{len(scenarios)} scenarios: {len(failed)} failed, and {len(differing)} have a listed difference")
    require(not failed, " ".join(failed))


if __name__ == "__main__":
    run_main(main)
