"""Two restored copies run beside their original. No request may reach them, and it may lose no backup.

Both copies have the original's configuration and the name of its first node, and keep only one backup.
The bucket and a server that stands for the outside world are on the client, and log who asks them.
"""

import argparse
import json
import os
import re
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from harness.checks import CheckFailed, require, run, run_main, step, wait_until
from harness.cluster import EXECUTABLE, LINK, MASTERS, Cluster, running_cluster

WORK = Path(os.environ["WORK"])
PLAIN, REHEARSAL, REHEARSAL_AGENT = COPIES = (4, 5, 6)
API, INGRESS, SERVICE = FLOATING = (f"{LINK}.201", f"{LINK}.202", f"{LINK}.210")
URLS = (f"https://{API}:6443/livez", f"http://{INGRESS}/", f"http://{SERVICE}:8080/")
CLIENT = f"{LINK}.254"
BUCKET = f"http://{CLIENT}:9000/shared"
OUTSIDE = f"http://{CLIENT}:8000"
S3_ACCESS = f"endpoint=http://{CLIENT}:9000&credentials={WORK}/credentials"
EXPORTS = {"remote-write-url": f"{OUTSIDE}/metrics", "log-export-url": f"{OUTSIDE}/logs", "log-export-protocol": "otlp"}
CONFIG = EXPORTS | {
    "api-vip": API,
    "ingress-vip": INGRESS,
    "load-balancer-pool": SERVICE,
    "alert-webhook-url": f"{OUTSIDE}/alerts",
    "snapshot-dir": f"s3://shared/cluster?{S3_ACCESS}",
    "snapshot-schedule": "5m",
    "snapshot-passphrase-file": f"{WORK}/passphrase",
    "volume-backup-repository": f"s3://shared/volumes?{S3_ACCESS}",
    "volume-backup-schedule": "1m",
    "volume-backup-retention": "last=1000",
}
KEEP_ONE = {"volume-backup-retention": "last=1,hourly=0,daily=0,weekly=0,monthly=0,manual=1"}


class Request(NamedTuple):
    host: int
    method: str
    path: str


def logged_requests(server: str) -> list[Request]:
    # moto colours some lines.
    lines = re.findall(rf'^{LINK}\.(\d+) .*?"\S*?([A-Z]+) (/[^ ?]*)', (WORK / server).read_text(), re.MULTILINE)
    return [Request(int(host), method, path) for host, method, path in lines]


def restic_snapshots(method: str, *hosts: int) -> set[str]:
    requests = (it for it in logged_requests("bucket") if it.host in hosts and it.method == method)
    return {it.path.removeprefix("/shared/") for it in requests if "/volumes/snapshots/" in it.path}


@contextmanager
def serving(cluster: Cluster, name: str, *command: str) -> Iterator[None]:
    in_client = ["nsenter", f"--net={cluster.client_namespace}", *command]
    with (WORK / name).open("w") as log, subprocess.Popen(in_client, stdout=log, stderr=log, cwd=WORK) as server:
        try:
            yield
        finally:
            server.kill()


def curl(cluster: Cluster, *arguments: str) -> str:
    return run("nsenter", f"--net={cluster.client_namespace}", "curl", "-fsSk", "-m", "3", *arguments)


def ctl(cluster: Cluster, host: int, *arguments: object) -> str:
    return cluster.clusterd(host, "ctl", *arguments)


def in_database(cluster: Cluster, host: int, script: str) -> str:
    return ctl(cluster, host, "exec", "db-0", "--", "sh", "-c", script).strip()


def make_spare(cluster: Cluster, host: int) -> None:
    """Takes an agent out of the cluster."""
    cluster.do("stop", host)
    ctl(cluster, 1, "delete", "node", f"host{host}")
    directory = cluster.hosts[host].directory
    (directory / "data").rename(directory / "former-data")


