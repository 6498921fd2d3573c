"""Finds where two recorded values differ, and which differences are accepted."""

import re
from collections.abc import Iterator
from pathlib import Path

from api_session import Json

# A line with this prefix names words that are removed from the messages of controllers before they are compared.
WORDS = "words: "


def differences(path: str, ours: Json, theirs: Json) -> Iterator[str]:
    if isinstance(ours, dict) and isinstance(theirs, dict):
        if ours.get("code") != theirs.get("code"):
            yield f"{path}code: {ours.get('code')}, upstream {theirs.get('code')}"
            return

        for key in sorted(ours.keys() | theirs.keys()):
            yield from differences(f"{path}{key}.", ours.get(key), theirs.get(key))
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        for index, pair in enumerate(zip(ours, theirs, strict=True)):
            yield from differences(f"{path}{index}.", *pair)
    elif ours != theirs:
        yield f"{path.rstrip('.')}: {ours!r:.300}, upstream {theirs!r:.300}"


class Known:
    """The accepted differences, which are regular expressions in known.txt."""

    def __init__(self) -> None:
        lines = Path(__file__).with_name("known.txt").read_text().splitlines()
        self.patterns = [re.compile(line) for line in lines if line and not line.startswith(("#", WORDS))]
        self.words = [re.compile(line.removeprefix(WORDS)) for line in lines if line.startswith(WORDS)]

    def without_words(self, message: str) -> str:
        for pattern in self.words:
            message = pattern.sub("", message)
        return message

    def unexplained(self, found: list[str]) -> list[str]:
        return [line for line in found if not any(pattern.search(line) for pattern in self.patterns)]
