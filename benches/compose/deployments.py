"""The parts that deploy the shop: a database with a volume, a web server, and idle services up to the size."""

from collections.abc import Iterator
from contextlib import contextmanager

from apps import App, Deployment, new_word
from bench import QUICK_ROUNDS, Bench, Pair
from harness.checks import CheckFailed, require, run
from host import GIT_PORT
from report import ANY_COMMAND, UNCHANGED, WORK
from timing import moment_of
from waits import Change


@contextmanager
def running_shop(bench: Bench) -> Iterator[Pair]:
    """Times the first deployment of a new shop, and in the end its removal."""
    bench.input = f"{bench.size.services} services"
    with bench.temporary_pair("shop") as shop:
        for app in shop:
            app.add_service("db", is_published=True, volumes=["data"], image=bench.image)
            for number in range(bench.size.services - 2):
                app.add_service(f"worker{number}", image=bench.image)

            # Its image is its own, so that a new image replaces one service under one program.
            keys = {"image": bench.host.provide(app.name), "environment": {"WORD": "${WORD:-none}"}}
            app.add_service("web", True, (), depends_on=list(app.services), **keys)

        bench.compare("First deployment", WORK, shop, lambda app: app.deploy(Change.FIRST))
        for app in shop:
            app.require_all_running()
        yield shop

        bench.input = f"{bench.size.services} services"
        bench.compare("`rm`", WORK, shop, App.remove)


def deploy_unchanged(app: App) -> float:
    before = app.running()
    seconds = app.run("up -d").seconds
    require(app.running() == before, f"an unchanged deployment has replaced containers of {app.name}")
    app.sites["web"].await_page()
    return seconds


def change_web(app: App) -> Deployment:
    return app.deploy(Change.WITH_TRIAL, app.change_setting("web"))


def change_database(app: App) -> Deployment:
    return app.deploy(Change.STOP_FIRST, app.change_setting("db"), "db")


def deploy(bench: Bench, shop: Pair) -> None:
    bench.compare("Unchanged deployment", UNCHANGED, shop, deploy_unchanged, QUICK_ROUNDS)
    bench.compare("Changed service", WORK, shop, change_web, bench.size.rounds)
    bench.compare("Changed database", WORK, shop, change_database)


def revisions(bench: Bench, shop: Pair) -> None:
    """Compose has neither `env` nor `rollback`. Its user edits .env, and runs `up -d`."""
    stack = shop.stack
    first = new_word()

    def set_stored() -> Deployment:
        (stack.directory / "new.env").write_text(f"WORD={first}\n")
        return stack.deploy(Change.WITH_TRIAL, first, command=stack.command("env --set-from new.env"))

    def set_in_file(word: str) -> Deployment:
        (shop.compose.directory / ".env").write_text(f"WORD={word}\n")
        return shop.compose.deploy(Change.WITH_TRIAL, word)

    def print_stored() -> float:
        done = stack.run("env", "WORD")
        require(done.text.strip() == first, f"`env` prints {done.text!r}")
        return done.seconds

    def roll_back() -> Deployment:
        return stack.deploy(Change.WITH_TRIAL, "none", command=stack.command("rollback"))

    bench.measure("`env --set-from`", set_stored, lambda: set_in_file(first), ANY_COMMAND)
    bench.measure("`env`", print_stored, rounds=QUICK_ROUNDS)
    bench.measure("`rollback`", roll_back, lambda: set_in_file("none"), ANY_COMMAND)


def update(bench: Bench, shop: Pair) -> None:
    """The registry gets a new image for `web`. Compose's user runs `pull` and `up -d`."""
    word = new_word()
    for app in shop:
        bench.host.publish(app.name, word)

    def check() -> float:
        done = shop.stack.run("update --check")
        require(shop.stack.services["web"]["image"] in done.text, f"`update --check` prints {done.text!r}")
        return done.seconds

    def update_stack() -> Deployment:
        return shop.stack.deploy(Change.WITH_TRIAL, word, command=shop.stack.command("update"))

    def pull_and_deploy() -> Deployment:
        command = ["sh", "-c", "docker-compose pull && docker-compose up -d"]
        return shop.compose.deploy(Change.WITH_TRIAL, word, command=command)

    bench.measure("`update --check`", check)
    bench.measure("`update`", update_stack, pull_and_deploy, ANY_COMMAND)


def sites(bench: Bench, shop: Pair) -> None:
    stack = shop.stack
    site = bench.host.add_name(f"{stack.name}.test")

    def add() -> Deployment:
        done = stack.run(f"deploy --host web={site.name}", until=site.serves)
        return Deployment(done.shown - done.started, done.ended - done.started)

    def remove() -> float:
        site.await_page()
        done = stack.run(f"deploy --remove-host {site.name}")
        return moment_of(f"{site.name} is gone", site.is_unknown) - done.started

    bench.measure("`deploy --host`", add)
    bench.measure("`deploy --remove-host`", remove)


def git(bench: Bench, shop: Pair) -> None:
    """The stack's folder becomes the repository that it follows."""
    stack = shop.stack
    in_folder = ["git", "-C", str(stack.directory), "-c", "user.name=Robin", "-c", "user.email=robin@example.test"]
    run(*in_folder, "init", "--quiet", "--initial-branch=main")

    def commit(word: str) -> str:
        run(*in_folder, "add", "compose.yaml")
        run(*in_folder, "commit", "--quiet", "--message", word)
        return run(*in_folder, "rev-parse", "HEAD").strip()

    def deploy_commit(verb: str) -> Deployment:
        word = stack.change_setting("web")
        commit(word)
        return stack.deploy(Change.WITH_TRIAL, word, command=stack.command(verb))

    def show() -> float:
        done = stack.run("git")
        require(run(*in_folder, "rev-parse", "HEAD")[:7] in done.text, f"`git` prints {done.text!r}")
        return done.seconds

    def approve() -> Deployment:
        stack.services["web"]["cap_add"] = ["NET_ADMIN"]
        word = stack.change_setting("web")
        waiting = commit(word)
        try:
            stack.run("git --retry")
        except CheckFailed as refusal:
            require("approval" in str(refusal), str(refusal))
        return stack.deploy(Change.WITH_TRIAL, word, command=stack.command(f"approve --commit {waiting}"))

    def unfollow() -> float:
        seconds = stack.run("git --unfollow").seconds
        # A stack that follows a branch refuses a deployment from local files.
        stack.run("up -d")
        return seconds

    # No poll may begin a deployment before the command that is timed.
    follow = f"deploy --git http://127.0.0.1:{GIT_PORT}/{stack.name} --approve --poll-interval 24h"
    bench.measure("`deploy --git`", lambda: deploy_commit(follow))
    bench.measure("`git --retry` of a new commit", lambda: deploy_commit("git --retry"))
    bench.measure("`git`", show, rounds=QUICK_ROUNDS)
    bench.measure("`approve`", approve)
    bench.measure("`git --unfollow`", unfollow)
