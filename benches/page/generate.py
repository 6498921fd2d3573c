"""Writes the performance page and its plots from benches/results and performance.md.in.

Each result appears exactly once, with its command, build and machine. One of another version than the crate's is marked.
A table without a result is left out, with the paragraph that introduces it.
"""

import argparse
import re
import sys
from pathlib import Path
from statistics import median

import plot
from results import RESULTS, ROOT, Result, Row, is_ours, load, number

TEMPLATE = Path(__file__).with_name("performance.md.in")
PAGE = ROOT / "docs/reference/performance.md"
PLOTS = PAGE.with_name("plots")

# {{NAME}} becomes a result's table. {{NAME plot N}} also draws its first N comparisons.
PLACEHOLDER = re.compile(r"\{\{(?P<name>[\w-]+)(?: plot (?P<plotted>\d+))?\}\}")
IDLE_PERCENT = 5

# The column titles for programs whose name in a result does not say what was measured.
TITLES = {"kube-proxy": "`nft -f`"}


def names() -> list[str]:
    return [match["name"] for match in PLACEHOLDER.finditer(TEMPLATE.read_text())]


def is_current(result: Result) -> bool:
    versions = re.findall(r'^version = "(.+)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)
    return versions[0] in result.version.split()


def describe_load(percent: dict[str, int]) -> str:
    if not percent:
        return ""
    if max(percent.values()) <= IDLE_PERCENT:
        return "Idle cores"
    return "**Busy cores:** {before} % before the run, {after} % after it, {stolen} % stolen".format_map(percent)


def caption(result: Result) -> str:
    parts = [
        "" if is_current(result) else "**Earlier build**",
        f"`{result.command}`",
        result.version,
        ", ".join(f"{program} {version}" for program, version in result.peers.items()),
        result.machine,
        describe_load(result.other_load),
        result.note,
    ]
    return " · ".join(filter(None, parts))


def cell(rounds: list[float]) -> str:
    if not rounds:
        return ""

    low = number(min(rounds))
    high = number(max(rounds))
    return low if low == high else f"{number(median(rounds))} ({low} to {high})"


def ratio(row: Row, peer: str) -> str:
    if "clusterd" not in row or peer not in row or median(row[peer]) == 0:
        return ""
    return number(float(f"{median(row['clusterd']) / median(row[peer]):.2g}"))


def table(result: Result) -> str:
    programs = list(dict.fromkeys(program for row in result.figures.values() for program in row))
    # A name with a comma is a variant, whose ratio to the plain clusterd would mislead.
    peers = [program for program in programs if not is_ours(program) and "," not in program]
    peers = [peer for peer in peers if any(ratio(row, peer) for row in result.figures.values())]

    columns = [TITLES.get(program, program) for program in programs]
    columns += [f"Ratio to {TITLES.get(peer, peer)}" for peer in peers]
    lines = [["", *columns], ["---"] + ["--:"] * len(columns)]
    for label, row in result.figures.items():
        cells = [cell(row.get(program, [])) for program in programs]
        lines.append([label, *cells, *(ratio(row, peer) for peer in peers)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def section(name: str, plotted: int, files: dict[Path, str]) -> str:
    """Returns a result's part of the page, and adds its plot to the files."""
    result = load(RESULTS / f"{name}.json")
    parts = [table(result), f"> {caption(result)}"]
    comparisons = [(label, row) for label, row in result.figures.items() if len(row) > 1]
    if figures := dict(comparisons[:plotted]):
        build = result.version if is_current(result) else "An earlier build"
        files[PLOTS / f"{name}.svg"] = plot.draw(figures, f"{build} on {result.machine}")
        parts.insert(0, f"![Bars for the table below]({PLOTS.name}/{name}.svg)")
    return "\n\n".join(parts)


def heading_level(paragraph: str) -> int:
    """Returns 2 for "## Memory", and 0 for a paragraph that is no heading."""
    return len(paragraph) - len(paragraph.lstrip("#"))


def without_unmeasured(template: str) -> str:
    """Removes each placeholder that has no result, the paragraph before it, and the headings that become empty."""
    measured: list[str] = []
    for paragraph in template.strip().split("\n\n"):
        placeholder = PLACEHOLDER.fullmatch(paragraph)
        if placeholder and not (RESULTS / f"{placeholder['name']}.json").exists():
            measured.pop()
        else:
            measured.append(paragraph)

    kept: list[str] = []
    for paragraph in reversed(measured):
        is_followed_by_its_end = not kept or 0 < heading_level(kept[-1]) <= heading_level(paragraph)
        if not (heading_level(paragraph) and is_followed_by_its_end):
            kept.append(paragraph)
    return "\n\n".join(reversed(kept)) + "\n"


def render() -> dict[Path, str]:
    for path in RESULTS.glob("*.json"):
        if names().count(path.stem) != 1:
            sys.exit(f"error: {TEMPLATE} must name {path.stem} exactly once: edit it, or delete {path}")

    files: dict[Path, str] = {}
    template = without_unmeasured(TEMPLATE.read_text(encoding="utf-8"))
    files[PAGE] = PLACEHOLDER.sub(lambda match: section(match["name"], int(match["plotted"] or 0), files), template)
    return files


def write() -> None:
    files = render()
    PLOTS.mkdir(exist_ok=True)
    for path in set(PLOTS.glob("*.svg")) - set(files):
        path.unlink()
    for path, content in files.items():
        path.write_text(content, encoding="utf-8")


def check() -> None:
    files = render()
    for path in sorted({*files, *PLOTS.glob("*.svg")}):
        if not path.exists() or path.read_text(encoding="utf-8") != files.get(path):
            sys.exit(
                f"error: {path.relative_to(ROOT)} does not match the results: run ./scripts/bench page. "
                f"Changes to the text belong in {TEMPLATE.relative_to(ROOT)}."
            )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="scripts/bench page", description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a file would change, and write nothing")
    if parser.parse_args().check:
        check()
    else:
        write()
