"""Backs up many files in a pool while a pod writes, and measures a restore test beside plain restic."""

import argparse
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from figures import print_figure, print_version
from volumes import Round, measure, run_job, write_files

FILE_BYTES = 500
# The image is sparse. Btrfs stores small files twice, in its metadata.
POOL_BYTES_PER_FILE = 20_000
POOL_BYTES_MIN = 2 << 30


@contextmanager
def pool(directory: Path, files: int) -> Iterator[Path]:
    """A Btrfs file system in a file, as `clusterd volume-pool create` makes it."""
    image = directory / "pool.btrfs"
    mount_point = directory / "pool"
    mount_point.mkdir(exist_ok=True)
    with image.open("wb") as file:
        file.truncate(POOL_BYTES_MIN + files * POOL_BYTES_PER_FILE)

    subprocess.run(["mkfs.btrfs", "--quiet", "--nodiscard", image], check=True)
    subprocess.run(["mount", "-o", "loop,nodiscard,noatime", image, mount_point], check=True)
    try:
        subprocess.run(["chattr", "+C", mount_point], check=True)
        yield mount_point
    finally:
        subprocess.run(["umount", mount_point], check=True)
        # Another mount namespace may still have this pool, so the next one needs a new file.
        image.unlink()


@contextmanager
def writing_pod(volume: Path) -> Iterator[str]:
    """Yields the freezer cgroup of a process that appends to a file ten times a second."""
    version_1 = Path("/sys/fs/cgroup/freezer")
    cgroup = (version_1 if version_1.exists() else version_1.parent) / f"clusterd-bench-{os.getpid()}"
    cgroup.mkdir()

    script = "while :; do echo row >>log; read -t 0.1; done"
    writer = subprocess.Popen(["bash", "-c", script], cwd=volume, stdin=subprocess.PIPE)
    try:
        (cgroup / "cgroup.procs").write_text(str(writer.pid))
        yield str(cgroup)
    finally:
        writer.kill()
        writer.wait()
        cgroup.rmdir()


def restore_cpu_seconds(repositories: Round, backup: str, program: str, target: str) -> float:
    if program == "clusterd":
        job = {"testRestore": {"repository": repositories.repository, "id": backup, "target": target}}
        return measure(lambda: run_job(repositories.executable, job)).cpu_seconds

    repository = f"--repo={repositories.directory / 'clusterd'}"
    arguments = [repository, "--no-cache", "restore", "--verify", backup, "--target", target]
    return measure(lambda: repositories.restic(*arguments)).cpu_seconds


def run(options: argparse.Namespace, directory: Path) -> None:
    title = f"{options.files:,} files in a pool"
    pauses = []
    with pool(directory, options.files) as storage:
        volume = storage / "volume"
        write_files([volume / str(number // 500) / str(number) for number in range(options.files)], FILE_BYTES)
        repositories = Round(options, volume, directory)

        with writing_pod(volume) as cgroup:
            for _ in range(options.rounds):
                progress: list[bytes] = []
                backup = repositories.worker_backup((cgroup,), progress)
                pauses.append(json.loads(progress[-1])["pausedMillis"])
    print_figure(f"{title}: pause in a backup", "ms", *pauses)

    # Each restore gets a new pool, so that none pays for the removal of another's files.
    seconds: dict[str, list[float]] = {"clusterd": [], "restic": []}
    for number in range(options.rounds):
        for program in sorted(seconds, reverse=number % 2 == 1):
            with pool(directory, options.files) as storage:
                seconds[program].append(restore_cpu_seconds(repositories, backup, program, str(storage / "test")))

    for program, values in seconds.items():
        print_figure(f"{title}: restore test", "CPU s", *values, program=program)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("executable")
    parser.add_argument("--directory", type=os.path.abspath, required=True, help="needs 6 GB")
    parser.add_argument("--files", type=int, default=500_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()

    os.makedirs(options.directory, exist_ok=True)
    print_version("restic", "restic", "version")
    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        run(options, Path(directory))


if __name__ == "__main__":
    main()
