"""Reads the files in scenarios/. README.md describes their format."""

import re
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path

from harness.checks import require

SUITE = Path(__file__).resolve().parent
MANUAL = SUITE.parents[2] / "docs/reference/compose-commands.md"
REBOOT = "reboot"


class Side(Enum):
    COMPOSE = "compose"
    CLUSTERD = "clusterd"


@dataclass
class Expectation:
    status: int = 0
    output: list[str] = field(default_factory=list)
    error_patterns: list[str] = field(default_factory=list)

    def add(self, line: str) -> None:
        if status := re.fullmatch(r"\[(\d+)\]", line):
            self.status = int(status[1])
        elif line.startswith("! "):
            self.error_patterns.append(line[2:])
        else:
            self.output.append(line)


@dataclass
class Step:
    place: str
    command: str
    is_repeated: bool
    expected: dict[Side, Expectation] = field(default_factory=lambda: {side: Expectation() for side in Side})

    def add(self, line: str) -> None:
        mark, _, rest = line.partition(" ")
        if mark == ">":
            self.command += f"\n{rest}"
        elif mark.startswith("@"):
            self.expected[Side(mark[1:])].add(rest)
        else:
            for expectation in self.expected.values():
                expectation.add(line)

    def differs(self) -> bool:
        theirs, ours = self.expected[Side.COMPOSE], self.expected[Side.CLUSTERD]
        return theirs.status != ours.status or theirs.output != ours.output


@dataclass
class Scenario:
    subject: str
    name: str
    difference: str = ""
    files: dict[str, str] = field(default_factory=lambda: {"compose.yaml": ""})
    steps: list[Step] = field(default_factory=list)

    def add(self, line: str, place: str) -> None:
        if line.startswith(("$ ", "~ ")):
            self.steps.append(Step(place, line[2:], is_repeated=line.startswith("~")))
        elif self.steps:
            self.steps[-1].add(line)
        elif line.startswith("differs: "):
            self.difference = line.removeprefix("differs: ")
        elif line.startswith("--- "):
            self.files[line[4:]] = ""
        else:
            self.files[next(reversed(self.files))] += f"{line}\n"

    def validate(self, listed_differences: list[str]) -> None:
        require(len(self.steps) > 1, f"{self.name} needs several steps")
        require(any(step.expected[Side.COMPOSE].output for step in self.steps), f"{self.name} observes nothing")

        # Any mistake in a scenario gives the status 1 under both programs.
        for step in self.steps:
            for expected in step.expected.values():
                is_explained = expected.status != 1 or expected.output or expected.error_patterns
                require(is_explained, f"{step.place}: say with `!` which error is expected")

        differs = any(step.differs() for step in self.steps)
        require(differs == bool(self.difference), f"{self.name} needs `differs:` exactly if its results differ")
        is_listed = not self.difference or self.difference in listed_differences
        require(is_listed, f"{self.name}: {MANUAL.name} does not list the difference '{self.difference}'")


def read_differences() -> list[str]:
    """Returns the bold sentence at the start of each item on the manual's list."""
    section = MANUAL.read_text().partition("\n## Differences from Docker Compose\n")[2].partition("\n## ")[0]
    return re.findall(r"^- \*\*(.+?)\.\*\*", section, re.MULTILINE)


def read_scenarios() -> list[Scenario]:
    scenarios: list[Scenario] = []
    for file in sorted(SUITE.glob("scenarios/*.txt")):
        for number, line in enumerate(file.read_text().splitlines(), start=1):
            if line.startswith("=== "):
                scenarios.append(Scenario(file.stem, line[4:]))
            elif line and not line.startswith("# "):
                scenarios[-1].add(line, f"{file.name}:{number}")

    listed = read_differences()
    names = [scenario.name for scenario in scenarios]
    for scenario in scenarios:
        require(names.count(scenario.name) == 1, f"two scenarios are called {scenario.name}")
        scenario.validate(listed)

    unseen = set(listed) - {scenario.difference for scenario in scenarios}
    require(not unseen, f"no scenario shows these differences of {MANUAL.name}: {sorted(unseen)}")
    return scenarios
