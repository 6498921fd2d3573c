"""Keeps the measured programs in the page cache.

Under memory pressure, or with proactive reclaim, the kernel drops the pages of a program that has not used
them lately. Its resident size would then depend on what else the machine does.
"""

import mmap
import shutil
from contextlib import ExitStack

# Python does not name it. This is its value on x86-64 and ARM.
MAP_LOCKED = 0x2000


def keep_cached(cleanup: ExitStack, programs: list[str]) -> None:
    """Locks the installed ones in memory. A process is still charged only for the pages that it maps."""
    for path in filter(None, map(shutil.which, programs)):
        with open(path, "rb") as file:
            cleanup.enter_context(mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | MAP_LOCKED, mmap.PROT_READ))
