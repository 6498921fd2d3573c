"""A large input for each kind that a namespace can write. `coverage.py` fails if a kind has none.

A generator takes a size, and returns objects of which the last has its kind. Ten times its usual size is
meant to be about the most that the API stores, so that the input reaches the controllers.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from manifests import IMAGE, Manifest, ingress, manifest, pod, role_binding, service

GATEWAY = "gateway.networking.k8s.io/v1"
TRAEFIK = "traefik.io/v1alpha1"
DEVICES = "resource.k8s.io/v1"
MONITORING = "monitoring.coreos.com/v1"
FEDERATION = "federation.clusterd.io/v1alpha1"
STORAGE = "storage.clusterd.io/v1alpha1"
RBAC = "rbac.authorization.k8s.io/v1"

NAMESPACE = "tenant"
LABELS = {"app": "big"}
BACKEND = {"name": "web", "port": 80}
LARGE_REGEX = r"\pL{80}"
# A PKCS#10 request with an Ed25519 key and no subject.
STUB_REQUEST = (
    "MH8wMwIBADAAMCowBQYDK2VwAyEAceoFWMXCYKHp9x9p128lnkYOSpky33aTwpIS+JnudFCgADAFBgMrZXADQQD2"
    "rvdJBTWKiw0KSFS7Ya8zBPzB+/NaGKb5nTZCavegP0ZtAid+LNYo5P5Mh5OsTh/cLeDO6xwzog7LxBDSXLoO"
)


@dataclass
class Generator:
    make: Callable[[int], list[Manifest]]
    size: int = 1000


def big(version: str, kind: str, **fields: Any) -> list[Manifest]:
    return [manifest(version, kind, "big", **fields)]


def names(count: int, form: str = "n{}") -> list[str]:
    return [form.format(number) for number in range(count)]


def named(count: int, **fields: Any) -> list[Manifest]:
    return [{"name": name, **fields} for name in names(count)]


def pairs(count: int, value: str = "v") -> dict[str, str]:
    return dict.fromkeys(names(count), value)


def ports(count: int) -> list[Manifest]:
    return [{"name": f"p{number}", "port": 10_000 + number} for number in range(count)]


def addresses(count: int) -> list[str]:
    return [f"10.42.{100 + number // 250}.{1 + number % 250}" for number in range(count)]


def selector(terms: int) -> Manifest:
    return {"matchExpressions": [{"key": name, "operator": "DoesNotExist"} for name in names(terms)]}


def labelled(version: str, kind: str, **fields: Any) -> Generator:
    """For a kind in which only the metadata can grow."""
    return Generator(lambda size: big(version, kind, metadata={"labels": pairs(size)}, **fields))


def template(variables: int, restart_policy: str = "Always") -> Manifest:
    container = {"name": "main", "image": IMAGE, "env": named(variables, value="1")}
    # The gate keeps the test from waiting for a hundred containers.
    spec = {"containers": [container], "restartPolicy": restart_policy, "schedulingGates": named(1)}
    return {"metadata": {"labels": LABELS}, "spec": spec}


def workload(version: str, kind: str, **fields: Any) -> Generator:
    spec = {"selector": {"matchLabels": LABELS}, **fields}
    return Generator(lambda size: big(version, kind, spec={**spec, "template": template(size)}), 300)


def job_spec(size: int) -> Manifest:
    counts = {"completions": 10 * size, "parallelism": 10 * size}
    return {**counts, "completionMode": "Indexed", "template": template(size, "Never")}


def cron_job(size: int) -> list[Manifest]:
    schedule = ",".join(["0-59"] * size) + " * * * *"
    return big("batch/v1", "CronJob", spec={"schedule": schedule, "jobTemplate": {"spec": job_spec(size)}})


def repelling_pod(size: int) -> list[Manifest]:
    terms = [{"topologyKey": key, "namespaceSelector": {}, "labelSelector": selector(1)} for key in names(size)]
    one = pod("big")
    one["spec"]["affinity"] = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}
    return [one]


def binding(size: int) -> list[Manifest]:
    unbound = pod("big")
    unbound["spec"]["schedulerName"] = "none"
    return [unbound, *big("v1", "Binding", metadata={"annotations": pairs(size)}, target={"name": "none"})]


def endpoints(size: int) -> list[Manifest]:
    subset = {"addresses": [{"ip": address} for address in addresses(size)], "ports": ports(100)}
    return big("v1", "Service", spec={"ports": ports(100)}) + big("v1", "Endpoints", subsets=[subset])


def endpoint_slice(size: int) -> list[Manifest]:
    fields = {
        "metadata": {"labels": {"kubernetes.io/service-name": "big"}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": [address]} for address in addresses(size)],
        "ports": ports(size),
    }
    return big("v1", "Service", spec={"ports": ports(size)}) + big("discovery.k8s.io/v1", "EndpointSlice", **fields)


def autoscaler(size: int) -> list[Manifest]:
    usage = {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "big"}
    spec = {"scaleTargetRef": target, "maxReplicas": size, "metrics": [{"type": "Resource", "resource": usage}] * size}
    return workload("apps/v1", "Deployment").make(1) + big("autoscaling/v2", "HorizontalPodAutoscaler", spec=spec)


def volume_claim(size: int) -> list[Manifest]:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}, "selector": selector(size)}
    return big("v1", "PersistentVolumeClaim", spec=spec)


def storage_capacity(size: int) -> list[Manifest]:
    return big("storage.k8s.io/v1", "CSIStorageCapacity", storageClassName="big", nodeTopology=selector(size))


def certificate_request(size: int) -> list[Manifest]:
    identity = {f"{owner}{part}": "big" for owner in ["pod", "node", "serviceAccount"] for part in ["Name", "UID"]}
    annotations = dict.fromkeys(names(size, "big.test/n{}"), "v")
    spec = {"signerName": "big.test/big", "stubPKCS10Request": STUB_REQUEST, "unverifiedUserAnnotations": annotations}
    return big("certificates.k8s.io/v1", "PodCertificateRequest", spec=identity | spec)


def limit_range(size: int) -> list[Manifest]:
    limits = dict.fromkeys(names(size, "a.test/r{}"), "1")
    return big("v1", "LimitRange", spec={"limits": [{"type": "Container", "max": limits}]})


def quota(size: int) -> list[Manifest]:
    return big("v1", "ResourceQuota", spec={"hard": dict.fromkeys(names(size, "count/r{}.a.test"), "1")})


def network_policy(size: int) -> list[Manifest]:
    peers = [{"ipBlock": {"cidr": f"{address}/32"}} for address in addresses(size)]
    rule = {"from": peers, "ports": [{"port": 1 + 2 * number} for number in range(size)]}
    return [pod("web"), *big("networking.k8s.io/v1", "NetworkPolicy", spec={"podSelector": {}, "ingress": [rule]})]


def role(size: int) -> list[Manifest]:
    rule = {"apiGroups": [""], "resources": ["pods", "secrets"], "verbs": ["get", "list"], "resourceNames": names(size)}
    return big(RBAC, "Role", rules=[rule])


def access_review(size: int) -> list[Manifest]:
    spec = {"groups": names(size), "resourceAttributes": {"namespace": NAMESPACE, "verb": "get", "resource": "pods"}}
    return [{"apiVersion": "authorization.k8s.io/v1", "kind": "LocalSubjectAccessReview", "spec": spec}]


def claim_spec(expressions: list[str]) -> Manifest:
    selectors = [{"cel": {"expression": text}} for text in expressions]
    requests = [
        {"name": f"r{start}", "exactly": {"deviceClassName": "any", "selectors": selectors[start : start + 32]}}
        for start in range(0, len(selectors), 32)
    ]
    return {"devices": {"requests": requests}}


def claim_in_use(name: str, expressions: list[str]) -> list[Manifest]:
    user = pod(name)
    user["spec"]["resourceClaims"] = [{"name": "c", "resourceClaimName": name}]
    return [user, manifest(DEVICES, "ResourceClaim", name, spec=claim_spec(expressions))]


def claim_template(size: int) -> list[Manifest]:
    user = pod("big")
    user["spec"]["resourceClaims"] = named(size, resourceClaimTemplateName="big")
    spec = claim_spec(names(size, "device.driver.matches('a{}')"))
    return [user, *big(DEVICES, "ResourceClaimTemplate", spec={"spec": spec})]


def monitor(kind: str, field: str) -> Generator:
    def make(size: int) -> list[Manifest]:
        relabelings = [{"action": "drop", "regex": LARGE_REGEX + name} for name in names(size)]
        return big(MONITORING, kind, spec={"selector": {}, field: [{"port": "none", "relabelings": relabelings}]})

    return Generator(make)


def alert_templates(size: int) -> list[Manifest]:
    rule = {"alert": "A", "expr": "vector(1)", "annotations": pairs(size, "{{.Value}}" * 1000)}
    return big(MONITORING, "PrometheusRule", spec={"groups": named(1, rules=[rule])})


def gateway(listeners: list[Manifest]) -> list[Manifest]:
    return big(GATEWAY, "Gateway", spec={"gatewayClassName": "clusterd", "listeners": listeners})


def listeners(size: int) -> list[Manifest]:
    return gateway([{"name": name, "hostname": f"{name}.test", "port": 80, "protocol": "HTTP"} for name in names(size)])


def route(kind: str, protocol: str, **listener: Any) -> Generator:
    def make(size: int) -> list[Manifest]:
        spec: Manifest = {"parentRefs": [{"name": "big"}], "rules": [{"backendRefs": [BACKEND]}] * size}
        if protocol in ("HTTP", "TLS"):
            spec["hostnames"] = names(size, "h{}.test")

        parent = gateway(named(1, port=9000, protocol=protocol, **listener))
        return [service("web"), *parent, *big(GATEWAY, kind, spec=spec)]

    return Generator(make)


def reference_grant(size: int) -> list[Manifest]:
    sources = [{"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "namespace": name} for name in names(size)]
    return big(GATEWAY, "ReferenceGrant", spec={"from": sources, "to": named(size, group="", kind="Service")})


def backend_policy(size: int) -> list[Manifest]:
    validation = {"hostname": "big.test", "caCertificateRefs": named(size, group="", kind="ConfigMap")}
    targets = [{"group": "", "kind": "Service", "name": name} for name in ["web", *names(size)]]
    policy = big(GATEWAY, "BackendTLSPolicy", spec={"targetRefs": targets, "validation": validation})
    return route("HTTPRoute", "HTTP").make(1) + policy


def traefik_routes(count: int, match: str = "Host(`big.test`)", **fields: Any) -> list[Manifest]:
    rule = {"kind": "Rule", "match": match, "services": [BACKEND], **fields}
    return [service("web"), *big(TRAEFIK, "IngressRoute", spec={"routes": [rule] * count})]


def middleware(routes: int, **spec: Any) -> list[Manifest]:
    return traefik_routes(routes, middlewares=[{"name": "big"}]) + big(TRAEFIK, "Middleware", spec=spec)


def transport(size: int) -> list[Manifest]:
    routes = traefik_routes(100, services=[{**BACKEND, "scheme": "https", "serversTransport": "big"}])
    return routes + big(TRAEFIK, "ServersTransport", spec={"rootCAsSecrets": names(size)})


def chart(size: int) -> list[Manifest]:
    return big("helm.cattle.io/v1", "HelmChart", spec={"chartContent": "AAAA" * size, "set": pairs(size)})


def chart_config(size: int) -> list[Manifest]:
    values = f"a: &a {json.dumps(names(size))}\nb: [{'*a, ' * size}]"
    return chart(1) + big("helm.cattle.io/v1", "HelmChartConfig", spec={"valuesContent": values})


def stack(size: int) -> list[Manifest]:
    service = {"image": "none", "environment": pairs(size), "deploy": {"replicas": 0}}
    project = {"services": dict.fromkeys(names(min(size, 20)), service)}
    return big("stack.clusterd.io/v1alpha1", "Stack", spec={"project": project})


def propagation(size: int) -> list[Manifest]:
    resources = [{"apiVersion": "v1", "kind": "ConfigMap", "labelSelector": selector(size)}] * size
    return big("v1", "ConfigMap") + big(FEDERATION, "PropagationPolicy", spec={"resources": resources})


def overrides(size: int) -> list[Manifest]:
    patch = [{"op": "add", "path": "/data", "value": pairs(1)}] * 64
    spec = {"resources": [{"apiVersion": "v1", "kind": "ConfigMap"}], "overrides": [{"patch": patch}] * size}
    return propagation(1) + big(FEDERATION, "OverridePolicy", spec=spec)


REPLICAS = 2_000_000_000
SUBJECT = {"kind": "Pod", "namespace": NAMESPACE, "name": "big"}
EVENT = {
    "eventTime": "2026-01-01T00:00:00.000000Z",
    "type": "Normal",
    "regarding": SUBJECT,
    **dict.fromkeys(["action", "reason", "reportingController", "reportingInstance"], "big"),
}

GENERATORS = [
    Generator(binding),
    Generator(lambda size: big("v1", "ConfigMap", data=pairs(size)), 4000),
    Generator(endpoints),
    labelled("v1", "Event", involvedObject=SUBJECT),
    Generator(limit_range),
    Generator(volume_claim),
    Generator(repelling_pod, 300),
    Generator(lambda size: big("v1", "PodTemplate", template=template(size))),
    workload("v1", "ReplicationController", replicas=REPLICAS, selector=LABELS),
    Generator(quota),
    Generator(lambda size: big("v1", "Secret", stringData=pairs(size)), 4000),
    Generator(lambda size: [pod("big"), *big("v1", "Service", spec={"selector": LABELS, "ports": ports(size)})], 500),
    Generator(lambda size: big("v1", "ServiceAccount", secrets=named(size), imagePullSecrets=named(size))),
    Generator(lambda size: big("apps/v1", "ControllerRevision", revision=1, data=template(size))),
    workload("apps/v1", "DaemonSet"),
    workload("apps/v1", "Deployment", replicas=REPLICAS),
    workload("apps/v1", "ReplicaSet", replicas=REPLICAS),
    workload("apps/v1", "StatefulSet", replicas=REPLICAS, podManagementPolicy="Parallel"),
    Generator(access_review),
    Generator(autoscaler, 500),
    Generator(cron_job, 300),
    Generator(lambda size: big("batch/v1", "Job", spec=job_spec(size)), 300),
    Generator(certificate_request),
    labelled("coordination.k8s.io/v1", "Lease"),
    Generator(endpoint_slice, 100),
    labelled("events.k8s.io/v1", "Event", **EVENT),
    Generator(lambda size: [ingress("big", names(size, "/{}"))], 500),
    Generator(network_policy, 500),
    Generator(lambda size: big("policy/v1", "PodDisruptionBudget", spec={"selector": selector(size)})),
    Generator(role, 2000),
    Generator(lambda size: [{**role_binding("big", "view"), "subjects": named(size, kind="User")}]),
    Generator(lambda size: claim_in_use("big", names(size, "device.driver != 'a{}'")), 50),
    Generator(claim_template, 10),
    Generator(storage_capacity),
    # Our own kinds.
    Generator(stack, 200),
    Generator(propagation, 6),
    Generator(overrides, 25),
    Generator(lambda size: big(STORAGE, "VolumeBackup", spec={"claim": "big", "companions": names(size)})),
    labelled(STORAGE, "VolumeOperation", spec={"type": "Backup", "claim": "big"}),
    # The kinds of other projects.
    Generator(backend_policy, 500),
    Generator(listeners, 500),
    route("GRPCRoute", "HTTP"),
    route("HTTPRoute", "HTTP"),
    route("TCPRoute", "TCP"),
    route("TLSRoute", "TLS", tls={"mode": "Passthrough"}),
    route("UDPRoute", "UDP"),
    Generator(reference_grant, 500),
    Generator(chart),
    Generator(chart_config),
    monitor("PodMonitor", "podMetricsEndpoints"),
    monitor("ServiceMonitor", "endpoints"),
    Generator(alert_templates, 10),
    Generator(lambda size: traefik_routes(size, f"Host(`big.test`) && PathRegexp(`{LARGE_REGEX}`)"), 500),
    Generator(lambda size: middleware(900, ipAllowList={"sourceRange": addresses(size)})),
    Generator(transport),
]
