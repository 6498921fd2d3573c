"""Upstream Kubernetes on containerd, as small as it runs: plain processes, no add-ons, no leader election."""

import json
import os
import secrets
import shutil

from host import ADDRESS, PROGRAMS, Host
from stack import PAUSE_IMAGE, RUNTIME, is_at_least, missing, version
from workload import KUBECONFIG, KubernetesWorkload

CONTROL_PLANE = ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"]
NODE = ["kubelet", "kube-proxy", *RUNTIME]
PLUGINS = ["bridge", "host-local", "loopback"]
CERTIFICATE = "/run/apiserver.crt"
KEY = "/run/apiserver.key"
TOKENS = "/run/tokens.csv"
POD_CIDR = "10.42.0.0/24"
VOLUME_PLUGINS = "/var/lib/volume-plugins"
CONTAINERD_CONFIG = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{plugins}"
conf_dir = "/run/cni-config"
"""
BRIDGE = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": POD_CIDR}}


class Upstream(KubernetesWorkload):
    """The Stack of etcd, the control plane, the kubelet, kube-proxy and containerd."""

    name = "upstream"
    title = "Kubernetes"

    def obstacle(self) -> str | None:
        if not cni_directory():
            return "the bridge plug-in is in no directory of CNI_PATH"
        return missing([*CONTROL_PLANE, *NODE, "ctr"])

    def versions(self) -> dict[str, str]:
        return {"Kubernetes": version("kubelet"), "etcd": version("etcd"), "containerd": version("containerd")}

    def start(self, host: Host, images: bytes) -> None:
        host.install(CONTROL_PLANE + NODE + [f"{cni_directory()}/{plugin}" for plugin in PLUGINS])
        write_credentials(host)
        start_api(host)
        start_containerd(host, images)
        host.retry(lambda: self.ctl(host, "get", "--raw", "/readyz"))

        start_controllers(host)
        start_node(host)
        self.deploy(host)


def cni_directory() -> str:
    """The directory of the CNI plug-ins, or an empty string."""
    return os.path.dirname(shutil.which("bridge", path=os.environ.get("CNI_PATH", "")) or "")


def write_credentials(host: Host) -> None:
    """Makes the API's certificate, and one administrator's kubeconfig for all components."""
    subject = ["-subj", "/CN=kube-apiserver", "-addext", f"subjectAltName=IP:{ADDRESS}"]
    files = ["-keyout", KEY, "-out", CERTIFICATE]
    host.run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, *files)

    token = secrets.token_hex()
    host.write(TOKENS, f"{token},admin,admin,system:masters\n")

    cluster = {"server": f"https://{ADDRESS}:6443", "certificate-authority": CERTIFICATE}
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "bench",
        "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "admin"}}],
        "clusters": [{"name": "bench", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": token}}],
    }
    host.write(KUBECONFIG, json.dumps(kubeconfig))


def start_api(host: Host) -> None:
    """Starts etcd and kube-apiserver."""
    host.start("etcd", "--data-dir=/var/lib/etcd")

    # With an older etcd, this feature times out and logs an error for each kind every minute.
    gates = []
    if is_at_least("kube-apiserver", 1, 34) and not is_at_least("etcd", 3, 5, 13):
        gates.append("--feature-gates=SizeBasedListCostEstimate=false")

    host.start(
        "kube-apiserver",
        *gates,
        "--etcd-servers=http://127.0.0.1:2379",
        f"--advertise-address={ADDRESS}",
        "--service-cluster-ip-range=10.43.0.0/16",
        "--authorization-mode=Node,RBAC",
        f"--token-auth-file={TOKENS}",
        f"--tls-cert-file={CERTIFICATE}",
        f"--tls-private-key-file={KEY}",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={KEY}",
        f"--service-account-signing-key-file={KEY}",
    )


def start_controllers(host: Host) -> None:
    """Starts the scheduler and the controller manager."""
    common = [f"--kubeconfig={KUBECONFIG}", "--leader-elect=false", "--secure-port=0"]
    host.start("kube-scheduler", *common)
    host.start(
        "kube-controller-manager",
        *common,
        f"--root-ca-file={CERTIFICATE}",
        f"--service-account-private-key-file={KEY}",
        f"--flex-volume-plugin-dir={VOLUME_PLUGINS}",
    )


def start_containerd(host: Host, images: bytes) -> None:
    """Starts containerd with the CRI and a bridge network, and loads the images."""
    network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [BRIDGE]}
    host.write("/run/cni-config/pods.conflist", json.dumps(network))
    host.write("/run/containerd.toml", CONTAINERD_CONFIG.format(pause=PAUSE_IMAGE, plugins=PROGRAMS))

    host.start("containerd", "--config=/run/containerd.toml")
    host.retry(lambda: host.run("ctr", "version"))
    host.run("ctr", "--namespace=k8s.io", "images", "import", "-", stdin=images)


def start_node(host: Host) -> None:
    """Starts the kubelet and kube-proxy."""
    config = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "cgroupRoot": f"/{host.cgroup.name}",
        "clusterDNS": ["10.43.0.10"],
        "failCgroupV1": False,
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "volumePluginDir": VOLUME_PLUGINS,
    }
    host.write("/run/kubelet.json", json.dumps(config))
    host.start("kubelet", "--config=/run/kubelet.json", f"--kubeconfig={KUBECONFIG}", f"--node-ip={ADDRESS}")

    host.start(
        "kube-proxy",
        f"--kubeconfig={KUBECONFIG}",
        f"--cluster-cidr={POD_CIDR}",
        "--oom-score-adj=0",
        # The size of the connection table is a setting of the whole machine.
        "--conntrack-max-per-core=0",
    )
