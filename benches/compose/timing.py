"""Times a command, and the moment at which its result shows."""

import os
import shlex
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from harness.checks import require

POLL_SECONDS = 0.01
COMMAND_SECONDS_MAX = 600
# How long a result may take after its command has ended. Kubernetes delays a third restart by 20 s.
RESULT_SECONDS_MAX = 60
IDLE_SHARE = 0.75
IDLE_SAMPLE_SECONDS = 0.1
IDLE_SAMPLES_MAX = 20

Condition = Callable[[], object]


def now() -> float:
    """The clock of /proc/uptime, which the containers read too."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@dataclass(frozen=True)
class Run:
    """The moments of a command that has succeeded, and its standard output."""

    started: float
    ended: float
    # When the result showed, which may be before the end.
    shown: float
    output: bytes

    @property
    def seconds(self) -> float:
        """The time until both the command has ended and its result shows."""
        return max(self.ended, self.shown) - self.started

    @property
    def text(self) -> str:
        return self.output.decode(errors="replace")


def first_moment(condition: Condition, give_up: threading.Event) -> float:
    """Returns when a condition became true, or 0 if the caller gives up before that."""
    while not condition():
        if give_up.wait(POLL_SECONDS):
            return 0
    return now()


def moment_of(what: str, condition: Condition) -> float:
    """Waits for a condition, and returns when it became true."""
    deadline = now() + RESULT_SECONDS_MAX
    while not condition():
        require(now() < deadline, f"timed out waiting until {what}")
        time.sleep(POLL_SECONDS)
    return now()


def timed(
    command: Sequence[str | Path], directory: Path, stdin: Path | None = None, until: Condition | None = None
) -> Run:
    """Runs a command, and meanwhile polls for its result. Fails if the command does, or if the result never shows."""
    give_up = threading.Event()
    line = shlex.join(map(str, command))

    # The output goes to files, so that the speed of a reader in Python is no part of the time.
    with (
        open(stdin or os.devnull, "rb") as source,
        tempfile.TemporaryFile(dir=directory.parent) as output,
        tempfile.TemporaryFile() as errors,
        ThreadPoolExecutor(1) as pool,
    ):
        started = now()
        process = subprocess.Popen(command, cwd=directory, stdin=source, stdout=output, stderr=errors)
        result = pool.submit(first_moment, until, give_up) if until else None

        # With a timeout, `wait` would poll, and notice the end up to 50 ms late.
        killer = threading.Timer(COMMAND_SECONDS_MAX, process.kill)
        killer.start()
        try:
            code = process.wait()
            ended = now()
            output.seek(0)
            errors.seek(0)
            if code != 0:
                message = (output.read()[-600:] + errors.read()[-1200:]).decode(errors="replace")
                require(False, f"{line} ended with {code}: {message.strip()}")
            if result:
                moment_of(f"the result of {line} shows", result.done)
        finally:
            killer.cancel()
            give_up.set()
            process.kill()

        return Run(started, ended, result.result() if result else ended, output.read())


def idle_ticks() -> int:
    return int(Path("/proc/stat").read_text().split()[4])


class Cores:
    """Keeps the work that one program leaves behind from slowing the other."""

    def __init__(self) -> None:
        self.samples = IDLE_SAMPLES_MAX

    def await_idle(self) -> None:
        """Waits for up to two seconds. On a machine that is never idle, it waits ever less."""
        all_ticks = IDLE_SAMPLE_SECONDS * os.sysconf("SC_CLK_TCK") * (os.cpu_count() or 1)
        for _ in range(self.samples):
            before = idle_ticks()
            time.sleep(IDLE_SAMPLE_SECONDS)
            if idle_ticks() - before >= IDLE_SHARE * all_ticks:
                self.samples = IDLE_SAMPLES_MAX
                return
        self.samples = max(1, self.samples // 2)
