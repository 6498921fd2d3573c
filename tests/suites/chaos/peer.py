"""keepalived and HAProxy on the cluster's hosts, in front of the same pods as the ingress."""

from collections.abc import Iterator
from contextlib import contextmanager

from harness.cluster import LINK, Cluster, Host
from workload import POD_PORT

ADDRESS = f"{LINK}.203"
PORT = 8000

# Only what has no default is set. keepalived advertises every second.
KEEPALIVED = """vrrp_instance site {{
    interface eth0
    virtual_router_id 51
    priority {priority}
    virtual_ipaddress {{
        {address}/24
    }}
}}
"""
# The timeouts are those of Debian's haproxy.cfg. HAProxy checks each server every 2 s, and gives it up
# after three failures.
HAPROXY = """defaults
    mode http
    timeout connect 5000
    timeout client 50000
    timeout server 50000
listen site
    bind :{port}
{servers}
"""
DEFAULT_PRIORITY = 100


def start(cluster: Cluster, host: Host, priority: int, pods: list[str]) -> None:
    servers = "\n".join(f"    server {pod} {pod}:{POD_PORT} check" for pod in pods)
    haproxy = host.directory / "haproxy.cfg"
    haproxy.write_text(HAPROXY.format(port=PORT, servers=servers))
    cluster.do("exec", host.number, "haproxy", "-D", "-f", haproxy, "-p", "/run/haproxy.pid")

    keepalived = host.directory / "keepalived.conf"
    keepalived.write_text(KEEPALIVED.format(priority=priority, address=ADDRESS))
    cluster.do("exec", host.number, "keepalived", "--vrrp", "--use-file", keepalived, "--pid", "/run/keepalived.pid")


@contextmanager
def running(cluster: Cluster, owner: int, pods: list[str]) -> Iterator[None]:
    """Runs both programs on every host. The given host wins the election for the address."""
    for host in cluster.hosts.values():
        start(cluster, host, DEFAULT_PRIORITY + (host.number == owner), pods)

    yield

    for host in cluster.hosts.values():
        if host.is_on:
            cluster.do("exec", host.number, "sh", "-c", "kill $(cat /run/haproxy.pid /run/keepalived.pid)")
