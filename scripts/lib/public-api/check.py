"""Compares rustdoc's JSON with the lists of public items: check.py check|accept JSON DIRECTORY.

Each release-N.txt has the lines that release N added, and exceptions.txt the released lines that no longer hold.
"""

import json
import sys
from pathlib import Path

from items import Library


def read_list(path: Path) -> set[str]:
    return {line for line in path.read_text().splitlines() if line and not line.startswith("#")}


def report(lines: set[str], heading: str) -> None:
    if lines:
        print(heading, *(f"  {line}" for line in sorted(lines)), sep="\n", file=sys.stderr)


def main(command: str, document: Path, directory: Path) -> int:
    files = sorted(directory.glob("release-*.txt"), key=lambda path: int(path.stem.split("-")[1]))
    releases = [read_list(path) for path in files]
    released = set[str]().union(*releases)

    paths = [{line.split()[1] for line in lines if line.startswith("path ")} for lines in releases]
    current = Library(json.loads(document.read_text()), paths).lines()

    unreleased = directory / "unreleased.txt"
    added = current - released
    if command == "accept":
        unreleased.write_text("".join(f"{line}\n" for line in sorted(added)))
    listed = read_list(unreleased)

    broken = released - current - read_list(directory / "exceptions.txt")
    report(broken, "These released items are gone or changed. Keep them as adapters in compat.rs:")
    report(added - listed, "These are new. Make them pub(crate), or run scripts/public-api accept:")
    report(listed - added, "These unreleased items are gone. Run scripts/public-api accept:")
    return 1 if broken or added != listed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])))
