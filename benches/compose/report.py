"""Collects the rows of the comparison, and prints each ratio beside its target."""

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import median

from figures import print_figure
from harness.checks import CheckFailed

PEER = "Compose or restic"


@dataclass(frozen=True)
class Target:
    """clusterd may take this multiple of the peer's time, and these seconds more."""

    ratio: float
    seconds: float = 0

    def __str__(self) -> str:
        return f"{self.ratio:g}x" + (f" + {self.seconds:g} s" if self.seconds else "")


READING = Target(0.5)
UNCHANGED = Target(1)
WORK = Target(1.2)
BUILD = Target(1, seconds=1)
# The limit for each command that has no target of its own.
ANY_COMMAND = Target(2)


@dataclass
class Row:
    name: str
    target: Target | None
    ours: list[float] = field(default_factory=list)
    peers: list[float] = field(default_factory=list)

    @property
    def share_of_target(self) -> float:
        """clusterd's time as a share of what it may take. It is 0 for a row without a target."""
        if not (self.target and self.peers):
            return 0
        return median(self.ours) / (median(self.peers) * self.target.ratio + self.target.seconds)

    @property
    def is_missed(self) -> bool:
        return self.share_of_target > 1

    @property
    def is_for_page(self) -> bool:
        """The page has no room for all rows. It gets those with a target of their own, and every miss."""
        return self.is_missed or (self.share_of_target > 0 and self.target != ANY_COMMAND)

    def __str__(self) -> str:
        peer = f"{median(self.peers):.3f}" if self.peers else ""
        ratio = f"{median(self.ours) / median(self.peers):.2f}x" if self.peers else ""
        target = str(self.target) if self.share_of_target else ""
        return columns(f"{median(self.ours):.3f}", peer, ratio, target, "MISS" if self.is_missed else "", self.name)


def columns(ours: str, peer: str, ratio: str, target: str, verdict: str, name: str) -> str:
    return f"RESULT {ours:>9} {peer:>8} {ratio:>8} {target:>9} {verdict:4} {name}"


HEADER = columns("clusterd", "peer", "ratio", "target", "", "median seconds")


class Report:
    def __init__(self) -> None:
        self.rows: dict[str, Row] = {}
        self.failures: list[str] = []

    def add(self, new: Row) -> None:
        """Adds rounds to the row of that name, and prints it."""
        row = self.rows.setdefault(new.name, Row(new.name, new.target))
        row.ours += new.ours
        row.peers += new.peers
        print(row)

    @contextmanager
    def attempt(self, name: str) -> Iterator[None]:
        """Notes a failure in the block, and lets the run go on."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - no fault may cost the other figures of a long run
            if not isinstance(error, CheckFailed):
                traceback.print_exc()
            self.failures.append(name)
            print(f"FAILED {name}: {error}")

    def finish(self) -> None:
        for row in self.rows.values():
            if row.is_for_page:
                print_figure(row.name, "", median(row.ours))
                print_figure(row.name, "", median(row.peers), program=PEER)

        worst_first = sorted(self.rows.values(), key=lambda row: (-row.share_of_target, -median(row.ours)))
        print("\nAll rows, the worst first:", HEADER, *worst_first, sep="\n")

        judged = [row for row in worst_first if row.share_of_target]
        print(f"{sum(not row.is_missed for row in judged)} of {len(judged)} rows meet their target.")
