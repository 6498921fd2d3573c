"""Describes the objects of a namespace without the values that two correct clusters would not share.

A template's hash is replaced with its image, and the random end of a pod's name with `*`. So the pod
web-7d4b9c-x2x4z is called web-v1-* on both sides, also in labels, owner references and events.
"""

import json
import re
from collections import Counter

from api_differences import Known
from api_session import Json
from workload_cluster import NODES, ZONE, Cluster

TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")
UID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
NODE = re.compile(rf"\b({'|'.join(NODES)})\b")
WORD = re.compile(r"[a-z0-9]+")
# These times follow from a CronJob's schedule, so their values are compared.
SCHEDULED_TIMES = {"lastScheduleTime", "batch.kubernetes.io/cronjob-scheduled-timestamp"}
IGNORED = {"managedFields", "resourceVersion"}
HASH_LABELS = ["pod-template-hash", "controller.kubernetes.io/hash", "controller-revision-hash"]
# The kinds whose status says which generation their controller has seen.
OBSERVED = ["deployments", "replicasets", "replicationcontrollers", "statefulsets", "daemonsets"]


def state_of(pod: Json) -> str:
    """One word for what a pod is doing. Scenarios count pods by it."""
    phase = pod["status"]["phase"]
    if "deletionTimestamp" in pod["metadata"]:
        return "terminating"
    if phase == "Pending":
        return "pending" if "nodeName" in pod["spec"] else "unscheduled"
    if phase == "Running":
        conditions = {condition["type"]: condition["status"] for condition in pod["status"]["conditions"]}
        return "ready" if conditions["Ready"] == "True" else "unready"
    return str(phase).lower()


class State:
    """A namespace at one time. Unless `with_placement` is set, it does not say which Node a pod is on."""

    def __init__(self, cluster: Cluster, namespace: str, with_placement: bool, known: Known) -> None:
        self.known = known
        self.objects = cluster.objects(namespace)
        self.with_placement = with_placement
        self.aliases: dict[str, str] = {}

        history = cluster.objects(namespace, with_deleted=True)
        for item in history["replicasets"] + history["controllerrevisions"]:
            template = item.get("data", item)["spec"]["template"]
            labels = item["metadata"].get("labels", {})
            self.aliases |= {labels[key]: template["spec"]["containers"][0]["image"] for key in HASH_LABELS if key in labels}
        for pod in history["pods"]:
            suffix = pod["metadata"]["name"].removeprefix(pod["metadata"].get("generateName", ""))
            if suffix != pod["metadata"]["name"] and len(suffix) == 5:
                self.aliases[suffix] = "*"

    def text(self, text: str) -> str:
        text = UID.sub("UID", TIME.sub("TIME", text))
        if not self.with_placement:
            text = NODE.sub("NODE", text)
        return WORD.sub(lambda word: self.aliases.get(word[0], word[0]), text)

    def normalize(self, value: Json, key: str = "") -> Json:
        if key in SCHEDULED_TIMES:
            return value
        if key == ZONE and not self.with_placement:
            return "ZONE"
        if isinstance(value, str):
            return self.text(self.known.without_words(value) if key == "message" else value)
        if key == "conditions" and value:
            # Their order depends on which changed last.
            return {condition["type"]: self.normalize(condition) for condition in value}
        if isinstance(value, list):
            return [self.normalize(item) for item in value]
        if isinstance(value, dict):
            fields = {name: item for name, item in value.items() if name not in IGNORED and item is not None}
            return {name: self.normalize(item, name) for name, item in fields.items()}
        return value

    def name_of(self, item: Json) -> str:
        return self.text(item["metadata"]["name"])

    def census(self) -> Counter[str]:
        return Counter(map(state_of, self.objects["pods"]))

    def is_observed(self) -> bool:
        items = [item for resource in OBSERVED for item in self.objects[resource]]
        return all(item.get("status", {}).get("observedGeneration") == item["metadata"]["generation"] for item in items)

    def events(self) -> dict[str, int]:
        """Counts the different events with each description. How often one was repeated depends on timing."""
        distinct = set()
        for event in self.objects["events"]:
            about = event["involvedObject"]
            if about["kind"] != "PersistentVolumeClaim":
                source = event.get("source", {}).get("component") or event.get("reportingComponent")
                message = self.known.without_words(event["message"])
                text = f"{about['kind']}/{about['name']} {event['type']} {event['reason']} by {source}: {message}"
                distinct.add((about.get("uid"), text))
        return dict(Counter(self.text(text) for _, text in distinct))

    def describe(self) -> dict[str, Json]:
        described: dict[str, Json] = {f"event {text}": count for text, count in self.events().items()}
        for resource, items in self.objects.items():
            if resource == "events":
                continue

            # Pods with the same name and state are numbered in the order of their content.
            groups: dict[str, list[Json]] = {}
            for item in items:
                state = f" {state_of(item)}" if resource == "pods" else ""
                groups.setdefault(f"{resource}/{self.name_of(item)}{state}", []).append(self.normalize(item))
            for key, group in groups.items():
                group.sort(key=lambda item: json.dumps(item, sort_keys=True))
                described |= {f"{key} {number}" if number else key: item for number, item in enumerate(group)}
        return described
