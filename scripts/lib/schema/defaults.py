"""Checks the decisions about upstream's defaults. tests/upstream-defaults/README.md describes their format.

    defaults.py [ROOT]    fails if a line is malformed or repeated, or names a test that does not exist or does not run

scripts/lib/manual/links.py checks the sections that the lines name, as it does in every other file.
"""

import re
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
DECISIONS = "tests/upstream-defaults"
# Where a checkout of Kubernetes lists its feature gates, with the default of each in every release.
GATE_LIST = "test/compatibility_lifecycle/reference/versioned_feature_list.yaml"
# Gates that were already on before this release need no line.
FIRST_RELEASE = (1, 31)

SUBJECT = re.compile(r"(gate|flag|setting|admission|controller|plugin|sysctl) ([^\s=]+)(=.*)?")
SECTION = re.compile(r"docs/[\w./-]+\.md#[\w-]+")
GATE_DEFAULT = re.compile(r'default: (true|false)\n(?:.*\n)*? +version: "(\d+)\.(\d+)"')


@dataclass
class Decision:
    """One line: what upstream does by default, whether clusterd does so too, and the evidence."""

    file: Path
    line: int
    subject: str
    verdict: str
    evidence: str


def read_decisions(root: Path) -> Iterator[Decision]:
    for file in sorted((root / DECISIONS).glob("*.txt")):
        for number, text in enumerate(file.read_text().splitlines(), start=1):
            if text.strip() and not text.startswith("#"):
                subject, _, rest = text.partition(" | ")
                verdict, _, evidence = rest.partition(" | ")
                yield Decision(file.relative_to(root), number, subject, verdict, evidence)


def check_test(root: Path, reference: str) -> str | None:
    """Returns why FILE::FUNCTION is not a test that runs. A suite's file needs no function."""
    name, _, function = reference.partition("::")
    file = root / name
    if not file.is_file():
        return f"there is no file {name!r}"

    text = file.read_text()
    if file.suffix != ".rs":
        if not name.startswith(("tests/suites/", "tests/scenarios/")):
            return f"{name} is not part of a test suite"
        is_defined = not function or re.search(rf"\b{re.escape(function)}\(", text)
        return None if is_defined else f"{name} has no function {function}"

    found = re.search(rf"((?:^ *#\[.*\n)+) *(?:async )?fn {re.escape(function)}\(", text, re.MULTILINE)
    if not found or not re.search(r"#\[(tokio::)?test\b", found[1]):
        return f"{name} has no test {function!r}"
    return f"the test {function} is ignored" if "#[ignore" in found[1] else None


def check_decision(root: Path, decision: Decision) -> Iterator[str]:
    if not SUBJECT.fullmatch(decision.subject):
        yield "start the line with a type and a name, such as 'gate JobSuccessPolicy'"

    references = decision.evidence.split(", ")
    if decision.verdict == "as upstream":
        yield from filter(None, (check_test(root, reference) for reference in references))
    elif decision.verdict == "differs":
        if not all(SECTION.fullmatch(reference) for reference in references):
            yield "name the section of the manual that explains the difference: its page, '#' and its anchor"
    elif decision.verdict == "does not apply":
        if not decision.evidence.strip():
            yield "give the reason why it does not apply"
    else:
        yield "the second part must be 'as upstream', 'differs' or 'does not apply'"


def check_all(root: Path, decisions: list[Decision]) -> Iterator[str]:
    seen = set()
    for decision in decisions:
        problems = list(check_decision(root, decision))

        # Two components may have a flag of the same name, but a gate belongs to all of them.
        name = decision.subject.partition("=")[0]
        key = name if name.startswith("gate ") else f"{decision.file} {name}"
        if key in seen:
            problems.append("it already has a line")
        seen.add(key)

        yield from (f"{decision.file}:{decision.line}: {name}: {problem}" for problem in problems)


def recently_enabled_gates(gate_list: str) -> Iterator[str]:
    """Yields the gates that are on by default in the list's release, and came on in FIRST_RELEASE or later."""
    for entry in gate_list.split("\n- name: ")[1:]:
        on_since = None
        for default, major, minor in GATE_DEFAULT.findall(entry):
            on_since = (on_since or (int(major), int(minor))) if default == "true" else None

        if on_since and on_since >= FIRST_RELEASE:
            yield entry.split()[0]


def undecided_gates(gate_list: Path, root: Path = ROOT) -> list[str]:
    decided = {decision.subject.partition("=")[0] for decision in read_decisions(root)}
    return [gate for gate in recently_enabled_gates(gate_list.read_text()) if f"gate {gate}" not in decided]


def main() -> None:
    root = Path(sys.argv[1]) if sys.argv[1:] else ROOT
    decisions = list(read_decisions(root))
    if not decisions:
        sys.exit(f"{root / DECISIONS} has no decisions")
    if problems := list(check_all(root, decisions)):
        sys.exit("\n".join(problems))

    verdicts = Counter(decision.verdict for decision in decisions)
    print(f"{len(decisions)} defaults:", ", ".join(f"{count} {verdict}" for verdict, count in verdicts.most_common()))


if __name__ == "__main__":
    main()
