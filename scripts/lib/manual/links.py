"""Checks that links lead to a file and a heading. Links to other sites are not followed.

links.py         the Markdown files, the pages that other files name, and the manual's indexes and length
links.py SITE    the HTML that mdBook has written, since it makes its anchors by its own rules
"""

import os
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from pages import ROOT, Link, anchors, find_links, links

FOLDERS = [".github", "benches", "docs", "embedded", "scripts", "src", "tests"]
GENERATED = {"node_modules", "__pycache__", ".mypy_cache", ".ruff_cache"}
INDEXES = [ROOT / "docs/README.md", ROOT / "docs/SUMMARY.md"]
WORDS_MAX = 100_000

# A page as a message names it. The first branch consumes the URLs of other projects' pages.
MENTION = re.compile(r"(https?://[\w./-]+|\bdocs/[\w/-]+\.md(?:#[\w-]+)?)")
HTML_LINK = re.compile(r'<(?:a|img) [^>]*?(?:href|src)="([^"]+)"')


def read(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace")


@cache
def anchors_of(file: Path) -> set[str]:
    if file.suffix == ".html":
        return set(re.findall(r' id="([^"]+)"', read(file)))
    return anchors(read(file)) if file.suffix == ".md" else set()


def broken(file: Path, text: str, found: list[Link]) -> Iterator[str]:
    for link in found:
        if not link.file.is_file():
            problem = "no such file"
        elif link.anchor and link.anchor not in anchors_of(link.file):
            problem = "no such heading"
        else:
            continue

        line = text.count("\n", 0, link.start) + 1
        yield f"{os.path.relpath(file)}:{line}: {text[link.start : link.end]}: {problem}"


def source_files() -> Iterator[Path]:
    yield from filter(Path.is_file, ROOT.iterdir())
    for top in FOLDERS:
        for folder, subfolders, names in os.walk(ROOT / top):
            subfolders[:] = set(subfolders) - GENERATED
            yield from filter(Path.is_file, (Path(folder, name) for name in names))


def check_repository() -> Iterator[str]:
    for file in source_files():
        text = read(file)
        if file.suffix == ".md":
            yield from broken(file, text, links(text, file))
        if "docs/" in text:
            yield from broken(file, text, find_links(MENTION, text, ROOT / "README.md"))

    pages = set(ROOT.glob("docs/**/*.md")) - set(INDEXES)
    for index in INDEXES:
        listed = {link.file for link in links(read(index), index)}
        for page in pages - listed:
            yield f"{os.path.relpath(index)}: add a link to {page.relative_to(index.parent)}"

    for_users = [
        page
        for page in pages
        if page.parent.name != "internals" and page.name != "flags.md"
    ]
    words = sum(len(read(page).split()) for page in [*for_users, *INDEXES])
    if words > WORDS_MAX:
        yield f"docs: the pages for users have {words} words; leave out subjects until at most {WORDS_MAX} remain"


def check_site(site: Path) -> Iterator[str]:
    for file in site.rglob("*.html"):
        text = read(file)
        yield from broken(file, text, find_links(HTML_LINK, text, file))


if __name__ == "__main__":
    problems = set(
        check_site(Path(sys.argv[1])) if sys.argv[1:] else check_repository()
    )
    if problems:
        sys.exit("\n".join(sorted(problems)))
