"""The site that the clients request, and the floating addresses in front of it."""

import json
from typing import Any

from clients import Dns, Http
from harness.checks import eventually, require
from harness.cluster import LINK, Cluster

API_ADDRESS = f"{LINK}.201"
INGRESS_ADDRESS = f"{LINK}.202"
FAILOVER_AFTER_SECONDS = 30
CONFIG = {
    "api-vip": API_ADDRESS,
    "ingress-vip": INGRESS_ADDRESS,
    "load-balancer-pool": f"{LINK}.210-{LINK}.219",
    "failover-after": f"{FAILOVER_AFTER_SECONDS}s",
}

SITE_NAME = "site.example.test"
POD_PORT = 8080
LOAD_BALANCER_PORTS = {"web": 8001, "local": 8002}
# Only these hosts have a pod of the Service whose externalTrafficPolicy is Local.
LOCAL_HOSTS = frozenset({2, 3})

PODS = "/api/v1/namespaces/default/pods"
ENDPOINT_SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
SERVICES = "/api/v1/namespaces/default/services"


def host_selector(hosts: frozenset[int]) -> dict[str, Any]:
    names = [f"host{host}" for host in sorted(hosts)]
    return {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": names}]}


def controller(kind: str, name: str, node_affinity: dict[str, Any], padding: int = 0) -> dict[str, Any]:
    # A slow machine must not make a pod unready.
    probe = {"httpGet": {"path": "/healthz", "port": POD_PORT}, "periodSeconds": 2, "timeoutSeconds": 10}
    container: dict[str, Any] = {"name": "sample", "image": "clusterd/sample:v1", "readinessProbe": probe}
    # Without a request, a pod gets almost no CPU time on a busy machine.
    container["resources"] = {"requests": {"cpu": "200m"}}
    # The server responds with its version.
    container["env"] = [{"name": "SAMPLE_VERSION", "value": "v1" + "." * padding}]
    template = {
        "metadata": {"labels": {"app": name}},
        "spec": {"containers": [container], "affinity": {"nodeAffinity": node_affinity}},
    }
    spec = {"selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def daemon_set(name: str, hosts: frozenset[int], padding: int) -> dict[str, Any]:
    terms = {"nodeSelectorTerms": [host_selector(hosts)]}
    return controller("DaemonSet", name, {"requiredDuringSchedulingIgnoredDuringExecution": terms}, padding)


def single_pod_deployment(host: int) -> dict[str, Any]:
    """Its pod runs on that host while it can. Unlike a DaemonSet's, it is evicted from a dead one."""
    terms = [{"weight": 100, "preference": host_selector(frozenset({host}))}]
    return controller("Deployment", f"single-{host}", {"preferredDuringSchedulingIgnoredDuringExecution": terms})


def service(name: str, port: int, **fields: str) -> dict[str, Any]:
    spec = {"selector": {"app": name}, "ports": [{"port": port, "targetPort": POD_PORT}], **fields}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}


def ingress(host: str = SITE_NAME) -> dict[str, Any]:
    backend = {"service": {"name": "web", "port": {"number": LOAD_BALANCER_PORTS["web"]}}}
    rule = {"host": host, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}
    metadata = {"name": "web"}
    return {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": metadata, "spec": {"rules": [rule]}}


def create(cluster: Cluster, items: list[dict[str, Any]], namespace: str = "default") -> None:
    manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    # On a busy machine, the download of the schemas can time out.
    cluster.kubectl("create", "--validate=false", "--namespace", namespace, "-f", "-", stdin=manifest)


def is_ready(item: Any) -> bool:
    """For a Pod or a Node."""
    conditions = item["status"].get("conditions", [])
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


def host_of(node_name: str) -> int:
    return int(node_name.removeprefix("host"))


def service_of(endpoint_slice: Any) -> str:
    return str(endpoint_slice["metadata"]["labels"]["kubernetes.io/service-name"])


def ready_hosts(endpoint_slice: Any) -> frozenset[int]:
    endpoints = endpoint_slice.get("endpoints") or []
    return frozenset(host_of(endpoint["nodeName"]) for endpoint in endpoints if endpoint["conditions"].get("ready"))


class Site:
    """A pod on every host behind an Ingress and a LoadBalancer Service; a second LoadBalancer Service
    with local traffic; and for each host a Service with a single pod."""

    def __init__(self, cluster: Cluster, padding: int = 0) -> None:
        """`padding` is a number of bytes to add to each response."""
        self.cluster = cluster
        hosts = frozenset(cluster.hosts)
        self.placement = {"web": hosts, "local": LOCAL_HOSTS & hosts}
        self.placement |= {f"single-{host}": frozenset({host}) for host in hosts}

        items = [
            daemon_set("web", hosts, padding),
            daemon_set("local", LOCAL_HOSTS, padding),
            service("web", LOAD_BALANCER_PORTS["web"], type="LoadBalancer"),
            service("local", LOAD_BALANCER_PORTS["local"], type="LoadBalancer", externalTrafficPolicy="Local"),
            ingress(),
            *(single_pod_deployment(host) for host in hosts),
            *(service(f"single-{host}", 80) for host in hosts),
        ]
        create(cluster, items)
        self.wait_until_complete()

    def wait_until_complete(self) -> None:
        """Waits until all nodes and pods are ready, and each pod is on its own host again."""
        eventually(self.require_ready_nodes)
        eventually(self.require_pods_in_place)

    def require_ready_nodes(self) -> None:
        self.cluster.leader()
        for node in self.cluster.get("/api/v1/nodes")["items"]:
            name = node["metadata"]["name"]
            require(is_ready(node), f"{name} is not ready")
            require(not node["spec"].get("taints"), f"{name} has the taints {node['spec'].get('taints')}")

    def require_pods_in_place(self) -> None:
        pods = self.cluster.get(PODS)["items"]
        for pod in pods:
            name = pod["metadata"]["name"]
            require(is_ready(pod) and "deletionTimestamp" not in pod["metadata"], f"the pod {name} is not ready")
            if host_of(pod["spec"]["nodeName"]) not in self.placement[pod["metadata"]["labels"]["app"]]:
                self.cluster.kubectl("delete", "pod", name, "--wait=false")
                require(False, f"the pod {name} is on {pod['spec']['nodeName']}")
        require(len(pods) == sum(map(len, self.placement.values())), f"there are {len(pods)} pods")

        # After a reboot, the API may still show the pods as they were.
        for host in self.cluster.hosts.values():
            expected = sum(host.number in hosts for hosts in self.placement.values())
            require(len(host.sample_processes()) == expected, f"{host.name} does not run {expected} containers")

    def load_balancer_address(self, name: str) -> str:
        entries = self.cluster.get(f"{SERVICES}/{name}")["status"]["loadBalancer"].get("ingress", [])
        require(len(entries) == 1, f"the Service {name} has the addresses {entries}")
        return str(entries[0]["ip"])

    def load_balancer_request(self, name: str) -> Http:
        eventually(lambda: self.load_balancer_address(name))
        return Http(self.load_balancer_address(name), LOAD_BALANCER_PORTS[name])

    def dns_request(self) -> Dns:
        return Dns("web.default.svc.cluster.local", self.cluster.get(f"{SERVICES}/web")["spec"]["clusterIP"])

    def pod_addresses(self) -> list[str]:
        return [pod["status"]["podIP"] for pod in self.cluster.get(f"{PODS}?labelSelector=app%3Dweb")["items"]]

    def containers(self, except_on: frozenset[int] = frozenset()) -> set[str]:
        """Names that change if a pod is evicted or replaced, or if its process restarts."""
        names = set()
        for pod in self.cluster.get(PODS)["items"]:
            node = pod["spec"]["nodeName"]
            if host_of(node) not in except_on and "deletionTimestamp" not in pod["metadata"]:
                restarts = sum(status["restartCount"] for status in pod["status"].get("containerStatuses", []))
                names.add(f"{pod['metadata']['name']} on {node} with {restarts} restarts")

        for host in self.cluster.hosts.values():
            if host.number not in except_on:
                names |= {f"process {process.name} on {host.name}" for process in host.sample_processes()}
        return names

    def require_containers(self, before: set[str]) -> None:
        lost = before - self.containers()
        require(not lost, f"restarted or replaced: {sorted(lost)}")


def ingress_request(address: str = INGRESS_ADDRESS, keep_alive: bool = False) -> Http:
    return Http(address, host=SITE_NAME, keep_alive=keep_alive)
