"""The load from which the compiler learns what is hot. It shares no code or object with the benchmarks.

Code that does not run here is optimized for size, so every busy path of a cluster belongs here. The work is
counted and not timed, so that a slow machine gives a similar profile.
"""

import http.client
import json
import socket
import struct
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from harness.checks import require, run, run_main, step, wait_until
from harness.cluster import API_PORT, EXECUTABLE, Cluster
from harness.web import TIMEOUT_SECONDS, Server

JSON = "application/json"
MERGE = "application/merge-patch+json"
STRATEGIC_MERGE = "application/strategic-merge-patch+json"
APPLY = "application/apply-patch+yaml"
PROTOBUF = "application/vnd.kubernetes.protobuf"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"

SITE = "shop.example.com"
CLIENTS = 8
SIMULATED_NODES = 20
SIMULATED_PODS = 600

CONTAINER = {
    "name": "worker",
    "image": "worker:1",
    "ports": [{"containerPort": 80}],
    "env": [{"name": "QUEUE", "value": "orders"}],
    "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
}
# Simulated nodes send no heartbeat, so they are tainted before a slow machine has placed all pods.
POD_SPEC = {"containers": [CONTAINER], "nodeSelector": {"simulated": "true"}, "tolerations": [{"operator": "Exists"}]}
WORKER = {"app": "worker"}
WORKERS = {"selector": {"matchLabels": WORKER}, "template": {"metadata": {"labels": WORKER}, "spec": POD_SPEC}}


@dataclass(frozen=True)
class Kind:
    version: str
    name: str
    fields: dict[str, object]
    # How many objects each client creates.
    count: int

    @property
    def path(self) -> str:
        prefix = "apis" if "/" in self.version else "api"
        return f"/{prefix}/{self.version}/namespaces/default/{self.name.lower()}s"

    def make(self, **metadata: object) -> dict[str, object]:
        return {"apiVersion": self.version, "kind": self.name, "metadata": metadata, **self.fields}


POD = Kind("v1", "Pod", {"spec": POD_SPEC}, 30)
SERVICE = Kind("v1", "Service", {"spec": {"selector": WORKER, "ports": [{"port": 80}]}}, 10)
DEPLOYMENT = Kind("apps/v1", "Deployment", {"spec": {"replicas": 0, **WORKERS}}, 10)
CUSTOM = Kind("example.com/v1", "Database", {"spec": {"size": 3, "users": ["shop", "reports"]}}, 60)
KINDS = [
    Kind("v1", "Secret", {"stringData": {"password": "secret" * 30}}, 60),
    Kind("v1", "ConfigMap", {"data": {"app.conf": "workers = 4\n" * 40, "mode": "live"}}, 120),
    Kind("coordination.k8s.io/v1", "Lease", {"spec": {"holderIdentity": "operator"}}, 60),
    POD,
    SERVICE,
    DEPLOYMENT,
    CUSTOM,
]


class Client:
    """One connection to a master."""

    def __init__(self, cluster: Cluster, host: int = 1) -> None:
        self.connection = http.client.HTTPSConnection(
            cluster.hosts[host].address, API_PORT, context=cluster.admin_tls, timeout=TIMEOUT_SECONDS
        )

    def send(self, method: str, path: str, body: object = None, content: str = JSON, accept: str = JSON) -> bytes:
        """Conflicts with controllers are part of the load. Any other error ends the training."""
        payload = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        self.connection.request(method, path, payload, {"Content-Type": content, "Accept": accept})

        response = self.connection.getresponse()
        data = response.read()
        require(response.status < 300 or response.status == http.client.CONFLICT, f"{method} {path}: {data!r}")
        return data

    def items(self, path: str) -> Any:
        return json.loads(self.send("GET", path))["items"]

    def watch(self, path: str, accept: str) -> None:
        """Reads a watch in the background, for as long as it lasts."""
        self.connection.timeout = None
        self.connection.request("GET", f"{path}?watch=true", headers={"Accept": accept})
        threading.Thread(target=self.connection.getresponse().read, daemon=True).start()


def ctl(cluster: Cluster, *arguments: str) -> str:
    return run(EXECUTABLE, "ctl", "--kubeconfig", cluster.kubeconfig, *arguments)


