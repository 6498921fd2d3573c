"""What all parts share: the sizes, the two programs, and the rounds in which they take turns."""

import itertools
import os
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from apps import App, Compose, Deployment, Stack
from host import Host
from report import ANY_COMMAND, BUILD, Report, Row, Target
from timing import Cores, now

# The rounds of a command that takes less than a second.
QUICK_ROUNDS = 5
PROJECT_NUMBERS = itertools.count(1)

# Does the work once, checks the result, and returns the seconds.
Work = Callable[[], float | Deployment]


@dataclass(frozen=True)
class Size:
    services: int
    image_megabytes: int
    log_lines: int
    # The size of a stream, and of a stack's data.
    megabytes: int
    files: int
    # The rounds of a command that starts or stops containers.
    rounds: int


SIZES = {
    "small": Size(services=3, image_megabytes=10, log_lines=1_000, megabytes=10, files=1_000, rounds=3),
    "large": Size(services=100, image_megabytes=2_000, log_lines=5_000_000, megabytes=500, files=20_000, rounds=1),
}


@dataclass(frozen=True)
class Pair:
    """The same project under both programs."""

    stack: Stack
    compose: Compose

    def __iter__(self) -> Iterator[App]:
        return iter((self.stack, self.compose))


class Bench:
    def __init__(self, host: Host, report: Report, size: Size) -> None:
        self.host = host
        self.report = report
        self.size = size
        self.cores = Cores()
        self.image = host.provide("base")
        # The input of the current part, such as "3 services". It ends the name of each row.
        self.input = ""
        self.rounds_done: Counter[str] = Counter()

    def new_pair(self, name: str) -> Pair:
        """Returns projects without services. Their names differ, or `deploy` would ask to import Compose's data."""
        name += str(next(PROJECT_NUMBERS))
        return Pair(Stack(self.host, name), Compose(self.host, f"compose-{name}"))

    @contextmanager
    def temporary_pair(self, name: str) -> Iterator[Pair]:
        pair = self.new_pair(name)
        try:
            yield pair
        finally:
            for app in pair:
                self.discard(app)

    def discard(self, app: App) -> None:
        with self.report.attempt(f"Removing {app.name}"):
            if app.containers():
                app.run("down --volumes")

    def compare(
        self, name: str, target: Target | None, pair: Pair, work: Callable[[App], float | Deployment], rounds: int = 1
    ) -> None:
        """Times the same work under both programs."""
        self.measure(name, lambda: work(pair.stack), lambda: work(pair.compose), target, rounds)

    def measure(
        self, name: str, ours: Work, peers: Work | None = None, target: Target | None = None, rounds: int = 1
    ) -> None:
        """Times clusterd's work, and the peer's if there is one. If any round fails, none of them counts."""
        name = f"{name}, {self.input}"
        row = Row(name, target)
        # A build has no limit but its own.
        ending = Row(f"{name}, until the command ends", None if target == BUILD else ANY_COMMAND)
        turns = [(ours, row.ours, ending.ours)] + ([(peers, row.peers, ending.peers)] if peers else [])

        with self.report.attempt(name):
            os.sync()
            is_settled = False
            for _ in range(rounds):
                self.rounds_done[name] += 1
                for work, times, endings in turns if self.rounds_done[name] % 2 else reversed(turns):
                    if not is_settled:
                        self.cores.await_idle()
                    started = now()
                    result = work()
                    is_settled = now() - started < 0.5

                    if isinstance(result, Deployment):
                        times.append(result.until_served)
                        endings.append(result.until_ended)
                    else:
                        times.append(result)

            self.report.add(row)
            if ending.ours:
                self.report.add(ending)
