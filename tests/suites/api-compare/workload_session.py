"""Takes both clusters through the steps of one scenario, and compares them after each.

A check never sleeps for a fixed time and then looks. It waits until both sides have reached the state that the
scenario expects, agree with each other, and have stopped changing. So a slow host only makes it take longer, and
two sides that do nothing cannot pass.
"""

import json
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from api_differences import Known, differences
from api_scenarios import STRATEGIC
from api_session import Json
from harness.checks import CheckFailed, require, wait_until
from workload_cluster import COMPARED, CORE, NODES, Cluster, path_of, timestamp
from workload_state import State, state_of

# Upstream's Job controller reacts to pods after a second, so a shorter pause is no steady state.
QUIET_SECONDS = 1.5
# Two sides that still disagree after this long without any change are different.
DISAGREEMENT_SECONDS = 30
# The limit for reaching the expected state. A CronJob may wait for more than a minute.
EXPECTATION_SECONDS = 150
POLL_SECONDS = 0.3
HOUR = 3600


@dataclass
class Comparison:
    # What either side still lacks of the expected state.
    unmet: list[str]
    # The unexplained differences that no earlier check has reported.
    differences: dict[str, str]
    # The number of upstream's objects and events.
    compared: int


class Workloads:
    """The objects of one scenario, in a namespace of its own on both sides."""

    def __init__(self, clusterd: Cluster, upstream: Cluster, namespace: str, known: Known) -> None:
        self.sides = [clusterd, upstream]
        self.namespace = namespace
        self.known = known
        self.with_placement = False
        self.checks = 0
        self.compared = 0
        # The first report of each difference, by its text without the name of the check.
        self.failures: dict[str, str] = {}

        self.send("POST", f"{CORE}/namespaces", {"metadata": {"name": namespace}})
        self.create("serviceaccounts", "pods")

    def send(self, method: str, path: str, body: Json = None) -> None:
        for side in self.sides:
            side.send(method, path, body)

    def create(self, resource: str, name: str, spec: Json = None, **metadata: Json) -> None:
        body = {"metadata": {"name": name} | metadata} | ({"spec": spec} if spec else {})
        for side in self.sides:
            side.write("POST", resource, path_of(resource, self.namespace), body)

    def patch(self, resource: str, name: str, **patch: Json) -> None:
        """Sends a merge patch. The name may end in a subresource."""
        for side in self.sides:
            side.write("PATCH", resource, path_of(resource, self.namespace, name), patch)

    def set_image(self, resource: str, name: str, image: str) -> None:
        patch = {"spec": {"template": {"spec": {"containers": [{"name": "main", "image": image}]}}}}
        for side in self.sides:
            side.write("PATCH", resource, path_of(resource, self.namespace, name), patch, STRATEGIC)

    def delete(self, resource: str, name: str, propagation: str = "Background") -> None:
        self.send("DELETE", path_of(resource, self.namespace, name), {"propagationPolicy": propagation})

    def change_node(self, node: str, **patch: Json) -> None:
        self.send("PATCH", f"{CORE}/nodes/{node}", patch)

    def state(self, side: Cluster) -> State:
        return State(side, self.namespace, self.with_placement, self.known)

    def pods(self, state: str, prefix: str, count: int | None) -> Iterator[tuple[Cluster, Json]]:
        """Selects the same pods on each side: the first `count` in this state whose name has the prefix."""
        for side in self.sides:
            now = self.state(side)
            pods = [pod for pod in now.objects["pods"] if state_of(pod) == state and now.name_of(pod).startswith(prefix)]
            require(len(pods) >= (count or 1), f"{side.name} has only {len(pods)} {state} pods named {prefix}*")

            pods.sort(key=lambda pod: json.dumps([now.name_of(pod), now.normalize(pod)], sort_keys=True))
            yield from ((side, pod) for pod in pods[:count])

    def pod_path(self, pod: Json) -> str:
        return path_of("pods", self.namespace, pod["metadata"]["name"])

    def report(self, side: Cluster, pod: Json, phase: str, ready: Json, container: Json) -> None:
        """Writes a pod's status as its kubelet would."""
        identity = {"name": "main", "image": pod["spec"]["containers"][0]["image"], "imageID": "", "restartCount": 0}
        status = {
            "phase": phase,
            "conditions": [{"type": "Ready"} | ready],
            "containerStatuses": [identity | {"ready": ready["status"] == "True"} | container],
        }
        side.write("PATCH", "pods", f"{self.pod_path(pod)}/status", {"status": status}, STRATEGIC)

    def run(
        self,
        prefix: str = "",
        count: int | None = None,
        *,
        state: str = "pending",
        ready: bool = True,
        since: int = 0,
        restarts: int = 0,
    ) -> None:
        """Lets pods run. `since` is the number of seconds for which they have been ready, or unready."""
        condition = {"status": str(ready), "lastTransitionTime": timestamp(-since)}
        container = {"state": {"running": {"startedAt": timestamp(-since)}}, "restartCount": restarts}
        for side, pod in self.pods(state, prefix, count):
            self.report(side, pod, "Running", condition, container)

    def exit(self, code: int, prefix: str = "", count: int | None = None, *, state: str = "ready", ago: int = HOUR) -> None:
        """Ends the containers of pods. By default that was so long ago that a Job has no backoff left."""
        condition = {"status": "False", "lastTransitionTime": timestamp(-ago)}
        container = {"state": {"terminated": {"exitCode": code, "finishedAt": timestamp(-ago)}}}
        for side, pod in self.pods(state, prefix, count):
            self.report(side, pod, "Failed" if code else "Succeeded", condition, container)

    def stop(self, prefix: str = "", count: int | None = None) -> None:
        """Ends terminating pods as SIGTERM would, and confirms their deletion."""
        condition = {"status": "False", "lastTransitionTime": timestamp(-HOUR)}
        container = {"state": {"terminated": {"exitCode": 143, "finishedAt": timestamp(-HOUR)}}}
        for side, pod in self.pods("terminating", prefix, count):
            self.report(side, pod, "Failed", condition, container)
            # A controller may already have deleted the pod, and created another with its name.
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
            response = side.server.send("DELETE", self.pod_path(pod), options)
            require(response.status in (200, 404, 409), f"{side.name} cannot delete a pod: {response.text}")

    def patch_pods(self, state: str, prefix: str, count: int | None, **patch: Json) -> None:
        subresource = "/status" if "status" in patch else ""
        for side, pod in self.pods(state, prefix, count):
            side.write("PATCH", "pods", self.pod_path(pod) + subresource, patch, STRATEGIC)

    def delete_pods(self, state: str, prefix: str = "", count: int | None = None) -> None:
        for side, pod in self.pods(state, prefix, count):
            side.send("DELETE", self.pod_path(pod))

    def check(self, label: str, shows: str = "", **pods: int) -> None:
        """Compares the steady states. Each side must have exactly these pods, and contain the text `shows`."""
        started = changed = time.monotonic()
        changes: list[int] = []
        while True:
            now = time.monotonic()
            latest = [side.changes_in(self.namespace) for side in self.sides]
            if latest != changes:
                changes, changed = latest, now
                result = self.compare(label, shows, Counter(pods))

            if not result.unmet and now - changed >= (DISAGREEMENT_SECONDS if result.differences else QUIET_SECONDS):
                break
            if now - started > EXPECTATION_SECONDS:
                self.failures |= result.differences
                raise CheckFailed(f"{label}: {'; '.join(result.unmet) or 'the objects keep changing'}")
            time.sleep(POLL_SECONDS)

        require(result.compared, f"{label}: there is nothing to compare")
        self.failures |= result.differences
        self.checks += 1
        self.compared += result.compared

    def check_gone(self, key: str) -> None:
        """Waits until neither side has an object such as jobs/work. No count of pods would show that."""
        wait_until(f"{key} is gone", lambda: all(key not in self.state(side).describe() for side in self.sides))

    def compare(self, label: str, shows: str, pods: Counter[str]) -> Comparison:
        states = [self.state(side) for side in self.sides]
        ours, theirs = described = [state.describe() for state in states]
        unmet = [
            f"{side.name} {problem}"
            for side, state, description in zip(self.sides, states, described, strict=True)
            if (problem := unmet_expectation(state, description, shows, pods))
        ]

        prefix = f"{self.namespace}: {label}: "
        lines = self.known.unexplained(list(differences(prefix, ours, theirs)))
        new = {text: line for line in lines if (text := line.removeprefix(prefix)) not in self.failures}
        return Comparison(unmet, new, len(theirs))

    def clean_up(self) -> None:
        """Frees the Nodes for the next scenario."""
        options = {"gracePeriodSeconds": 0, "propagationPolicy": "Background"}
        for side in self.sides:

            def is_empty(side: Cluster = side) -> bool:
                objects = side.objects(self.namespace)
                left = [resource for resource in COMPARED if resource != "events" and objects[resource]]
                for resource in left:
                    side.send("DELETE", path_of(resource, self.namespace), options)
                return not left

            wait_until(f"{side.name} has emptied {self.namespace}", is_empty)

    def reset_nodes(self) -> None:
        for node in NODES:
            self.change_node(node, metadata={"labels": {"disk": None}}, spec={"taints": None, "unschedulable": None})
        for side in self.sides:
            wait_until(f"the Nodes of {side.name} have no taints", side.has_untainted_nodes)


def unmet_expectation(state: State, description: Json, shows: str, pods: Counter[str]) -> str:
    if state.census() != pods:
        return f"has the pods {dict(state.census())} instead of {dict(pods)}"
    if shows not in json.dumps(description):
        return f"does not show {shows}"
    return "" if state.is_observed() else "has not observed every generation"