def use_object(client: Client, kind: Kind, name: str, number: int) -> None:
    """Creates an object, and reads and changes it in one of the ways that clients do."""
    body = kind.make(generateName=name) if number % 2 else kind.make(name=name, labels={"team": "shop"})
    created = json.loads(client.send("POST", kind.path, body))
    name = created["metadata"]["name"]
    path = f"{kind.path}/{name}"
    binary = JSON if kind is CUSTOM else PROTOBUF
    client.send("GET", path)

    match number % 5:
        case 0:
            created["metadata"]["annotations"] = {"reviewed": "true"}
            client.send("PUT", path, created)
        case 1:
            client.send("PATCH", path, {"metadata": {"labels": {"tier": "back"}}}, MERGE)
        case 2:
            client.send("PATCH", f"{path}?fieldManager=deploy", kind.make(name=name, labels={"v": "2"}), APPLY)
        case 3:
            client.send("PUT", path, client.send("GET", path, accept=binary), binary, binary)
        case _:
            client.send("GET", kind.path, accept=(JSON, binary, TABLE)[number % 3])
            client.send("GET", f"{kind.path}?labelSelector=team%3Dshop&limit=20")

    if number % 3 or kind in (SERVICE, DEPLOYMENT):
        client.send("DELETE", path)


def use_api(cluster: Cluster) -> None:
    def work(worker: int) -> None:
        # Most clusters have one master, so most requests go to the first, which leads.
        client = Client(cluster, 1 if worker else 2)
        for kind in KINDS:
            for number in range(kind.count):
                use_object(client, kind, f"object-{worker}-{number}", number)

    for kind in KINDS:
        Client(cluster).watch(kind.path, JSON)
    Client(cluster).watch(POD.path, PROTOBUF)

    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(work, range(CLIENTS)))


def send_with_h2load(count: int, *arguments: str) -> None:
    report = run("h2load", f"--requests={count}", f"--clients={CLIENTS}", *arguments)
    require(f"status codes: {count} 2xx" in report, f"requests to {arguments[-1]} failed: {report}")


