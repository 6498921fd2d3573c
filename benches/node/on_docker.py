"""The stacks that run on Docker Engine: clusterd and Swarm."""

import json
import subprocess
from dataclasses import dataclass

from host import ADDRESS, Host
from stack import (
    RUNTIME,
    SAMPLE_IMAGE,
    SURGE,
    compose_file,
    is_at_least,
    missing,
    version,
)
from workload import KUBECONFIG, KubernetesWorkload

ENGINE = ["dockerd", *RUNTIME]
FIRST_DOCKER_WITH_SHARED_SHIMS = 24
# Docker's own packages turn the CRI off too. The `opt` plug-in would make a directory on the machine.
CONTAINERD_CONFIG = """
version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
"""


def start_engine(host: Host, images: bytes) -> None:
    """Starts containerd and dockerd with their defaults, and loads the images, if any."""
    host.install(ENGINE)
    host.write("/run/containerd.toml", CONTAINERD_CONFIG)
    host.start("containerd", "--config=/run/containerd.toml")
    host.retry(lambda: host.run("test", "-S", "/run/containerd/containerd.sock"))

    host.start(
        "dockerd",
        "--containerd=/run/containerd/containerd.sock",
        "--exec-opt=native.cgroupdriver=cgroupfs",
        f"--cgroup-parent=/{host.cgroup.name}",
    )
    host.retry(lambda: host.run("docker", "version"))

    if images:
        host.run("docker", "load", stdin=images)


def engine_versions() -> dict[str, str]:
    """The names and versions of the engine's programs."""
    return {"Docker": version("dockerd"), "containerd": version("containerd")}


@dataclass
class Clusterd(KubernetesWorkload):
    """The Stack of `clusterd server`, with all its default features."""

    flags: list[str]
    name: str = "clusterd"
    title: str = "clusterd"

    def obstacle(self) -> str | None:
        return missing([*ENGINE, "docker"])

    def versions(self) -> dict[str, str]:
        return engine_versions()

    def start(self, host: Host, images: bytes) -> None:
        start_engine(host, images)

        host.install([self.executable])
        host.write("/run/clusterd.yaml", "")
        host.start(
            self.executable,
            "server",
            "--config=/run/clusterd.yaml",
            f"--node-ip={ADDRESS}",
            f"--write-kubeconfig={KUBECONFIG}",
            *self.flags,
            CLUSTERD_CGROUP_ROOT=f"/{host.cgroup.name}",
            # The host has no logind.
            CLUSTERD_SHUTDOWN_GRACE_PERIOD="0",
        )
        self.deploy(host)

    def deploy_project(self, host: Host, name: str) -> None:
        """See ComposeStack."""
        self.ctl(host, "stack", "deploy", name, "--detach", "--compose-file=-", stdin=compose_file(SAMPLE_IMAGE))

    def ready_services(self, host: Host) -> int:
        """See ComposeStack."""
        deployments = json.loads(self.ctl(host, "get", "--raw", "/apis/apps/v1/deployments"))["items"]
        return sum(deployment["status"].get("readyReplicas", 0) for deployment in deployments)


class OneShim(Clusterd):
    """The same with one shim for all containers."""

    def __init__(self, executable: str, flags: list[str]) -> None:
        super().__init__(executable, [*flags, "--shim-grouping=node"], "one-shim", "clusterd, one shim")

    def obstacle(self) -> str | None:
        if reason := super().obstacle():
            return reason
        if b"--shim-grouping" not in subprocess.check_output([self.executable, "server", "--help"]):
            return "this clusterd has no --shim-grouping"
        if not is_at_least("dockerd", FIRST_DOCKER_WITH_SHARED_SHIMS):
            return f"containers share no shim before Docker {FIRST_DOCKER_WITH_SHARED_SHIMS}, even in a pod"
        return None


def sample_image_id(host: Host) -> str:
    """Given a name instead of an ID, each task of Swarm would first ask a registry."""
    return host.run("docker", "inspect", "--format={{.Id}}", SAMPLE_IMAGE).decode().strip()


class Swarm:
    """The Stack of a Swarm manager. Its service is on the default bridge, without a virtual address."""

    name = "swarm"
    title = "Docker Swarm"
    address = ""

    def obstacle(self) -> str | None:
        return missing([*ENGINE, "docker"])

    def versions(self) -> dict[str, str]:
        return engine_versions()

    def start(self, host: Host, images: bytes) -> None:
        start_engine(host, images)
        host.run("docker", "swarm", "init", f"--advertise-addr={ADDRESS}")

        options = ["--detach", "--no-resolve-image", "--name=sample", "--replicas=0"]
        host.run("docker", "service", "create", *options, sample_image_id(host))

    def deploy_project(self, host: Host, name: str) -> None:
        """See ComposeStack. Swarm gives each project an overlay network."""
        options = ["--resolve-image=never", "--compose-file=-"]
        host.run("docker", "stack", "deploy", *options, name, stdin=compose_file(sample_image_id(host)))

    def ready_services(self, host: Host) -> int:
        """See ComposeStack."""
        return host.run("docker", "service", "ls", "--format={{.Replicas}}").split().count(b"1/1")

    def scale(self, host: Host, replicas: int) -> None:
        host.run("docker", "service", "scale", "--detach", f"sample={replicas}")

    def replace(self, host: Host, version: str) -> None:
        options = ["--detach", "--no-resolve-image", "--update-order=start-first", f"--update-parallelism={SURGE}"]
        host.run("docker", "service", "update", *options, f"--env-add=SAMPLE_VERSION={version}", "sample")

    def ready(self, host: Host) -> int:
        return int(host.run("docker", "service", "ls", "--format={{.Replicas}}").split(b"/")[0])
