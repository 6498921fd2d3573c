"""The faults of chaos.py that a host must serve through: a wrong clock, a hung disk, a blocked log and a prune.

Each is a context manager that prepares the host, yields the fault, and cleans up after the repair.
"""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

from clients import CLUSTER_DNS, Http
from faults import Fault
from half_broken import guard, restart_with, shell
from harness.checks import eventually, require
from harness.cluster import MASTERS, Cluster, Host
from workload import (
    API_ADDRESS,
    LOAD_BALANCER_PORTS,
    controller,
    create,
    ingress,
    service,
)

# The site's checks count all pods of the default namespace, and all sample servers without an argument.
NAMESPACE = "disturbances"
SERVER = {"name": "server", "image": "clusterd/sample:v1", "command": ["/sample", "serve"]}

# This alert fires for each host whose samples are current. Its range is shorter than a round, unlike the usual
# lookback of five minutes, so that it ends if a fault hides those samples.
CANARY = {"alert": "Canary", "expr": "max by (node) (present_over_time(node_memory_MemTotal_bytes[80s]))"}
PAST_CANARY_SECONDS = 100

DATA = '"$CLUSTERD_DATA_DIR"'
# Without this, a command could freeze the machine's own disk.
REQUIRE_OWN_DISK = f"findmnt -no SOURCE --mountpoint {DATA} | grep -q ^/dev/loop"
THAW = f"{REQUIRE_OWN_DISK}; fsfreeze --unfreeze {DATA}"

# The next clusterd opens a pipe in place of its log. The reader then puts the file back, and copies to it.
LOG_THROUGH_PIPE = f"""
    cd {DATA}/..
    mv clusterd.log file.log
    mkfifo clusterd.log
    setsid sh -c 'exec <clusterd.log; mv file.log clusterd.log; exec cat >>clusterd.log' >/dev/null 2>&1 &
    echo $! >/run/log-reader.pid
"""
# dd fails once the pipe is full. clusterd then has two things to log: a repair, and a DNS query that it cannot forward.
BLOCK_LOG = rf"""
    reader=$(cat /run/log-reader.pid)
    kill -STOP $reader
    yes '' | dd of=/proc/$reader/fd/0 bs=1 oflag=nonblock 2>&1 | grep -q 'temporarily unavailable'
    echo 0 >/proc/sys/net/ipv4/ip_forward
    printf '\0\1\1\0\0\1\0\0\0\0\0\0\7outside\7example\0\0\1\0\1' | socat -u - UDP:{CLUSTER_DNS}:53
"""


def prepare(cluster: Cluster) -> None:
    cluster.kubectl("create", "namespace", NAMESPACE)
    metadata = {"name": "canary", "labels": {"clusterd.io/rules": "true"}}
    data = {"rules.yaml": json.dumps({"groups": [{"name": "canary", "interval": "5s", "rules": [CANARY]}]})}
    create(cluster, [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}], "kube-system")


def firing_alerts(cluster: Cluster) -> list[Any]:
    response = json.loads(cluster.kubectl_at(API_ADDRESS, "get", "--raw", "/clusterd/v1/prometheus/api/v1/alerts"))
    return [alert for alert in response["data"]["alerts"] if alert["state"] == "firing"]


def canaries(cluster: Cluster) -> dict[str, str]:
    """Returns since when each host's canary has fired. That time changes if the alert ends, however briefly."""
    alerts = [alert for alert in firing_alerts(cluster) if alert["labels"]["alertname"] == CANARY["alert"]]
    since = {alert["labels"]["node"]: alert["activeAt"] for alert in alerts}
    require(len(since) == len(cluster.hosts), f"the canary alert fires only for {sorted(since)}")
    return since


@contextmanager
def stepped_clock(seconds: int, _: Cluster, host: Host) -> Iterator[Fault]:
    yield Fault(
        [("clock", host.number, seconds)],
        [("clock", host.number, 0)],
        condition="ClockSkewed",
        cause="clock",
        without_store=frozenset({host.number}) & frozenset(MASTERS),
        min_seconds=PAST_CANARY_SECONDS,
    )