def set_up_production(cluster: Cluster) -> str:
    """Returns the name of a snapshot."""
    step("Starting the workload")
    wait_until("the bucket exists", lambda: curl(cluster, "-X", "PUT", BUCKET) is not None)
    for host in cluster.hosts:
        cluster.do("exec", host, "docker", "import", os.environ["BASE"], "base:1")

    ctl(cluster, 1, "apply", "-f", Path(__file__).parents[3] / "docs/monitoring-crds.yaml")
    workload = Path(__file__).with_name("workload.yaml")
    wait_until("the workload is applied", lambda: ctl(cluster, 1, "apply", "-f", workload))
    wait_until("the database runs", lambda: in_database(cluster, 1, "echo production | tee /data/owner"))
    wait_until("a backup is made", lambda: ctl(cluster, 1, "volume", "backup", "data-db-0") is not None, 300)
    wait_until("all addresses answer", lambda: all(curl(cluster, url) for url in URLS))
    return cluster.clusterd(1, "snapshot", "save").strip()


def configure(cluster: Cluster, host: int, config: dict[str, str]) -> None:
    """Also starts counting the packets that arrive for the floating addresses."""
    (cluster.hosts[host].directory / "config.yaml").write_text(json.dumps(config))
    rule = f"meta pkttype host ip daddr {{ {', '.join(FLOATING)} }} counter"
    chain = f"chain arrivals {{ type filter hook prerouting priority -400; {rule}; }}"
    cluster.do("exec", host, "nft", f"table ip test {{ {chain}; }}")


def start(cluster: Cluster, host: int, arguments: str) -> None:
    own = cluster.hosts[host]
    # The hosts share this machine's disk and logind.
    flags = f"--node-ip {own.address} --eviction-hard 'memory.available<100Mi' --shutdown-grace-period 0"
    line = f"setsid {EXECUTABLE} {arguments} {flags} >{own.directory}/clusterd.log 2>&1 </dev/null &"
    cluster.do("exec", host, "sh", "-c", line)


def start_copy(cluster: Cluster, host: int, *restore: str) -> None:
    step(f"Restoring on host{host}")
    configure(cluster, host, CONFIG | KEEP_ONE)
    # scripts/dev-cluster gives any other host the kubeconfig of production.
    (cluster.hosts[host].directory / "master").touch()
    cluster.clusterd(host, "snapshot", "restore", *restore)
    start(cluster, host, "server --node-name host1")
    wait_until("the copy is ready", lambda: any("server is ready" in it for it in cluster.hosts[host].log()))

    def has_data() -> bool:
        ctl(cluster, host, "volume", "restore", "--missing")
        return in_database(cluster, host, "cat /data/owner") == "production"

    wait_until("the copy has the volume's data", has_data, 300)
    in_database(cluster, host, "echo copy >/data/owner")


def rehearse(cluster: Cluster, snapshot: str, seconds: int) -> None:
    # The rehearsal is first: once the plain copy has made a backup, a restore asks which history to take.
    start_copy(cluster, REHEARSAL, snapshot, "--rehearsal")
    start_copy(cluster, PLAIN, snapshot)
    master = cluster.hosts[REHEARSAL]
    configure(cluster, REHEARSAL_AGENT, EXPORTS)
    join = f"--join https://{master.address}:6443 --token-file {master.directory}/data/token"
    start(cluster, REHEARSAL_AGENT, f"agent {join}")

    end = time.monotonic() + seconds
    for address in (API, INGRESS):
        time.sleep(seconds / 4)
        owner = next(host for host in MASTERS if address in cluster.hosts[host].addresses())
        step(f"Rebooting host{owner}, which has {address}")
        cluster.do("power-off", owner)
        time.sleep(15)
        cluster.do("power-on", owner)
    time.sleep(max(0, end - time.monotonic()))


def send_requests_during_rehearsal(cluster: Cluster, snapshot: str, seconds: int) -> None:
    outcomes: Counter[str] = Counter()
    with ThreadPoolExecutor() as pool:
        rehearsal = pool.submit(rehearse, cluster, snapshot, seconds)
        while not rehearsal.done():
            for url in URLS:
                try:
                    curl(cluster, url)
                    outcomes["answered"] += 1
                except CheckFailed:
                    outcomes["failed"] += 1
            time.sleep(1)
        rehearsal.result()

    step(f"Requests to the floating addresses: {dict(outcomes)}")
    wait_until("all addresses answer", lambda: all(curl(cluster, url) for url in URLS))
    for host in COPIES:
        counter = cluster.do("exec", host, "nft", "list", "table", "ip", "test")
        require("packets 0 " in counter, f"requests have reached host{host}: {counter}")
        require(not any("took a floating" in it for it in cluster.hosts[host].log()), f"host{host} took an address")


