"""The faults of chaos.py, and what may be missing during each."""

import random
from collections.abc import Callable
from dataclasses import dataclass

from clients import Http
from harness.cluster import MASTERS
from workload import FAILOVER_AFTER_SECONDS

# A subcommand of scripts/dev-cluster.
Command = tuple[str | int, ...]
# Long enough for a wrong eviction to happen.
PAST_FAILOVER_SECONDS = FAILOVER_AFTER_SECONDS + 15
# Long enough for the kernel to remove the addresses that nobody renews.
PAST_LIFETIME_SECONDS = 25


@dataclass(frozen=True)
class Fault:
    inject: list[Command]
    repair: list[Command]
    # Hosts that nobody can reach. They may own no address.
    dead: frozenset[int] = frozenset()
    # Hosts without a working clusterd. Their pods may be replaced, as those of dead hosts are.
    stopped: frozenset[int] = frozenset()
    # Healthy hosts that cannot reach the API.
    isolated: frozenset[int] = frozenset()
    # Masters whose store does not answer, or whose clock is wrong. They must give up only the API's address.
    without_store: frozenset[int] = frozenset()
    # Hosts whose pods have ended, while clusterd works.
    without_pods: frozenset[int] = frozenset()
    # Hosts whose pods may leave their Services, but must keep running.
    unreachable_pods: frozenset[int] = frozenset()
    # For a half-broken host: a pattern for "REASON: MESSAGE" of the event that must name the fault.
    cause: str = ""
    # For a disturbance: the Node's condition. `cause` must then match a finding of `ctl status`, and an alert.
    condition: str = ""
    # For a disturbance: what the client requests at the host's own address, in place of the site.
    direct_request: Http | None = None
    # For a disturbance: a further check before the repair.
    last_check: Callable[[], None] = lambda: None
    # Whether the repair is a fault of the same kind.
    has_disruptive_repair: bool = False
    # Whether the host does not notice that it is cut off, and still has its addresses at the repair.
    is_split: bool = False
    has_quorum: bool = True
    # Whether every request must succeed, also at the moment of the fault.
    is_seamless: bool = False
    # Whether the fault lasts until the pods of its dead hosts are replaced.
    awaits_replacement: bool = False
    min_seconds: float = 0

    @property
    def unhealthy(self) -> frozenset[int]:
        return self.dead | self.stopped

    @property
    def without_api(self) -> frozenset[int]:
        return self.unhealthy | self.isolated

    @property
    def unfit(self) -> frozenset[int]:
        return self.without_pods | self.unreachable_pods

    def __str__(self) -> str:
        return ", ".join(" ".join(word for part in command for word in str(part).split()) for command in self.inject)


NO_FAULT = Fault([], [])


def power_cut(host: int) -> Fault:
    return Fault([("power-off", host)], [("power-on", host)], dead=frozenset({host}), awaits_replacement=True)


def reboot(host: int) -> Fault:
    """The host is back before its node is NotReady, so its lost pods still count as ready."""
    return Fault([("power-off", host)], [("power-on", host)], dead=frozenset({host}))


def link_cut(host: int, *kind: str) -> Fault:
    return Fault([("cut", host, *kind)], [("heal", host)], dead=frozenset({host}), is_split="--silent" in kind)


def pause(host: int) -> Fault:
    return Fault([("pause", host)], [("start", host)], stopped=frozenset({host}), min_seconds=PAST_LIFETIME_SECONDS)


def kill(host: int) -> Fault:
    return Fault([("kill", host)], [("start", host)], stopped=frozenset({host}), min_seconds=PAST_LIFETIME_SECONDS)


def restart(host: int) -> Fault:
    return Fault([("kill", host), ("start", host)], [])


def reload(host: int) -> Fault:
    return Fault([("reload", host)], [], is_seamless=True)


def isolate(host: int) -> Fault:
    isolated = frozenset({host})
    return Fault([("cut", host, "--api")], [("heal", host)], isolated=isolated, min_seconds=PAST_FAILOVER_SECONDS)


def partition_masters(_: int) -> Fault:
    return Fault(
        [("cut", master, "--api") for master in MASTERS],
        [("heal", master) for master in MASTERS],
        isolated=frozenset(MASTERS),
        has_quorum=False,
        min_seconds=PAST_FAILOVER_SECONDS,
    )


def lose_quorum(host: int) -> Fault:
    """Kills two masters, and then restarts the host without a quorum."""
    others = [master for master in MASTERS if master != host][:2]
    return Fault(
        [*(("kill", master) for master in others), ("kill", host), ("start", host)],
        [("start", master) for master in others],
        stopped=frozenset(others),
        has_quorum=False,
        min_seconds=PAST_FAILOVER_SECONDS,
    )


KINDS: dict[str, Callable[[int], Fault]] = {
    "power": power_cut,
    "reboot": reboot,
    "cable": link_cut,
    "switch": lambda host: link_cut(host, "--silent"),
    "one-way": lambda host: link_cut(host, "--one-way"),
    "pause": pause,
    "kill": kill,
    "restart": restart,
    "reload": reload,
    "isolate": isolate,
    "partition": partition_masters,
    "quorum": lose_quorum,
}


def schedule(kinds: list[str], rounds: int, generator: random.Random) -> list[str]:
    """A random order in which no kind recurs before all others have had their turn."""
    order: list[str] = []
    while len(order) < rounds:
        order += generator.sample(kinds, len(kinds))
    return order[:rounds]
