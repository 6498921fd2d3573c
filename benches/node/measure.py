"""Measures nodes while they start pods and while they rest."""

import time
from dataclasses import dataclass, field

from cgroup import Memory
from errors import HostError
from host import Host
from processes import Program, programs
from stack import SERVICES, ComposeStack, Stack

# Linux writes a dirty page after 30 s by default. Flushing as often keeps a machine that waits longer
# from hiding writes.
FLUSH_SECONDS = 30
# Endpoints, proxy rules and Events follow the last ready pod.
AFTERMATH_SECONDS = 5


@dataclass
class Reading:
    """A host's counters and processes at one time."""

    time: float
    cpu_seconds: float
    written_bytes: int
    programs: dict[str, Program]
    memory: Memory
    # The MiB of each program's executable that are in the page cache.
    cached: dict[str, float]


@dataclass
class Interval:
    """What a host used between two readings."""

    first: Reading
    last: Reading

    def seconds(self) -> float:
        """Its length."""
        return self.last.time - self.first.time

    def cpu_seconds(self, program: str | None = None) -> float:
        """The CPU time of one program, or of the whole host."""
        if program is None:
            return self.last.cpu_seconds - self.first.cpu_seconds

        before = self.first.programs.get(program, Program())
        return self.last.programs.get(program, before).cpu_seconds - before.cpu_seconds

    def cores(self, program: str | None = None) -> float:
        """The same for each second."""
        return self.cpu_seconds(program) / self.seconds()

    def megabytes_an_hour(self) -> float:
        """The rate of disk writes."""
        return (self.last.written_bytes - self.first.written_bytes) / 1e6 * 3600 / self.seconds()


@dataclass
class Cost:
    """What a node costs with a number of pods."""

    pods: int
    rest: Interval
    # The reading of the rest with the median memory.
    typical: Reading
    # For all the pods, including those of the smaller sizes.
    start_cpu_seconds: float


@dataclass
class Node:
    """A stack on its host, and its costs so far."""

    name: str
    stack: Stack
    host: Host
    costs: list[Cost] = field(default_factory=list)
    # The stack again, if the pods are services of Compose projects instead of replicas of one workload.
    compose: ComposeStack | None = None
    projects: int = 0

    def read(self) -> Reading:
        """Flushes the disk and takes a reading."""
        host = self.host
        host.check_daemons()
        host.flush()
        return Reading(
            time=time.monotonic(),
            cpu_seconds=host.cgroup.cpu_seconds(),
            written_bytes=host.written_bytes(),
            programs=programs(host),
            memory=host.cgroup.memory(),
            cached=host.cached_programs(),
        )

    def check(self, pods: int) -> None:
        """Fails unless this many pods run and are ready."""
        # Counting processes first spares the stack the cost of being polled.
        running = programs(self.host).get("sample", Program()).processes
        if running != pods:
            raise HostError(f"{self.name}: {running} of {pods} pods run")

        ready = self.compose.ready_services(self.host) if self.compose else self.stack.ready(self.host)
        if ready != pods:
            raise HostError(f"{self.name}: {ready} of {pods} pods are ready")

    def scale(self, pods: int) -> None:
        """Starts pods until this many are ready."""
        if self.compose:
            while self.projects * len(SERVICES) < pods:
                self.projects += 1
                self.compose.deploy_project(self.host, f"project{self.projects}")
        else:
            self.stack.scale(self.host, pods)

        self.host.retry(lambda: self.check(pods))

    def grow(self, pods: int) -> Interval:
        """Scales the workload, and returns what that used."""
        before = self.read()
        if pods == 0:
            return Interval(before, before)

        self.scale(pods)
        time.sleep(AFTERMATH_SECONDS)
        return Interval(before, self.read())

    def record(self, pods: int, growth: Interval, readings: list[Reading]) -> None:
        """Adds the cost of one size."""
        rest = Interval(readings[0], readings[-1])
        typical = sorted(readings, key=lambda reading: reading.memory.total)[len(readings) // 2]

        # Otherwise a stack that takes its time would be charged for its idle CPU again.
        start = growth.cpu_seconds() - rest.cores() * growth.seconds()
        earlier = self.costs[-1].start_cpu_seconds if self.costs else 0
        self.costs.append(Cost(pods, rest, typical, earlier + start))


def measure(nodes: list[Node], pods: int, settle_seconds: int, rest_seconds: int) -> None:
    """Grows the nodes one after another, then lets all rest at the same time."""
    growths = [node.grow(pods) for node in nodes]
    for node in nodes:
        node.host.cgroup.reclaim()
    time.sleep(settle_seconds)

    rounds = [[node.read() for node in nodes]]
    for _ in range(rest_seconds // FLUSH_SECONDS):
        time.sleep(FLUSH_SECONDS)
        rounds.append([node.read() for node in nodes])

    for index, node in enumerate(nodes):
        node.check(pods)
        node.record(pods, growths[index], [readings[index] for readings in rounds])
