"""Finds the links and anchors of a Markdown page, as GitHub reads them."""

import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[3]

CODE_BLOCK = re.compile(r"^ *(`{3,}).*?^ *\1 *$", re.MULTILINE | re.DOTALL)
CODE_SPAN = re.compile(r"(`+)(?:.|\n(?!\n))+?\1")
# Either [text](TARGET), or the definition [name]: TARGET.
LINK = re.compile(r"(?:\]\(|^\[[^]^]+\]: +)([^)\s]+)", re.MULTILINE)
HEADING = re.compile(r"^#+ +(.+)", re.MULTILINE)


@dataclass(frozen=True)
class Link:
    """A link to a local file, and the offsets of its target in the text that has it."""

    file: Path
    anchor: str
    start: int
    end: int


def find_links(pattern: re.Pattern[str], text: str, page: Path) -> list[Link]:
    """Returns the local targets that the pattern's first group matches, relative to the page."""
    found = []
    for match in pattern.finditer(text):
        url = urlsplit(match[1])
        if not url.scheme:
            file = page.parent / unquote(url.path) if url.path else page
            found.append(Link(file.resolve(), unquote(url.fragment), *match.span(1)))
    return found


def without(pattern: re.Pattern[str], text: str) -> str:
    """Replaces each match with spaces, so that offsets stay valid."""
    return pattern.sub(lambda match: " " * len(match[0]), text)


def links(text: str, page: Path) -> list[Link]:
    return find_links(LINK, without(CODE_SPAN, without(CODE_BLOCK, text)), page)


def anchors(text: str) -> set[str]:
    found = set()
    seen: Counter[str] = Counter()
    for heading in HEADING.findall(without(CODE_BLOCK, text)):
        title = re.sub(r"\]\([^)]*\)", "", heading).strip().lower()
        anchor = re.sub(r"[^\w -]", "", title).replace(" ", "-")

        found.add(f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor)
        seen[anchor] += 1
    return found
