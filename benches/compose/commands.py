"""The parts that read, stop and start the running shop."""

import os
import signal
import time
from collections.abc import Iterable

from apps import BUSYBOX, App, new_word
from bench import QUICK_ROUNDS, Bench, Pair
from harness.checks import require
from report import ANY_COMMAND, READING, WORK
from timing import Run, moment_of, now

# Docker restarts a container at once if it has run for 10 seconds.
RUN_SECONDS = 11
# Only the second and later crashes show a growing delay.
CRASHES = 3


def seconds_if_printed(done: Run, words: Iterable[str]) -> float:
    missing = set(words) - set(done.text.replace(":", " ").split())
    require(not missing, f"the output lacks {sorted(missing)}: {done.text[:500]}")
    return done.seconds


def read(bench: Bench, shop: Pair) -> None:
    stack = shop.stack
    compose = shop.compose

    def ps(app: App) -> float:
        return seconds_if_printed(app.run("ps"), app.services)

    def config(app: App, verb: str = "config") -> float:
        return seconds_if_printed(app.run(verb), app.services)

    def logs(app: App) -> float:
        done = app.run("logs")
        require(done.text.count("listening") >= len(app.services), f"the logs lack lines: {done.text[:500]}")
        return done.seconds

    def ls(app: App) -> float:
        return seconds_if_printed(stack.ctl("stack", "ls") if app is stack else app.run("ls"), [app.name])

    def history() -> float:
        return seconds_if_printed(stack.run("history"), ["Succeeded"])

    def manifests() -> float:
        return config(stack, "config -o manifests")

    bench.compare("`ps`", READING, shop, ps, QUICK_ROUNDS)
    bench.compare("`logs`", READING, shop, logs, QUICK_ROUNDS)
    bench.compare("`config`", READING, shop, config, QUICK_ROUNDS)
    bench.measure("`config` as manifests", manifests, lambda: config(compose), ANY_COMMAND, QUICK_ROUNDS)
    bench.measure("`history` beside `ps`", history, lambda: ps(compose), READING, QUICK_ROUNDS)
    bench.compare("`ls`", ANY_COMMAND, shop, ls, QUICK_ROUNDS)


def echo(app: App, verb: str) -> float:
    word = new_word()
    return seconds_if_printed(app.run(verb, "web", BUSYBOX, "echo", word), [word])


def run_commands(bench: Bench, shop: Pair) -> None:
    bench.compare("`exec`", ANY_COMMAND, shop, lambda app: echo(app, "exec -T"), QUICK_ROUNDS)
    bench.compare("`run`", WORK, shop, lambda app: echo(app, "run --rm -T"), QUICK_ROUNDS)


def stop(app: App) -> float:
    app.require_all_running()
    done = app.run("stop")
    return moment_of(f"{app.name} has stopped", lambda: not app.running()) - done.started


def start(app: App, verb: str) -> float:
    since = now()
    done = app.run(verb, until=lambda: all(site.serves(since=since) for site in app.sites.values()))
    app.require_all_running()
    return done.seconds


def control(bench: Bench, shop: Pair) -> None:
    for _ in range(bench.size.rounds):
        bench.compare("`stop`", WORK, shop, stop)
        bench.compare("`start`", WORK, shop, lambda app: start(app, "start"))
    bench.compare("`restart`", ANY_COMMAND, shop, lambda app: start(app, "restart"), bench.size.rounds)


def kill_and_await(app: App) -> float:
    site = app.sites["db"]
    time.sleep(max(0, site.await_page().started + RUN_SECONDS - now()))

    process = app.process_of("db")
    killed = now()
    os.kill(process, signal.SIGKILL)
    return moment_of(f"the database of {app.name} serves again", lambda: site.serves(since=killed)) - killed


def crash(bench: Bench, shop: Pair) -> None:
    bench.compare("Restart after a crash", ANY_COMMAND, shop, kill_and_await, CRASHES)
