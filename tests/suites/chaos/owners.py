"""Finds the owners of floating addresses as a machine on the link does: by asking with ARP."""

import itertools
import socket
import struct
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from clients import NamespaceThread
from harness.checks import require
from harness.cluster import LINK

ETHERTYPE_ARP = 0x0806
ARP_REPLY = b"\0\2"
INTERVAL_SECONDS = 0.25
# Replies to the client's own MAC address would refresh its ARP cache, and so hide a missing
# gratuitous ARP. The requests therefore come from a machine that does not exist.
OBSERVER_MAC = bytes([2, 0, 0, 0, 0, 253])
OBSERVER_ADDRESS = f"{LINK}.253"


@dataclass(frozen=True)
class Poll:
    """The hosts that replied for each address."""

    time: float
    owners: dict[str, set[int]]


def arp_request(address: str) -> bytes:
    ethernet = b"\xff" * 6 + OBSERVER_MAC + struct.pack("!H", ETHERTYPE_ARP)
    header = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1)
    sender = OBSERVER_MAC + socket.inet_aton(OBSERVER_ADDRESS)
    return ethernet + header + sender + bytes(6) + socket.inet_aton(address)


class Owners(NamespaceThread):
    """Polls the addresses four times a second."""

    def __init__(self, namespace: Path, addresses: Iterable[str]) -> None:
        super().__init__(namespace)
        self.addresses = list(addresses)
        self.polls: list[Poll] = []

    def __enter__(self) -> Self:
        super().__enter__()
        while not self.polls and not self.running.done():
            time.sleep(INTERVAL_SECONDS)
        return self

    def run(self) -> None:
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as link:
            link.bind(("eth0", ETHERTYPE_ARP))
            while not self.stopped.is_set():
                self.polls.append(self.poll(link))

    def poll(self, link: socket.socket) -> Poll:
        poll = Poll(time.monotonic(), {address: set() for address in self.addresses})
        for address in self.addresses:
            link.send(arp_request(address))
        time.sleep(INTERVAL_SECONDS)

        while True:
            try:
                frame = link.recv(128, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return poll

            address = socket.inet_ntoa(frame[28:32])
            if frame[:6] == OBSERVER_MAC and frame[20:22] == ARP_REPLY and address in poll.owners:
                # scripts/dev-cluster ends each MAC address with the host's number.
                poll.owners[address].add(frame[27])

    def all_of(self, address: str) -> set[int]:
        if self.running.done():
            self.running.result()
        return self.polls[-1].owners[address]

    def the_one_of(self, address: str) -> int:
        owners = self.all_of(address)
        require(len(owners) == 1, f"{address} has the owners {sorted(owners)}")
        return min(owners)

    def longest_conflict(self, address: str, since: float) -> float:
        """For how many seconds on end several hosts replied."""
        longest = 0.0
        began = None
        for poll in self.polls:
            if poll.time < since or len(poll.owners[address]) < 2:
                began = None
                continue
            began = began or poll.time
            longest = max(longest, poll.time - began + INTERVAL_SECONDS)
        return longest

    def had_conflict(self, address: str, at: float) -> bool:
        """Whether several hosts replied to a poll next to that time."""
        return any(len(poll.owners[address]) > 1 for poll in self.polls if abs(poll.time - at) <= INTERVAL_SECONDS)

    def seconds_without_owner(self, address: str, since: float) -> float:
        pairs = itertools.pairwise(poll for poll in self.polls if poll.time >= since)
        return sum(later.time - poll.time for poll, later in pairs if not poll.owners[address])

    def moves(self, address: str) -> list[float]:
        """The times at which the owners changed."""
        pairs = itertools.pairwise(self.polls)
        return [later.time for earlier, later in pairs if earlier.owners[address] != later.owners[address]]

    def changes(self, address: str, since: float) -> str:
        """For example `[1] 0.2s:[] 2.5s:[3]`."""
        changes: list[str] = []
        previous = None
        for poll in self.polls:
            owners = sorted(poll.owners[address])
            if poll.time >= since and owners != previous:
                changes.append(f"{poll.time - since:.1f}s:{owners}" if changes else str(owners))
                previous = owners
        return " ".join(changes)
