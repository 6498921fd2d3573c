"""One side of the comparison: a control plane with fake Nodes, and a watched copy of its objects.

No kubelet runs. A pod changes its state only when a scenario says so, which makes each step repeatable.
"""

import http.client
import json
import threading
import time
from collections import Counter
from datetime import UTC, datetime, timedelta

from api_session import MANAGER, MERGE, Json
from harness import web
from harness.checks import require, wait_until

APPS = "/apis/apps/v1"
BATCH = "/apis/batch/v1"
CORE = "/api/v1"
# The resources that are watched and compared, with the root of their API.
COMPARED = {
    "deployments": APPS,
    "replicasets": APPS,
    "statefulsets": APPS,
    "daemonsets": APPS,
    "controllerrevisions": APPS,
    "cronjobs": BATCH,
    "jobs": BATCH,
    "replicationcontrollers": CORE,
    "pods": CORE,
    "persistentvolumeclaims": CORE,
    "events": CORE,
}
ROOTS = COMPARED | {"serviceaccounts": CORE, "leases": "/apis/coordination.k8s.io/v1"}
# Each Node is in the zone with its own letter.
NODES = ["node-a", "node-b", "node-c"]
ZONE = "topology.kubernetes.io/zone"
HEARTBEAT_SECONDS = 5


def timestamp(seconds_from_now: float = 0) -> str:
    return (datetime.now(UTC) + timedelta(seconds=seconds_from_now)).strftime("%Y-%m-%dT%H:%M:%SZ")


def renewal() -> Json:
    return {"spec": {"renewTime": timestamp().replace("Z", ".000000Z")}}


def path_of(resource: str, namespace: str, name: str = "") -> str:
    return f"{ROOTS[resource]}/namespaces/{namespace}/{resource}/{name}".rstrip("/")


class Cluster:
    def __init__(self, name: str, server: web.Server) -> None:
        self.name = name
        self.server = server
        self.lock = threading.Lock()
        # The last state of every object that ever existed, by namespace, resource and UID.
        self.seen: dict[str, dict[str, dict[str, Json]]] = {}
        self.deleted: set[str] = set()
        self.changes: Counter[str] = Counter()
        self.versions = dict.fromkeys(COMPARED, 0)
        self.ended_watches: list[str] = []

        for resource in COMPARED:
            threading.Thread(target=self.watch, args=[resource], daemon=True).start()
        self.add_nodes()

    def send(self, method: str, path: str, body: Json = None, media: str = MERGE) -> Json:
        """Sends a request that must succeed."""
        headers = {"User-Agent": MANAGER} | ({"Content-Type": media} if method == "PATCH" else {})
        response = self.server.send(method, path, body, headers)
        require(200 <= response.status < 300, f"{self.name}: {method} {path}: {response.status} {response.text}")
        return json.loads(response.text)

    def write(self, method: str, resource: str, path: str, body: Json = None, media: str = MERGE) -> None:
        """Sends a write, and waits until the watch has shown it."""
        written = self.send(method, path, body, media)
        version = int(written["metadata"].get("resourceVersion", 0))
        if resource in COMPARED and method != "DELETE":
            wait_until(f"{self.name} shows the write to {path}", lambda: self.versions[resource] >= version)

    def watch(self, resource: str) -> None:
        connection = http.client.HTTPSConnection(self.server.address, self.server.port, context=self.server.tls)
        try:
            connection.request("GET", f"{COMPARED[resource]}/{resource}?watch=true&resourceVersion=0")
            for line in connection.getresponse():
                self.apply(resource, json.loads(line))
        except (OSError, KeyError, ValueError, http.client.HTTPException) as error:
            self.ended_watches.append(f"{resource}: {error!r}")
        else:
            self.ended_watches.append(resource)

    def apply(self, resource: str, change: Json) -> None:
        metadata = change["object"]["metadata"]
        with self.lock:
            objects = self.seen.setdefault(metadata["namespace"], {}).setdefault(resource, {})
            objects[metadata["uid"]] = change["object"]
            self.changes[metadata["namespace"]] += 1
            if change["type"] == "DELETED":
                self.deleted.add(metadata["uid"])
            self.versions[resource] = max(self.versions[resource], int(metadata["resourceVersion"]))

    def changes_in(self, namespace: str) -> int:
        """Counts the changes so far. It fails if further ones would go unnoticed."""
        require(not self.ended_watches, f"watches of {self.name} have ended: {self.ended_watches}")
        return self.changes[namespace]

    def objects(self, namespace: str, *, with_deleted: bool = False) -> dict[str, list[Json]]:
        with self.lock:
            seen = self.seen.get(namespace, {})
            return {
                resource: [item for uid, item in seen.get(resource, {}).items() if with_deleted or uid not in self.deleted]
                for resource in COMPARED
            }

    def add_nodes(self) -> None:
        resources = {"cpu": "4", "memory": "8Gi", "pods": "500"}
        ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": timestamp(), "lastTransitionTime": timestamp()}
        status = {"capacity": resources, "allocatable": resources, "conditions": [ready]}

        wait_until(f"{self.name} has its namespaces", lambda: self.send("GET", f"{CORE}/namespaces/kube-node-lease"))
        for node in NODES:
            labels = {"kubernetes.io/hostname": node, ZONE: node[-1]}
            self.send("POST", f"{CORE}/nodes", {"metadata": {"name": node, "labels": labels}, "status": status})
            lease = {"metadata": {"name": node}} | renewal()
            self.send("POST", path_of("leases", "kube-node-lease"), lease)
        threading.Thread(target=self.renew_leases, daemon=True).start()

    def renew_leases(self) -> None:
        while not self.ended_watches:
            for node in NODES:
                self.server.send("PATCH", path_of("leases", "kube-node-lease", node), renewal(), {"Content-Type": MERGE})
            time.sleep(HEARTBEAT_SECONDS)

    def has_untainted_nodes(self) -> bool:
        """A new Node is tainted until the node lifecycle controller has seen that it is ready."""
        nodes = self.send("GET", f"{CORE}/nodes")["items"]
        return len(nodes) == len(NODES) and not any(node["spec"].get("taints") for node in nodes)
