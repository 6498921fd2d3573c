"""The parts that copy a stack's data: backups, restores, staging copies, the export and the import."""

import math
import shutil
import time
from pathlib import Path

from apps import App, Compose, Deployment, Stack
from bench import Bench, Pair
from files import fill, require_content
from harness.checks import require
from report import UNCHANGED
from timing import Run, timed
from waits import Change

BACKUP_ROUNDS = 3
# A backup takes a file that has changed in the last two seconds for one that is still being written.
REST_SECONDS = 3


def back_up(stack: Stack) -> float:
    return stack.ctl("volume", "backup", "--all", "--namespace", stack.name).seconds


def stack_data(bench: Bench, shop: Pair) -> None:
    """Compose has none of these commands."""
    stack = shop.stack
    bench.input += f", {bench.size.megabytes} MB"
    content = fill(stack.path("db", "/data"), bench.size.megabytes, bench.size.files)

    def export() -> float:
        folder = bench.host.work / "export"
        seconds = stack.run("export", folder).seconds
        require_content(folder / "volumes/data", content)
        shutil.rmtree(folder)
        return seconds

    def bring_back(verb: str) -> Deployment:
        (stack.path("db", "/data") / "large").write_text("damaged")
        deployment = stack.deploy(Change.FIRST, command=stack.command(verb))
        require_content(stack.path("db", "/data"), content)
        return deployment

    def restore() -> Deployment:
        back_up(stack)
        return bring_back("restore --yes")

    def roll_back() -> Deployment:
        earlier = stack.services["web"]["environment"].get("SETTING", "")
        stack.deploy(Change.WITH_TRIAL, stack.change_setting("web"))
        stack.change_setting("web", earlier)
        return bring_back("rollback --with-data --yes")

    bench.measure("`export`", export)
    staging(bench, stack, content)
    bench.measure("`restore`", restore)
    bench.measure("`rollback --with-data`", roll_back)


def staging(bench: Bench, original: Stack, content: str) -> None:
    copy = Stack(bench.host, f"{original.name}-copy")
    copy.services = original.services
    copy.sites = {"web": bench.host.add_name(f"{copy.name}.test")}

    def make() -> Deployment:
        command = [*original.command(f"copy --host web={copy.sites['web'].name}"), copy.name]
        deployment = copy.deploy(Change.FIRST, command=command)
        require_content(copy.path("db", "/data"), content)
        return deployment

    def switch(verb: str, is_on: bool) -> float:
        seconds = copy.run(verb, "schedules").seconds
        path = r"jsonpath={.metadata.annotations.stack\.clusterd\.io/schedules}"
        value = copy.ctl("get", "--namespace", copy.name, f"stack/{copy.name}", "--output", path).text
        require((value == "on") == is_on, f"after `{verb}`, the schedules are {value!r}")
        return seconds

    bench.measure("`copy`", make)
    bench.measure("`allow`", lambda: switch("allow", is_on=True))
    bench.measure("`deny`", lambda: switch("deny", is_on=False))
    bench.discard(copy)


class Restic:
    """Plain restic with its defaults, and a repository of its own for the volumes of a Compose project."""

    def __init__(self, app: Compose) -> None:
        self.app = app
        self.volumes = [Path(f"/var/lib/docker/volumes/{app.name}_{name}/_data") for name in app.volumes]
        self.run("init")

    def run(self, *arguments: str | Path) -> Run:
        password = self.app.host.work / "password"
        options = ["--quiet", "--repo=repository", "--cache-dir=cache", f"--password-file={password}"]
        return timed(["restic", *options, *arguments], self.app.directory)

    def back_up(self) -> float:
        return self.run("backup", *self.volumes).seconds

    def restore(self, contents: list[str]) -> float:
        seconds = self.run("restore", "latest", "--target=restored").seconds
        for volume, content in zip(self.volumes, contents, strict=True):
            require_content(self.app.directory / "restored" / volume.relative_to("/"), content)
        shutil.rmtree(self.app.directory / "restored")
        return seconds


def volume_paths(app: App) -> list[Path]:
    """Each service has one volume, which has the service's name."""
    return [app.path(name, f"/{name}") for name in app.volumes]


def restore_volumes(stack: Stack, contents: list[str]) -> float:
    """This also shows that the backups before it were real."""
    for path in volume_paths(stack):
        (path / "large").unlink()

    deployment = stack.deploy(Change.FIRST, command=stack.command("restore --yes"))
    for path, content in zip(volume_paths(stack), contents, strict=True):
        require_content(path, content)
    return deployment.until_served


def back_up_volumes(bench: Bench, count: int) -> None:
    """The volumes share the size's data equally."""
    megabytes = math.ceil(bench.size.megabytes / count)
    bench.input = f"{count} × {megabytes} MB"

    with bench.temporary_pair("backup") as pair:
        contents = {}
        for app in pair:
            for number in range(count - 1):
                app.add_service(f"db{number}", volumes=[f"db{number}"], image=bench.image)
            app.add_service("web", is_published=True, volumes=["web"], image=bench.image, depends_on=list(app.services))
            app.deploy(Change.FIRST)
            contents[app] = [fill(path, megabytes, bench.size.files // count) for path in volume_paths(app)]

        stack = pair.stack
        restic = Restic(pair.compose)
        time.sleep(REST_SECONDS)

        bench.measure("First backup", lambda: back_up(stack), restic.back_up)
        bench.measure("Unchanged backup", lambda: back_up(stack), restic.back_up, UNCHANGED, BACKUP_ROUNDS)
        bench.measure(
            "`restore` beside restic's",
            lambda: restore_volumes(stack, contents[stack]),
            lambda: restic.restore(contents[pair.compose]),
        )


def backups(bench: Bench) -> None:
    for count in (1, 10):
        with bench.report.attempt(f"The backups of {count} volumes"):
            back_up_volumes(bench, count)


def import_project(bench: Bench) -> None:
    bench.input = f"{bench.size.megabytes} MB"
    with bench.temporary_pair("import") as pair:
        compose = pair.compose
        compose.add_service("web", is_published=True, volumes=["data"], image=bench.image)
        compose.deploy(Change.FIRST)
        content = fill(compose.path("web", "/data"), bench.size.megabytes, bench.size.files)

        # The stack takes over the name, the folder and the port of Compose's project.
        stack = Stack(bench.host, compose.name)
        stack.services = compose.services
        stack.sites = compose.sites

        def move_in() -> Deployment:
            deployment = stack.deploy(Change.FIRST, command=stack.command("deploy --import"))
            require_content(stack.path("web", "/data"), content)
            return deployment

        bench.measure("`deploy --import`", move_in)
        bench.discard(stack)
