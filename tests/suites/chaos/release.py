"""Signed releases for `clusterd upgrade`, laid out as scripts/package writes them."""

import hashlib
import io
import platform
import tarfile
from dataclasses import dataclass
from pathlib import Path

from harness.checks import run

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


@dataclass(frozen=True)
class Release:
    directory: Path
    public_key: str


def make_release(directory: Path, version: str, executable: bytes) -> Release:
    """Writes a release with this machine's architecture, and signs it with a new key."""
    directory.mkdir()
    name = f"clusterd-{version}-linux-{ARCHITECTURES[platform.machine()]}"
    tarball = directory / f"{name}.tar.gz"

    entry = tarfile.TarInfo(f"{name}/clusterd")
    entry.size = len(executable)
    entry.mode = 0o755
    with tarfile.open(tarball, "w:gz", compresslevel=1) as archive:
        archive.addfile(entry, io.BytesIO(executable))

    sums = directory / "SHA256SUMS"
    sums.write_text(f"{hashlib.sha256(tarball.read_bytes()).hexdigest()}  {tarball.name}\n")

    public_key = directory.with_suffix(".pub")
    secret_key = directory.with_suffix(".key")
    run("minisign", "-G", "-W", "-p", public_key, "-s", secret_key)
    run("minisign", "-S", "-s", secret_key, "-m", sums, "-t", f"clusterd {version}")
    return Release(directory, public_key.read_text().splitlines()[1])
