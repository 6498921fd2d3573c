"""An mdBook preprocessor that makes links to files outside docs/ work in the site.

Each such file becomes a chapter of an appendix, so the site needs no address of the repository.
"""

import json
import os
import sys
from pathlib import Path
from typing import Any

from pages import ROOT, links

DOCS = ROOT / "docs"


def place_in_book(file: Path) -> Path:
    if file.is_relative_to(DOCS):
        return file
    return DOCS / "repository" / f"{str(file.relative_to(ROOT)).removesuffix('.md')}.md"


def relink(text: str, page: Path, outside: list[Path]) -> str:
    """Points the page's links at chapters, and adds the files that need one to `outside`."""
    for link in reversed(links(text, page)):
        if not link.file.is_relative_to(DOCS) and link.file not in outside:
            outside.append(link.file)

        target = os.path.relpath(place_in_book(link.file), place_in_book(page).parent)
        anchor = f"#{link.anchor}" if link.anchor else ""
        text = text[: link.start] + target + anchor + text[link.end :]
    return text


def relink_chapters(items: list[Any], outside: list[Path]) -> None:
    for chapter in (item["Chapter"] for item in items if "Chapter" in item):
        if chapter["path"]:
            chapter["content"] = relink(chapter["content"], DOCS / chapter["path"], outside)
        relink_chapters(chapter["sub_items"], outside)


def chapter_for(file: Path, outside: list[Path]) -> dict[str, Any]:
    name = str(file.relative_to(ROOT))
    text = file.read_text(encoding="utf-8")
    if file.suffix != ".md":
        text = f"# {name}\n\n`````text\n{text.rstrip()}\n`````\n"

    return {
        "name": name,
        "content": relink(text, file, outside),
        "path": str(place_in_book(file).relative_to(DOCS)),
        "sub_items": [],
        "parent_names": [],
    }


def main() -> None:
    _context, book = json.load(sys.stdin.buffer)
    # mdBook 0.4 calls them sections.
    items = book["items"] if "items" in book else book["sections"]

    outside: list[Path] = []
    relink_chapters(items, outside)
    # The list grows meanwhile, because these files link to others.
    appendix = {file: chapter_for(file, outside) for file in outside}

    items.append({"PartTitle": "Files of the repository"})
    items.extend({"Chapter": appendix[file]} for file in sorted(appendix))
    json.dump(book, sys.stdout)


# mdBook first asks, with arguments, whether its renderer is supported. Exiting with 0 says yes.
if __name__ == "__main__" and not sys.argv[1:]:
    main()
