"""Assertions, waits and commands, which all fail with CheckFailed."""

import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

WAIT_SECONDS = 120


class CheckFailed(Exception):
    """The cluster did not do what it should, or a command failed."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise CheckFailed(message)


def step(text: str) -> None:
    print(f"==> {time.strftime('%H:%M:%S')} {text}")


def eventually(check: Callable[[], object], seconds: float = WAIT_SECONDS) -> None:
    """Repeats a check until it raises nothing. After the deadline, its error is passed on.

    A missing file counts as a failed check, because a process may end while the check reads it in /proc.
    """
    deadline = time.monotonic() + seconds
    while True:
        try:
            check()
        except (CheckFailed, OSError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)
        else:
            return


def wait_until(what: str, condition: Callable[[], object], seconds: float = WAIT_SECONDS) -> None:
    """Repeats a condition until it is true. A failed command or a missing file counts as false."""
    deadline = time.monotonic() + seconds
    error = ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (CheckFailed, OSError) as failure:
            error = f": {failure}"
        time.sleep(0.3)

    raise CheckFailed(f"timed out waiting until {what}{error}")


def run(*command: str | Path, stdin: str = "") -> str:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    output = (done.stdout[-2000:] + done.stderr).strip()
    require(done.returncode == 0, f"{' '.join(map(str, command))}: {output}")
    return done.stdout


def run_main(main: Callable[[], None]) -> None:
    """Runs a program so that SIGTERM cleans up, and a failed check prints no traceback."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except CheckFailed as error:
        sys.exit(f"FAILED: {error}")
