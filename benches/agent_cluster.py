"""The Nodes, Services and EndpointSlices that `scripts/bench agent` keeps in a master."""

import http.client
import json
import ssl
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Address

MASTER = "172.16.0.1"
CLUSTER_CIDR = "10.128.0.0/9"
SERVICES_PER_NODE = 2
SERVICES_PER_NAMESPACE = 100
ENDPOINTS_PER_SERVICE = 15
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
# Half of the 50 seconds after which a silent node becomes NotReady.
LEASE_SECONDS = 25


def node_address(node: int) -> IPv4Address:
    """A Node's address, on the link between the master and the agent."""
    return IPv4Address("172.16.1.0") + node


def pod_network(node: int) -> IPv4Address:
    """The start of a Node's /24. The master has lower ones for the agent."""
    return IPv4Address("10.129.0.0") + 256 * node


def cluster_ip(service: int) -> IPv4Address:
    """A Service's address."""
    return IPv4Address("10.43.1.0") + service


def now() -> str:
    """The time as a Kubernetes timestamp, without its zone."""
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime())


def conditions(ready: str) -> list[dict[str, str]]:
    """A Node's conditions with a new heartbeat."""
    states = dict.fromkeys(["MemoryPressure", "DiskPressure", "PIDPressure"], "False")
    return [
        {"type": name, "status": status, "lastHeartbeatTime": f"{now()}Z"}
        for name, status in (states | {"Ready": ready}).items()
    ]


class Cluster:
    """Writes the objects, and knows what a node's kernel must have for them."""

    def __init__(self, tls: ssl.SSLContext, size: int) -> None:
        self.tls = tls
        self.size = size
        self.services = size * SERVICES_PER_NODE
        self.nodes: set[int] = set()
        self.endpoints: dict[int, list[IPv4Address]] = {}
        self.connections = threading.local()

    def send(self, method: str, path: str, body: object = None) -> bytes:
        """Makes a request on this thread's connection."""
        # The master closes idle connections.
        if time.monotonic() > getattr(self.connections, "expiry", 0):
            self.connections.own = http.client.HTTPSConnection(MASTER, 6443, context=self.tls)
        self.connections.expiry = time.monotonic() + 10
        connection: http.client.HTTPSConnection = self.connections.own

        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        payload = None if body is None else json.dumps(body).encode()
        connection.request(method, path, payload, {"Content-Type": kind})
        response = connection.getresponse()
        data = response.read()
        if response.status >= http.HTTPStatus.BAD_REQUEST:
            raise OSError(f"{method} {path}: {response.status} {data[:300]!r}")
        return data

    def fill(self) -> None:
        """Creates all objects."""
        for service in range(0, self.services, SERVICES_PER_NAMESPACE):
            self.send("POST", "/api/v1/namespaces", {"metadata": {"name": namespace(service)}})
        in_parallel(self.add_service, self.services)
        in_parallel(self.add_node, self.size)
        in_parallel(self.add_lease, self.size)

    def add_node(self, node: int) -> None:
        """Creates a ready Node."""
        name = f"node-{node}"
        status = {
            "addresses": [
                {"type": "InternalIP", "address": str(node_address(node))},
                {"type": "Hostname", "address": name},
            ],
            "conditions": conditions("True"),
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "images": [{"names": [f"example.com/app-{n}:1"], "sizeBytes": 1} for n in range(10)],
        }
        metadata = {"name": name, "labels": {"topology.kubernetes.io/zone": f"zone-{node % 3}"}}
        spec = {"podCIDR": f"{pod_network(node)}/24"}
        self.send("POST", "/api/v1/nodes", {"metadata": metadata, "spec": spec, "status": status})
        self.nodes.add(node)

    def remove_node(self, node: int) -> None:
        """Deletes a Node."""
        self.send("DELETE", f"/api/v1/nodes/node-{node}")
        self.nodes.remove(node)

    def report_status(self, node: int, ready: str) -> None:
        """Writes a Node's conditions."""
        patch = {"status": {"conditions": conditions(ready)}}
        self.send("PATCH", f"/api/v1/nodes/node-{node}/status", patch)

    def add_lease(self, node: int) -> None:
        """Creates a Node's Lease."""
        spec = {"holderIdentity": f"node-{node}", "renewTime": f"{now()}.000000Z"}
        self.send("POST", LEASES, {"metadata": {"name": f"node-{node}"}, "spec": spec})

    def renew_lease(self, node: int) -> None:
        """Renews a Node's Lease."""
        self.send("PATCH", f"{LEASES}/node-{node}", {"spec": {"renewTime": f"{now()}.000000Z"}})

    def keep_nodes_ready(self, stop: threading.Event) -> None:
        """Renews all Leases until it is stopped."""
        while not stop.wait(LEASE_SECONDS):
            started = time.monotonic()
            # A renewal waits up to 100 ms to share a commit.
            in_parallel(self.renew_lease, self.size, threads=128)
            if time.monotonic() - started > LEASE_SECONDS:
                raise TimeoutError("Leases were late, so Nodes may have changed during the run")

    def add_service(self, service: int) -> None:
        """Creates a Service without a selector, and its EndpointSlice."""
        spec = {"clusterIP": str(cluster_ip(service)), "ports": [{"name": "http", "port": 80}]}
        body = {"metadata": {"name": f"web-{service}"}, "spec": spec}
        self.send("POST", f"/api/v1/namespaces/{namespace(service)}/services", body)
        self.set_endpoints(service, ENDPOINTS_PER_SERVICE)

    def set_endpoints(self, service: int, count: int, *, replace_one: bool = False) -> None:
        """Writes a Service's EndpointSlice. No two Services share an endpoint."""
        first = service * ENDPOINTS_PER_SERVICE
        pods = range(first, first + count)
        addresses = [pod_network(pod % self.size) + 2 + pod // self.size for pod in pods]
        if replace_one:
            addresses[0] += 100

        name = f"web-{service}"
        body = {
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": 8080}],
            "endpoints": [
                {
                    "addresses": [str(address)],
                    "conditions": {"ready": True, "serving": True, "terminating": False},
                    "nodeName": f"node-{pod % self.size}",
                    "targetRef": {"kind": "Pod", "name": f"{name}-{pod}"},
                }
                for pod, address in zip(pods, addresses, strict=True)
            ],
        }

        path = f"/apis/discovery.k8s.io/v1/namespaces/{namespace(service)}/endpointslices"
        if service in self.endpoints:
            self.send("PATCH", f"{path}/{name}", body)
        else:
            self.send("POST", path, body)
        self.endpoints[service] = addresses


def namespace(service: int) -> str:
    """A Service's namespace."""
    return f"team-{service // SERVICES_PER_NAMESPACE}"


def in_parallel(write: Callable[[int], None], count: int, threads: int = 16) -> None:
    """Calls write for each number below count, from enough threads to share the master's syncs."""
    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(write, range(count)))
