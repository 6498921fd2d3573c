"""The specs that the scenarios of the controllers start from."""

from api_session import Json

LABELS = {"app": "web"}


def pod(container: Json = None, **spec: Json) -> Json:
    containers = [{"name": "main", "image": "v1"} | (container or {})]
    return {"containers": containers, "serviceAccountName": "pods", "automountServiceAccountToken": False} | spec


def workload(pod_spec: Json = None, **spec: Json) -> Json:
    """The spec of a Deployment, ReplicaSet, StatefulSet or DaemonSet."""
    template = {"metadata": {"labels": LABELS}, "spec": pod_spec or pod()}
    return {"selector": {"matchLabels": LABELS}, "template": template} | spec


def job(restart: str = "Never", **spec: Json) -> Json:
    return {"template": {"spec": pod(restartPolicy=restart)}} | spec


def indexed_job(completions: int, **spec: Json) -> Json:
    return job(completionMode="Indexed", completions=completions, parallelism=completions, **spec)


def cpu(amount: str) -> Json:
    """What a container needs in order to request CPUs."""
    return {"resources": {"requests": {"cpu": amount}}}
