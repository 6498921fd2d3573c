"""The mode of chaos.py without a fault: saturated cores and a busy disk must not be taken for one."""

import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from harness.checks import eventually, require, step
from owners import Owners
from workload import ENDPOINT_SLICES, Site, ready_hosts, service_of

# Well within the history that a watch can replay.
INTERVAL_SECONDS = 30
MEGABYTES_PER_SYNC = 128


@contextmanager
def spinning(per_core: int, nice: int) -> Iterator[None]:
    """Runs processes that use all the CPU time that they get, and that do not outlive this one."""
    command = ["nice", f"-n{nice}", sys.executable, "-c", f"import os\nwhile os.getppid() == {os.getpid()}: pass"]
    count = per_core * len(os.sched_getaffinity(0))
    # The kernel may share the cores among sessions first, and niceness then counts only within a session.
    processes = [subprocess.Popen(command, start_new_session=not nice) for _ in range(count)]
    try:
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait()


def write_until(stopped: threading.Event, directory: Path) -> int:
    """Rewrites and syncs one file as fast as the disk allows. Returns the megabytes that it wrote."""
    megabyte = os.urandom(1_000_000)
    written = 0
    with tempfile.TemporaryFile(dir=directory) as file:
        while not stopped.is_set():
            file.seek(0)
            file.writelines([megabyte] * MEGABYTES_PER_SYNC)
            os.fsync(file)
            written += MEGABYTES_PER_SYNC
    return written


@contextmanager
def writing(directory: Path) -> Iterator[None]:
    """Keeps the disk of that directory busy."""
    stopped = threading.Event()
    began = time.monotonic()
    with ThreadPoolExecutor(1) as thread:
        written = thread.submit(write_until, stopped, directory)
        try:
            yield
        finally:
            stopped.set()
    print(f"RESULT {written.result() / (time.monotonic() - began):.0f} MB/s written to the hosts' disk")


def idle_seconds() -> float:
    """Of an average core, since the machine started."""
    return float(Path("/proc/uptime").read_text().split()[1]) / (os.cpu_count() or 1)


class Endpoints:
    """Counts each time that an endpoint of the site ceased to be ready, however briefly."""

    def __init__(self, site: Site) -> None:
        self.cluster = site.cluster
        self.ready = dict(site.placement)
        self.version = self.latest_version()
        self.drops = 0

    def latest_version(self) -> int:
        return int(self.cluster.get(ENDPOINT_SLICES)["metadata"]["resourceVersion"])

    def catch_up(self) -> None:
        latest = self.latest_version()
        for endpoint_slice in self.cluster.history(ENDPOINT_SLICES, str(self.version)):
            latest = max(latest, int(endpoint_slice["metadata"]["resourceVersion"]))
            name = service_of(endpoint_slice)
            if name not in self.ready:
                continue

            ready = ready_hosts(endpoint_slice)
            for host in self.ready[name] - ready:
                step(f"The Service {name} lost its endpoint on host{host}")
                self.drops += 1
            self.ready[name] = ready
        self.version = latest


def observe(site: Site, owners: Owners, minutes: float, spinners: int, nice: int) -> None:
    """Fails if an endpoint is dropped, an address has no owner, or a pod restarts."""
    step(f"{minutes:g} minutes without a fault, with {spinners} spinning processes for each core")
    containers = site.containers()
    endpoints = Endpoints(site)
    idle_before = idle_seconds()
    began = time.monotonic()

    with spinning(spinners, nice), writing(site.cluster.directory):
        while (left := began + 60 * minutes - time.monotonic()) > 0:
            time.sleep(min(left, INTERVAL_SECONDS))
            eventually(endpoints.catch_up)

    idle = (idle_seconds() - idle_before) / (time.monotonic() - began)
    unowned = sum(owners.seconds_without_owner(address, began) for address in owners.addresses)
    print(f"RESULT {endpoints.drops} dropped endpoints, {unowned:.2f} s without an owner, cores {1 - idle:.0%} busy")

    require(not endpoints.drops, "healthy endpoints were dropped")
    require(not unowned, "an address had no owner")
    site.require_containers(containers)
