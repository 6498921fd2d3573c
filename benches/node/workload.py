"""The workload of the stacks with a Kubernetes API. Both get the same requests from the same client."""

import json
from dataclasses import dataclass

from host import Host
from stack import SAMPLE_IMAGE

KUBECONFIG = "/run/kubeconfig"
LABELS = {"app": "sample"}
POD = {"metadata": {"labels": LABELS}, "spec": {"containers": [{"name": "sample", "image": SAMPLE_IMAGE}]}}
DEPLOYMENT = {
    "apiVersion": "apps/v1",
    "kind": "Deployment",
    "metadata": {"name": "sample"},
    "spec": {"replicas": 0, "selector": {"matchLabels": LABELS}, "template": POD},
}
SERVICE = {
    "apiVersion": "v1",
    "kind": "Service",
    "metadata": {"name": "sample"},
    "spec": {"selector": LABELS, "ports": [{"port": 80, "targetPort": 8080}]},
}


@dataclass
class KubernetesWorkload:
    """A Deployment and its Service, managed with `clusterd ctl`."""

    executable: str

    def ctl(self, host: Host, *arguments: str, stdin: bytes = b"") -> bytes:
        """Runs the client as the cluster's administrator."""
        return host.run(self.executable, "ctl", f"--kubeconfig={KUBECONFIG}", *arguments, stdin=stdin)

    def deploy(self, host: Host) -> None:
        """Creates the objects once the node is ready."""
        host.retry(lambda: self.ctl(host, "wait", "node/node", "--for=condition=Ready", "--timeout=5s"))
        for manifest in (DEPLOYMENT, SERVICE):
            self.ctl(host, "create", "-f", "-", stdin=json.dumps(manifest).encode())

    def scale(self, host: Host, replicas: int) -> None:
        """See Stack."""
        self.ctl(host, "scale", "deployment/sample", f"--replicas={replicas}")

    def ready(self, host: Host) -> int:
        """See Stack."""
        deployment = self.ctl(host, "get", "--raw", "/apis/apps/v1/namespaces/default/deployments/sample")
        return int(json.loads(deployment).get("status", {}).get("readyReplicas", 0))
