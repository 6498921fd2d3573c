"""Finds the three waits that make a deployment safe, which the times leave out. README.md has the method."""

import http.client
import json
import threading
from dataclasses import dataclass
from enum import Enum, auto

from harness.checks import require
from harness.cluster import API_PORT, Cluster
from timing import now

# The length of the trial, and of the watch of a new container. Both count from the container's start.
WAIT_SECONDS = 10.0
# A container's shell reads the clock a moment after its start, and later on busy cores.
TOLERANCE_SECONDS = 1.0
OPERATIONS = "/apis/storage.clusterd.io/v1alpha1/volumeoperations"


class Change(Enum):
    """What a deployment does to the service that is probed, which decides the waits."""

    # No earlier version runs. The command watches the new container.
    FIRST = auto()
    # The data is copied, and the new container has its trial while the command watches it.
    WITH_TRIAL = auto()
    # The data is copied, the old container stops, and the command watches the new one.
    STOP_FIRST = auto()


def wait_between(container_start: float, moment: float, what: str) -> float:
    """Returns how much of the time up to a moment was a wait. Fails if the wait was cut short."""
    passed = moment - container_start
    require(passed > WAIT_SECONDS - TOLERANCE_SECONDS, f"{what} lasted only {passed:.1f} s")
    return min(passed, WAIT_SECONDS)


@dataclass
class Copy:
    started: float
    seconds: float = 0


class Copies:
    """Watches the VolumeOperations that copy a stack's data before an update."""

    def __init__(self, cluster: Cluster) -> None:
        self.by_uid: dict[str, Copy] = {}
        connection = http.client.HTTPSConnection(cluster.hosts[1].address, API_PORT, context=cluster.admin_tls)
        connection.request("GET", f"{OPERATIONS}?watch=true&timeoutSeconds=86400")
        events = connection.getresponse()
        require(events.status == 200, f"cannot watch {OPERATIONS}: {events.status}")
        threading.Thread(target=self.follow, args=(events,), daemon=True).start()

    def follow(self, events: http.client.HTTPResponse) -> None:
        for line in events:
            operation = json.loads(line)["object"]
            if operation.get("spec", {}).get("type") != "Checkpoint":
                continue

            copy = self.by_uid.setdefault(operation["metadata"]["uid"], Copy(now()))
            if not copy.seconds and operation.get("status", {}).get("phase") == "Succeeded":
                copy.seconds = now() - copy.started

    def seconds_since(self, moment: float) -> float:
        """Returns how long the copies took that began after a moment. Fails if none has succeeded."""
        seconds = sum(copy.seconds for copy in list(self.by_uid.values()) if copy.started > moment)
        require(seconds > 0, "the data was not copied before the update")
        return seconds
