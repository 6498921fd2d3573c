"""The part that builds an image on a base, and runs it on the same host."""

import os
import re
import shutil
import subprocess
from unittest.mock import patch

from apps import App, Compose, Deployment, new_word
from bench import QUICK_ROUNDS, Bench
from deployments import deploy_unchanged
from files import write_random
from harness.checks import run
from report import BUILD, UNCHANGED
from waits import Change

# Compose uses BuildKit only through a buildx of this version or later.
BUILDX_VERSION_MIN = (0, 17)


def make_base(bench: Bench) -> str:
    """Gives Docker an image of new random data, which the cluster cannot have yet. Returns its name."""
    image = f"bench/base:{new_word()}"
    root = bench.host.work / "base"
    root.mkdir()
    shutil.copy(bench.host.busybox, root)
    write_random(root / "data", bench.size.image_megabytes)
    run("sh", "-c", 'tar -C "$0" -c . | docker import - "$1"', root, image)
    shutil.rmtree(root)
    return image


def can_compose_use_buildkit() -> bool:
    answer = subprocess.run(["docker", "buildx", "version"], capture_output=True, text=True, check=False)
    version = re.search(r"(\d+)\.(\d+)\.\d+", answer.stdout)
    return version is not None and (int(version[1]), int(version[2])) >= BUILDX_VERSION_MIN


def warm_up(compose: Compose) -> None:
    """A builder's own start, and its first look at the base, must not count for the program that goes first."""
    context = compose.directory / "context"
    (context / "line").write_text("warm-up\n")
    run("docker", "build", "--quiet", context)
    compose.run("build")


def build(app: App, change: Change) -> Deployment:
    """No two builds have the same line, so that neither program finds the other's result in the cache."""
    word = new_word()
    (app.directory / "context/line").write_text(f"{word}\n")
    return app.deploy(change, word)


def builds(bench: Bench) -> None:
    base = make_base(bench)
    bench.input = f"{bench.size.image_megabytes:,} MB"

    has_buildkit = can_compose_use_buildkit()
    print(f"RESULT both programs build with {'BuildKit' if has_buildkit else 'the classic builder'}")

    with patch.dict(os.environ, DOCKER_BUILDKIT=str(int(has_buildkit))), bench.temporary_pair("build") as pair:
        for app in pair:
            (app.directory / "context").mkdir()
            (app.directory / "context/Dockerfile").write_text(f"FROM {base}\nCOPY line /line\n")
            app.add_service("web", is_published=True, build="context")

        warm_up(pair.compose)
        bench.compare("First build", BUILD, pair, lambda app: build(app, Change.FIRST))
        bench.compare("Unchanged build", UNCHANGED, pair, deploy_unchanged, QUICK_ROUNDS)
        bench.compare("Changed build", BUILD, pair, lambda app: build(app, Change.WITH_TRIAL))