def use_service_account(cluster: Cluster) -> None:
    """Reads as a program in a pod does: with a token, under RBAC, and over HTTP/2."""
    binding = {
        "metadata": {"name": "view"},
        "roleRef": {"kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "ServiceAccount", "name": "default"}],
    }
    cluster.api("/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", binding)
    token = cluster.api("/api/v1/namespaces/default/serviceaccounts/default/token", {"spec": {}})["status"]["token"]

    services = f"https://{cluster.hosts[1].address}:{API_PORT}{SERVICE.path}"
    send_with_h2load(8000, f"--header=authorization: Bearer {token}", f"{services}/shop", services)


def visit_site(cluster: Cluster) -> None:
    address = cluster.hosts[1].address
    wait_until("the site answers", lambda: Server(address, 80).send("GET", "/", headers={"Host": SITE}).status == 200)

    def visit(scheme: str, port: int, protocol: str) -> None:
        urls = [f"{scheme}://{SITE}{path}" for path in ("/", "/cart", "/items/7?colour=red")]
        send_with_h2load(12000, protocol, f"--connect-to={address}:{port}", "--header=cookie: cart=3", *urls)

    visit("http", 80, "--h1")
    visit("https", 443, "--h1")
    visit("https", 443, "--max-concurrent-streams=4")


def resolve_names(cluster: Cluster) -> None:
    """Asks for A and AAAA records of a Service, and of the missing names of a search list."""
    server = cluster.api("/api/v1/namespaces/kube-system/services/kube-dns")["spec"]["clusterIP"]
    names = ["shop.default.svc", "kubernetes.default.svc", "example.com.default.svc", "example.com.svc", "example"]
    record_a = 1
    record_aaaa = 28

    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(TIMEOUT_SECONDS)
        client.connect((server, 53))

        for number in range(20000):
            labels = f"{names[number % len(names)]}.cluster.local.".encode().split(b".")
            name = b"".join(bytes([len(label)]) + label for label in labels)
            header = struct.pack("!6H", number, 0x100, 1, 0, 0, 0)
            client.send(header + name + struct.pack("!2H", record_a if number % 2 else record_aaaa, 1))
            client.recv(512)


def write_logs(cluster: Cluster) -> None:
    """The sample server logs little, so this writes to its standard output."""
    processes = [process for host in cluster.hosts.values() for process in host.sample_processes()]
    require(processes, "the site has no container")

    with (processes[0] / "fd/1").open("w") as output:
        for number in range(15000):
            level = "info" if number % 50 else "error"
            print(json.dumps({"level": level, "msg": f"order {number} paid", "status": 200 + number % 4}), file=output)
            print(f'10.1.{number % 200}.7 "GET /items/{number * 31} HTTP/1.1" 200 {number % 9000}', file=output)

    wait_until("the logs are indexed", lambda: "paid" in ctl(cluster, "search", '"order 14999"'))


def run_simulated_pods(cluster: Cluster) -> None:
    """Gives the scheduler and the controllers more pods than this machine could run."""
    client = Client(cluster)
    resources = {"cpu": "8", "memory": "32Gi", "pods": "110"}
    ready = [{"type": "Ready", "status": "True"}]
    for number in range(SIMULATED_NODES):
        metadata = {"name": f"simulated-{number}", "labels": {"simulated": "true"}}
        status = {"capacity": resources, "allocatable": resources, "conditions": ready}
        client.send("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})

    client.send("POST", SERVICE.path, SERVICE.make(name="worker"))
    workers = DEPLOYMENT.make(name="worker") | {"spec": {"replicas": SIMULATED_PODS, **WORKERS}}
    client.send("POST", DEPLOYMENT.path, workers)

    placed = f"{POD.path}?labelSelector=app%3Dworker&fieldSelector=spec.nodeName!%3D"
    wait_until("the pods are placed", lambda: len(client.items(placed)) == SIMULATED_PODS)

    for number, pod in enumerate(client.items(placed)):
        state = {"running": {"startedAt": pod["metadata"]["creationTimestamp"]}}
        container = {"name": "worker", "image": "worker:1", "ready": True, "restartCount": 0, "state": state}
        address = f"10.42.{100 + number // 250}.{1 + number % 250}"
        running = {"phase": "Running", "podIP": address, "conditions": ready, "containerStatuses": [container]}
        client.send("PATCH", f"{POD.path}/{pod['metadata']['name']}/status", {"status": running}, STRATEGIC_MERGE)

    ctl(cluster, "get", "pods", "-o", "wide")
    client.send("DELETE", f"{DEPLOYMENT.path}/worker")
    client.send("DELETE", f"{placed}&gracePeriodSeconds=0")


def investigate(cluster: Cluster) -> None:
    """Searches logs and queries metrics, as the dashboard and an operator do."""
    for search in ("paid", "level:error", '"GET /items" -healthz', "pod:shop-* status:>=202", "ord*"):
        ctl(cluster, "search", search)
        ctl(cluster, "search", search, "--histogram")

    client = Client(cluster)
    now = int(time.time())
    queries = [
        "topk(5, sum by (namespace, pod) (container_memory_working_set_bytes))",
        "sum by (pod) (rate(container_cpu_usage_seconds_total[2m])) * 100",
        "histogram_quantile(0.9, sum by (le) (rate(apiserver_request_duration_seconds_bucket[2m])))",
        "avg_over_time(node_load1[1m]) / max_over_time(node_load1[5m])",
        'count by (job) ({__name__=~"node_.*|kube_.*"})',
    ]
    for query in queries * 20:
        parameters = urlencode({"query": query, "start": now - 300, "end": now, "step": 2})
        client.send("GET", f"/clusterd/v1/prometheus/api/v1/query_range?{parameters}")
        client.send("GET", "/metrics", accept="text/plain")


def deploy_site(cluster: Cluster) -> None:
    ctl(cluster, "apply", "-f", str(Path(__file__).with_name("site.yaml")))
    ctl(cluster, "rollout", "status", "deployment/shop")


def roll_out(cluster: Cluster) -> None:
    ctl(cluster, "rollout", "restart", "deployment/shop")
    ctl(cluster, "rollout", "status", "deployment/shop")


def main() -> None:
    cluster = Cluster(sys.argv[1], hosts=4)
    on_nodes = [deploy_site, write_logs, visit_site, resolve_names, roll_out]
    on_masters = [use_service_account, use_api, investigate, run_simulated_pods]

    for part in on_nodes + on_masters:
        step(f"Training: {part.__name__.replace('_', ' ')}")
        part(cluster)


if __name__ == "__main__":
    run_main(main)