@contextmanager
def hung_disk_during_rollout(cluster: Cluster, host: Host) -> Iterator[Fault]:
    """Replaces a second site's only pod, on host1. The agent's ingress must follow without its disk."""
    cluster.do("own-disk", host.number)
    deployment = controller("Deployment", "web", {})
    pod = deployment["spec"]["template"]["spec"]
    pod["nodeName"] = "host1"
    pod["containers"][0] |= SERVER
    request = Http(host.address, host="rollout.example.test")
    create(cluster, [deployment, service("web", LOAD_BALANCER_PORTS["web"]), ingress(request.host)], NAMESPACE)

    rollout = ("exec", 1, "clusterd", "ctl", "--namespace", NAMESPACE, "rollout")
    wait_for_rollout = (*rollout, "status", "deployment/web", "--timeout=60s")
    cluster.do(*wait_for_rollout)

    with guard(cluster, host.number, THAW):
        freeze = shell(host.number, f"{REQUIRE_OWN_DISK}; fsfreeze --freeze {DATA}")
        yield Fault(
            [freeze, (*rollout, "restart", "deployment/web"), wait_for_rollout],
            [shell(host.number, THAW)],
            condition="DiskStalled",
            cause="disk",
            direct_request=request,
            min_seconds=PAST_CANARY_SECONDS,
        )
    cluster.kubectl("delete", "--namespace", NAMESPACE, "deployment,service,ingress", "web")


@contextmanager
def blocked_log(cluster: Cluster, host: Host) -> Iterator[Fault]:
    restart_with(cluster, host.number, LOG_THROUGH_PIPE)
    yield Fault(
        [shell(host.number, BLOCK_LOG)],
        [shell(host.number, "kill -CONT $(cat /run/log-reader.pid)")],
        condition="LogBlocked",
        cause="log|standard error",
        min_seconds=PAST_CANARY_SECONDS,
    )


@contextmanager
def prune(cluster: Cluster, host: Host) -> Iterator[Fault]:
    """Makes Docker forget the finished container of a pod that still runs."""
    url = f"http://web.default.svc.cluster.local:{LOAD_BALANCER_PORTS['web']}/"
    once = SERVER | {"name": "once", "command": ["/sample", "get", url]}
    spec = {"nodeName": host.name, "restartPolicy": "Never", "containers": [once, SERVER]}
    name = f"half-finished-{time.monotonic_ns()}"
    create(cluster, [{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}], NAMESPACE)

    def ending() -> Any:
        statuses = cluster.get(f"/api/v1/namespaces/{NAMESPACE}/pods/{name}")["status"].get("containerStatuses")
        require(statuses and "terminated" in statuses[0]["state"], f"the first container has not ended: {statuses}")
        return statuses[0]["state"]["terminated"]

    def require_forgotten() -> None:
        commands = cluster.do("exec", host.number, "docker", "ps", "--all", "--no-trunc", "--format={{.Command}}")
        require(url not in commands, "the finished container was not pruned, or has run again")
        require(ending() == before, f"the finished container's status changed from {before} to {ending()}")

    eventually(ending)
    before = ending()
    inject = ("exec", host.number, "docker", "system", "prune", "--force")
    yield Fault([inject], [], is_seamless=True, last_check=require_forgotten)
    cluster.kubectl("delete", "--namespace", NAMESPACE, "pod", name, "--wait=false")


KINDS: dict[str, Callable[[Cluster, Host], AbstractContextManager[Fault]]] = {
    "clock-behind": partial(stepped_clock, -7 * 60),
    # Further than the retention of metrics and logs.
    "clock-ahead": partial(stepped_clock, 30 * 86_400),
    "agent-disk": hung_disk_during_rollout,
    "blocked-log": blocked_log,
    "prune": prune,
}