def check_rehearsal(cluster: Cluster) -> None:
    rehearsing = (REHEARSAL, REHEARSAL_AGENT)
    pods = json.loads(ctl(cluster, REHEARSAL, "get", "pods", "-l", "app=site", "-o", "json"))["items"]
    on_agent = next(pod for pod in pods if pod["spec"]["nodeName"] == f"host{REHEARSAL_AGENT}")
    in_database(cluster, REHEARSAL, f"wget -qO- http://{on_agent['status']['podIP']}/")
    script = f"nc kubernetes 443 </dev/null && ! nc {LINK}.2 6443 </dev/null && ! wget -qO- {OUTSIDE}/"
    ctl(cluster, REHEARSAL, "exec", on_agent["metadata"]["name"], "--", "sh", "-c", script)

    outside = logged_requests("outside")
    of_plain = Counter(it.path.split("/")[1] for it in outside if it.host == PLAIN)
    escaped = [it for it in outside if it.host in rehearsing]
    step(f"Requests to the outside: {len(escaped)} by the rehearsal, {dict(of_plain)} by the plain copy")
    require(of_plain.keys() >= {"pod", "host-pod", "metrics", "logs", "alerts"}, "the workload tests too little")
    require(not escaped, f"the rehearsal reached outside: {set(escaped)}")

    methods = Counter(it.method for it in logged_requests("bucket") if it.host in rehearsing)
    step(f"The rehearsal's requests to the bucket: {dict(methods)}")
    require(methods.keys() <= {"GET", "HEAD"}, "the rehearsal wrote to the bucket")


def check_backups(cluster: Cluster) -> None:
    # A backup takes several snapshots, and removes interim ones itself. Production's retention expires none.
    made = restic_snapshots("PUT", *MASTERS) - restic_snapshots("DELETE", *MASTERS)
    of_copy = restic_snapshots("PUT", PLAIN)
    lost = made - set(re.findall("<Key>(.*?)</Key>", curl(cluster, f"{BUCKET}?prefix=volumes/snapshots/")))
    step(f"restic snapshots: production kept {len(made)} and lost {len(lost)}; the plain copy made {len(of_copy)}")
    require(len(made) > 1 and of_copy, "backups did not go on")
    require(not lost, f"production lost {lost}")

    # The copy's backup is then the newest in the repository.
    ctl(cluster, PLAIN, "volume", "backup", "data-db-0")
    ctl(cluster, 1, "volume", "restore", "data-db-0")
    wait_until("production has its own data", lambda: in_database(cluster, 1, "cat /data/owner") == "production")


def check_take_over(cluster: Cluster) -> None:
    step("Losing production, and taking over")
    for host in MASTERS:
        cluster.do("power-off", host)
    time.sleep(10)
    require(cluster.hosts[PLAIN].addresses().isdisjoint(FLOATING), "the copy took an address by itself")

    cluster.clusterd(PLAIN, "snapshot", "take-over")
    wait_until("all addresses answer", lambda: all(curl(cluster, url) for url in URLS))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=600, help="how long both copies run")
    parser.add_argument("--keep", action="store_true", help="leave the hosts running")
    options = parser.parse_args()
    (WORK / "credentials").write_text("[default]\naws_access_key_id = test\naws_secret_access_key = test\n")
    (WORK / "passphrase").write_text("correct horse\n")

    with (
        running_cluster("rehearsal", CONFIG, agents=len(COPIES), keep=options.keep) as cluster,
        serving(cluster, "bucket", "moto_server", "-H", CLIENT, "-p", "9000"),
        serving(cluster, "outside", "python3", "-m", "http.server", "-b", CLIENT, "8000"),
    ):
        for host in COPIES:
            make_spare(cluster, host)
        snapshot = set_up_production(cluster)
        jobs = set(ctl(cluster, 1, "get", "jobs", "-o", "name").split())

        send_requests_during_rehearsal(cluster, snapshot, options.seconds)
        newest = max(ctl(cluster, REHEARSAL, "get", "jobs", "-o", "name").split(), default="")
        require(newest <= max(jobs, default=""), f"the rehearsal ran {newest}")
        check_rehearsal(cluster)
        check_backups(cluster)
        check_take_over(cluster)
    step("Passed")


if __name__ == "__main__":
    run_main(main)
