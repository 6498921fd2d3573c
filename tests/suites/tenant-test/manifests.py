"""The objects that the tenant and its neighbour create."""

import json
from typing import Any

Manifest = dict[str, Any]

IMAGE = "clusterd/sample:v1"


def manifest(version: str, kind: str, name: str, metadata: Manifest | None = None, **fields: Any) -> Manifest:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, **(metadata or {})}, **fields}


def plural(kind: str) -> str:
    irregular = {"Endpoints": "endpoints", "Gateway": "gateways"}
    ending = {"y": "ies", "s": "ses"}.get(kind[-1], kind[-1] + "s")
    return irregular.get(kind, kind[:-1].lower() + ending)


def resource_name(one: Manifest) -> str:
    """Such as `pods` or `jobs.batch`."""
    group = one["apiVersion"].rpartition("/")[0]
    return f"{plural(one['kind'])}.{group}".rstrip(".")


def collection_path(namespace: str, one: Manifest) -> str:
    prefix = "/api/v1" if one["apiVersion"] == "v1" else f"/apis/{one['apiVersion']}"
    scope = f"/namespaces/{namespace}" if namespace else ""
    return f"{prefix}{scope}/{plural(one['kind'])}"


def role_binding(user: str, role: str) -> Manifest:
    reference = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role}
    subjects = [{"kind": "User", "name": user}]
    return manifest("rbac.authorization.k8s.io/v1", "RoleBinding", user, roleRef=reference, subjects=subjects)


def pod(name: str, annotations: dict[str, str] | None = None, ports: int = 0) -> Manifest:
    container = {"name": "main", "image": IMAGE, "ports": [{"containerPort": 1 + port} for port in range(ports)]}
    metadata = {"labels": {"app": name}, "annotations": annotations or {}}
    return manifest("v1", "Pod", name, metadata, spec={"containers": [container], "terminationGracePeriodSeconds": 0})


def service(name: str) -> Manifest:
    return manifest("v1", "Service", name, spec={"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]})


def ingress(name: str, paths: list[str], annotations: dict[str, str] | None = None) -> Manifest:
    """An Ingress for the host `NAME.test` and the Service `web`."""
    backend = {"service": {"name": "web", "port": {"number": 80}}}
    routes = [{"path": path, "pathType": "ImplementationSpecific", "backend": backend} for path in paths]
    spec = {"ingressClassName": "clusterd", "rules": [{"host": f"{name}.test", "http": {"paths": routes}}]}

    prefixed = {f"nginx.ingress.kubernetes.io/{key}": value for key, value in (annotations or {}).items()}
    return manifest("networking.k8s.io/v1", "Ingress", name, {"annotations": prefixed}, spec=spec)


def rules(groups: list[Manifest]) -> Manifest:
    named = [{"name": f"group{number}", **group} for number, group in enumerate(groups)]
    labels = {"clusterd.io/rules": "true"}
    return manifest("v1", "ConfigMap", "rules", {"labels": labels}, data={"rules.yaml": json.dumps({"groups": named})})


def pod_monitor(app: str, endpoints: list[Manifest]) -> Manifest:
    spec = {"selector": {"matchLabels": {"app": app}}, "podMetricsEndpoints": endpoints}
    return manifest("monitoring.coreos.com/v1", "PodMonitor", app, spec=spec)
