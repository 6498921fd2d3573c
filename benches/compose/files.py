"""Writes the data that the parts copy and back up, and recognizes it again."""

import hashlib
import os
from pathlib import Path

from harness.checks import require

MEGABYTE = 1_000_000
FILES_PER_DIRECTORY = 100


def write_random(file: Path, megabytes: int) -> None:
    with file.open("wb") as output:
        for _ in range(megabytes):
            output.write(os.urandom(MEGABYTE))


def write_small_files(directory: Path, count: int) -> None:
    for number in range(count):
        file = directory / str(number // FILES_PER_DIRECTORY) / str(number)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(os.urandom(16).hex())


def fill(directory: Path, megabytes: int, files: int) -> str:
    """Writes one large file and many small ones, and returns the digest of the directory."""
    write_random(directory / "large", megabytes)
    write_small_files(directory, files)
    return digest(directory)


def digest(path: Path) -> str:
    """Returns a hash of a file, or of the names and contents of the files in a directory."""
    total = hashlib.sha256()
    for file in sorted(path.rglob("*")) if path.is_dir() else [path]:
        if not file.is_dir():
            total.update(bytes(file.relative_to(path)) + hashlib.sha256(file.read_bytes()).digest())
    return total.hexdigest()


def require_content(path: Path, expected: str) -> None:
    require(digest(path) == expected, f"{path} does not have the data that it should have")
