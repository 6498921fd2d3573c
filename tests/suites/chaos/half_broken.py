"""The faults of chaos.py that leave a host running, but unable to do one of its jobs."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

from faults import PAST_FAILOVER_SECONDS, Command, Fault
from harness.checks import eventually
from harness.cluster import DEV_CLUSTER, LINK, MASTERS, Cluster

TUNNEL_PORT = 8472
SMALL_MTU = 1400

STORE = '"$CLUSTERD_DATA_DIR"/store'
# Without this, a command could fill or freeze the machine's own disk.
REQUIRE_OWN_DISK = f"findmnt -no SOURCE --mountpoint {STORE} | grep -q ^/dev/loop"
THAW = f"{REQUIRE_OWN_DISK}; fsfreeze --unfreeze {STORE}"

MOVE_TO_OWN_DISK = f"""
    truncate --size 1G {STORE}.img
    mkfs.ext4 -q -m 0 -d {STORE} {STORE}.img
    find {STORE} -mindepth 1 -delete
    mount -o loop {STORE}.img {STORE}
    rmdir {STORE}/lost+found
    chmod 700 {STORE}
"""
MOVE_BACK = f"""
    cp -a {STORE} {STORE}.copy
    umount {STORE}
    mv -T {STORE}.copy {STORE}
    rm {STORE}.img
"""


def shell(host: int, script: str) -> Command:
    return ("exec", host, "sh", "-ec", script)


def guard(cluster: Cluster, host: int, script: str) -> subprocess.Popen[bytes]:
    """Starts a process that runs the script when its input ends: after a `with` block, and also if we are killed."""
    command = [str(word) for word in (DEV_CLUSTER, "--name", cluster.name, *shell(host, f"cat; {script}"))]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True)


def restart_with(cluster: Cluster, host: int, script: str) -> None:
    cluster.do("stop", host)
    cluster.do(*shell(host, script))
    cluster.do("start", host)
    eventually(cluster.leader)


@contextmanager
def own_disks(cluster: Cluster) -> Iterator[None]:
    """Puts each master's store on a loop file system. It is for one round, because a reboot would not mount it."""
    with ExitStack() as guards:
        for master in MASTERS:
            restart_with(cluster, master, MOVE_TO_OWN_DISK)
            guards.enter_context(guard(cluster, master, THAW))
        yield

    for master in MASTERS:
        restart_with(cluster, master, MOVE_BACK)


@contextmanager
def detected_addresses(cluster: Cluster) -> Iterator[None]:
    """Runs the hosts without --node-ip."""
    marker = '"$CLUSTERD_DATA_DIR"/../detects-address'
    for host in cluster.hosts:
        restart_with(cluster, host, f"touch {marker}")
    yield

    for host in cluster.hosts:
        restart_with(cluster, host, f"rm {marker}")


def full_disk(host: int) -> Fault:
    megabytes = f"$(($(df -m --output=avail {STORE} | tail -1) - 20))"
    return Fault(
        [shell(host, f"{REQUIRE_OWN_DISK}; fallocate --length {megabytes}M {STORE}/filler")],
        [shell(host, f"rm {STORE}/filler")],
        cause="StoreUnavailable: .*full",
        without_store=frozenset({host}),
        min_seconds=PAST_FAILOVER_SECONDS,
    )


def hanging_disk(host: int) -> Fault:
    return Fault(
        [shell(host, f"{REQUIRE_OWN_DISK}; fsfreeze --freeze {STORE}")],
        [shell(host, THAW)],
        cause="StoreUnavailable: .*does not answer",
        without_store=frozenset({host}),
        min_seconds=PAST_FAILOVER_SECONDS,
    )


def stopped_docker(host: int) -> Fault:
    stop = "pid=$(cat /run/docker.pid); cat /proc/$pid/cmdline >/run/docker.command; kill $pid"
    start = 'xargs -0 -a /run/docker.command setsid --fork </dev/null >>"$CLUSTERD_DATA_DIR"/../docker.log 2>&1'
    return Fault([shell(host, stop)], [shell(host, start)], cause="DockerUnavailable", without_pods=frozenset({host}))


def changed_address(host: int, *, is_fixed: bool) -> Fault:
    old = f"{LINK}.{host}/24 dev eth0"
    new = f"{LINK}.{host + 100}/24 dev eth0"
    return Fault(
        [shell(host, f"ip address delete {old}; ip address add {new}")],
        [shell(host, f"ip address delete {new}; ip address add {old}")],
        cause="address .* is gone" if is_fixed else "NodeAddressChanged",
        # The other masters know this one only by its old address.
        isolated=frozenset({host} if is_fixed and host in MASTERS else ()),
        unreachable_pods=frozenset({host}),
        has_disruptive_repair=True,
    )


def flushed_routes(host: int) -> Fault:
    return Fault([shell(host, "ip route flush proto 201")], [], cause="HostNetworkRepaired: .*routes")


def no_forwarding(host: int) -> Fault:
    inject = shell(host, "echo 0 >/proc/sys/net/ipv4/ip_forward")
    return Fault([inject], [], cause="HostNetworkRepaired: .*ip_forward")


def forward_filter(host: int) -> Fault:
    """With a reload, so that the fault is there from the start of the process."""
    table = "table inet chaos { chain forward { type filter hook forward priority 0; policy drop; }; }"
    return Fault(
        [("exec", host, "nft", table), ("reload", host)],
        [("exec", host, "nft", "delete table inet chaos")],
        cause="ForwardingUnavailable",
        unreachable_pods=frozenset({host}),
    )


def tunnel_filter(host: int, hooks: list[str], condition: str, cause: str) -> Fault:
    rule = f"udp dport {TUNNEL_PORT} {condition} drop"
    chains = "".join(f"chain {hook} {{ type filter hook {hook} priority -500; {rule}; }}; " for hook in hooks)
    return Fault(
        [("exec", host, "nft", f"table inet chaos {{ {chains}}}")],
        [("exec", host, "nft", "delete table inet chaos")],
        cause=f"PodNetworkUnavailable: .*{cause}",
        unreachable_pods=frozenset({host}),
        min_seconds=PAST_FAILOVER_SECONDS,
    )


def blocked_tunnel(host: int) -> Fault:
    return tunnel_filter(host, ["input"], "", f"{TUNNEL_PORT}/udp")


def small_path_mtu(host: int) -> Fault:
    """Like a VPN that clamps the MSS of the hosts' own connections, and silently drops other large packets."""
    return tunnel_filter(host, ["input", "output"], f"meta length > {SMALL_MTU}", "MTU")


def small_mtu(host: int) -> Fault:
    return Fault(
        [shell(host, f"ip link set eth0 mtu {SMALL_MTU}")],
        [shell(host, "ip link set eth0 mtu 1500")],
        cause="MTU",
        unreachable_pods=frozenset({host}),
    )


KINDS: dict[str, Callable[[int], Fault]] = {
    "full-disk": full_disk,
    "hanging-disk": hanging_disk,
    "docker": stopped_docker,
    "address": lambda host: changed_address(host, is_fixed=False),
    "fixed-address": lambda host: changed_address(host, is_fixed=True),
    "routes": flushed_routes,
    "forwarding": no_forwarding,
    "forward-filter": forward_filter,
    "tunnel": blocked_tunnel,
    "mtu": small_mtu,
    "path-mtu": small_path_mtu,
}

# What a round of these kinds needs before its host is chosen.
SETUPS: dict[str, Callable[[Cluster], AbstractContextManager[None]]] = {
    "full-disk": own_disks,
    "hanging-disk": own_disks,
    "address": detected_addresses,
}
