"""The steps and checks of scripts/upgrade-test. Runs as root in the first host's network namespace."""

import filecmp
import itertools
import json
import re
import sys
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

from features import LEDGER, Ledger, check_addresses, container_root, request_sites
from harness import checks
from harness.checks import CheckFailed, eventually, require, run_main, step
from harness.cluster import EXECUTABLE, Cluster
from harness.health import require_healthy
from harness.web import Server

CLUSTER = Cluster(sys.argv[1], hosts=5)
OLD, NEW = sys.argv[2], str(EXECUTABLE)
HERE = Path(__file__).parent
MASTERS, AGENTS = [1, 2, 3], [4, 5]
HOSTS = MASTERS + AGENTS
NODE_PORT = 30080
NAMESPACE = "/api/v1/namespaces/default"
VOLUME_NAMESPACE = "/api/v1/namespaces/volume"
VOLUME_HOST = 4
WAIT_SECONDS = 180
READY_LOG_LINE = re.compile(rb"(server|agent) is ready|ready after")

wait_until = partial(checks.wait_until, seconds=WAIT_SECONDS)


def host_dir(host: int) -> Path:
    return CLUSTER.hosts[host].directory


def on_host(host: int, *command: str, stdin: str = "") -> str:
    return CLUSTER.do("exec", host, *command, stdin=stdin)


def ctl(line: str, stdin: str = "") -> str:
    return on_host(1, NEW, "ctl", *line.split(), stdin=stdin)


def api(master: int, path: str, body: object = None) -> Any:
    return json.loads(CLUSTER.server(master, timeout=30).fetch(path, body))


class Load:
    """Writes through every master and requests the Service through every node and address, until it is stopped."""

    def __init__(self) -> None:
        self.acknowledged: dict[int, list[str]] = {master: [] for master in MASTERS}
        self.responses = 0
        self.failed_requests: list[str] = []
        self.stopping = threading.Event()
        self.threads = [threading.Thread(target=self.write, args=[one], daemon=True) for one in MASTERS]
        self.threads.append(threading.Thread(target=self.request_service, daemon=True))
        self.threads.append(threading.Thread(target=self.request_floating_addresses, daemon=True))
        for thread in self.threads:
            thread.start()

    def write(self, master: int) -> None:
        for number in itertools.count():
            if self.stopping.wait(0.1):
                return
            name = f"write-{master}-{number}"
            body = {"metadata": {"name": name, "labels": {"load": "true"}}, "data": {"value": name}}
            try:
                api(master, f"{NAMESPACE}/configmaps", body)
            except CheckFailed:
                continue  # The write may or may not have happened.
            self.acknowledged[master].append(name)

    def request_service(self) -> None:
        for host in itertools.cycle(HOSTS):
            if self.stopping.wait(0.02):
                return

            response = Server(CLUSTER.hosts[host].address, NODE_PORT, timeout=10).send("GET", "/")
            if response.status:
                self.responses += 1
            else:
                self.failed_requests.append(f"{time.strftime('%T', time.gmtime())} host{host}: {response.text}")

    def request_floating_addresses(self) -> None:
        while not self.stopping.wait(0.3):
            try:
                request_sites(CLUSTER)
            except CheckFailed as error:
                self.failed_requests.append(f"{time.strftime('%T', time.gmtime())} {error}")

    def names(self) -> set[str]:
        return set().union(*self.acknowledged.values())

    def wait_for_writes(self) -> None:
        before = {master: len(names) for master, names in self.acknowledged.items()}
        wait_until(
            "every master accepts writes",
            lambda: all(len(self.acknowledged[master]) >= before[master] + 10 for master in MASTERS),
        )

    def check(self) -> None:
        names = self.names()
        for master in MASTERS:
            lost = names - stored_writes(master)
            require(not lost, f"host{master} lost acknowledged writes: {sorted(lost)[:10]}")
        require(not self.failed_requests, f"requests to the Service failed: {self.failed_requests[:10]}")
        require(all(thread.is_alive() for thread in self.threads), "the load has ended")
        print(f"{len(names)} acknowledged writes are on every master; the Service answered {self.responses} times")

    def stop(self) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join()


def stored_writes(master: int) -> set[str]:
    items = api(master, f"{NAMESPACE}/configmaps?labelSelector=load")["items"]
    return {item["data"]["value"] for item in items}


def pods(namespace: str = NAMESPACE) -> Any:
    return api(1, f"{namespace}/pods")["items"]


def running_containers() -> set[str]:
    """Identifies every running container by its host, ID and start time, and every pod by its UID."""
    found = set()
    inspect = "docker ps -q | xargs -r docker inspect --format '{{.Name}} {{.Id}} {{.State.StartedAt}}'"
    for host in HOSTS:
        found |= {f"host{host} {line}" for line in on_host(host, "sh", "-c", inspect).splitlines()}
    for pod in pods():
        restarts = sum(status["restartCount"] for status in pod["status"].get("containerStatuses", []))
        found.add(f"pod {pod['metadata']['uid']} {pod['status'].get('podIP')} restarts={restarts}")

    # The ledger fails over, and checks its own container.
    return {line for line in found if LEDGER not in line}


def require_same_containers(expected: set[str]) -> None:
    found = running_containers()
    require(found == expected, f"gone: {sorted(expected - found)}; new: {sorted(found - expected)}")


def container_roots(namespace: str = NAMESPACE) -> list[Path]:
    return [container_root(CLUSTER, pod) for pod in pods(namespace)]


def set_volume_sources(value: str) -> None:
    items = [
        {"apiVersion": "v1", "kind": kind, "metadata": {"name": "web"}, field: {"value": value}}
        for kind, field in [("Secret", "stringData"), ("ConfigMap", "data")]
    ]
    ctl("apply -f -", "\n---\n".join(json.dumps(item) for item in items))


def create_pods(name: str) -> None:
    ctl("apply -f -", (HERE / "workload.yaml").read_text().replace("NAME", name))
    ctl(f"rollout status daemonset/{name} --timeout={WAIT_SECONDS}s")
    require(sum(pod["metadata"]["labels"]["set"] == name for pod in pods()) == len(HOSTS), "pods are missing")
    for root in container_roots():
        for volume in ["disk", "memory"]:
            (root / volume / "file").write_text("kept")


def check_pods_work(phase: str) -> None:
    """Checks the volumes, logs, exec, DNS and readiness of pods that another release may have started."""
    set_volume_sources(phase)
    roots = container_roots()
    files = [root / volume / "value" for root in roots for volume in ["secret", "config"]]
    wait_until("pods see the new Secret and ConfigMap", lambda: all(f.read_text() == phase for f in files))
    for root in roots:
        for volume in ["disk", "memory"]:
            require((root / volume / "file").read_text() == "kept", f"{root / volume} has changed")
        require((root / "var/run/secrets/kubernetes.io/serviceaccount/token").read_text(), "no token")
    for pod in pods():
        name = pod["metadata"]["name"]
        require("listening" in ctl(f"logs {name}"), f"{name} has lost its log")
        require(" v1" in ctl(f"exec {name} -- /sample get http://web.default"), f"{name} got no response")
    ctl(f"wait pods --all --for=condition=Ready --timeout={WAIT_SECONDS}s")


def start_database() -> None:
    ctl("apply -f -", (HERE / "volume.yaml").read_text())
    ctl("-n volume scale deployment database --replicas=1")


def database_file() -> Path:
    """Waits for the pod of volume.yaml, and returns a file in its volume."""
    ctl(f"-n volume rollout status deployment/database --timeout={WAIT_SECONDS}s")
    return container_roots(VOLUME_NAMESPACE)[0] / "data/rows"


def stop_database() -> None:
    ctl("-n volume scale deployment database --replicas=0")
    wait_until("the database has stopped", lambda: not pods(VOLUME_NAMESPACE))


def check_volume_is_kept() -> None:
    start_database()
    require(database_file().read_text() == "kept", "the volume's data has changed")
    stop_database()


def check_volume_is_guarded() -> None:
    """A volume that only the old release has used must not be replaced by an empty one."""
    directory = next((host_dir(VOLUME_HOST) / "data").rglob("rows")).parent
    moved = directory.rename(host_dir(VOLUME_HOST) / "moved-volume")

    start_database()
    wait_until("the data is reported missing", lambda: "VolumeDataMissing" in ctl("-n volume get events"))
    require(pods(VOLUME_NAMESPACE)[0]["status"]["phase"] == "Pending", "the database has started without its data")

    moved.rename(directory)
    check_volume_is_kept()


class Telemetry:
    """Metrics and logs that the old release has stored, and that no release can collect again."""

    def __init__(self) -> None:
        wait_until("every node has metrics", lambda: len(self.read_samples(time.time() - 15)) == len(HOSTS))

        # A scrape that is still running could add a sample to the last seconds.
        self.until = time.time() - 15
        self.samples = self.read_samples(self.until)
        self.lines = stored_database_log()
        require(self.lines, "the log of the deleted database pod is not stored")

    @staticmethod
    def read_samples(until: float) -> dict[str, object]:
        path = f"/clusterd/v1/prometheus/api/v1/query?query=node_load1%5B1h%5D&time={until:.3f}"
        return {series["metric"]["instance"]: series["values"] for series in api(1, path)["data"]["result"]}

    def check(self) -> None:
        wait_until("the old samples are all there", lambda: self.read_samples(self.until) == self.samples)
        wait_until("the old log lines are all there", lambda: self.lines <= stored_database_log())
        print("The metrics of every node and the log of a deleted pod are unchanged")


def stored_database_log() -> set[str]:
    return {line for line in ctl("search listening -n volume").splitlines() if "database" in line}


def start(host: int, executable: str) -> None:
    log = host_dir(host) / "clusterd.log"
    offset = log.stat().st_size
    CLUSTER.do("start", host, wrapper=("env", f"CLUSTERD_BIN={executable}"))
    wait_until(f"host{host} is ready", lambda: READY_LOG_LINE.search(log.read_bytes()[offset:]))


def change_release(executable: str, load: Load) -> None:
    arguments = [NEW, "--unsigned"] if executable == NEW else ["rollback"]
    print(on_host(1, "clusterd", "upgrade", *arguments))
    for host in CLUSTER.hosts.values():
        require(filecmp.cmp(host.clusterd / "exe", executable, shallow=False), f"{host.name} does not run {executable}")

    load.wait_for_writes()
    check_addresses(CLUSTER)


def start_features() -> Ledger:
    ctl("apply -f -", (HERE / "features.yaml").read_text())
    eventually(lambda: check_addresses(CLUSTER))
    return Ledger(CLUSTER)


def restore_upgrade_snapshot() -> None:
    """Follows docs/reference/upgrades.md, with the oldest snapshot of the first master."""
    data = host_dir(1) / "data"
    snapshots = sorted((data / "upgrade-snapshots").iterdir())
    # `clusterd upgrade` saves one, and so does the master at its first start with each other release.
    require(len(snapshots) == 3, f"unexpected upgrade snapshots: {snapshots}")
    for master in MASTERS:
        CLUSTER.do("stop", master)
        (host_dir(master) / "data/store").rename(host_dir(master) / "old-store")
    passphrase = str(data / "pki/snapshot-passphrase")
    on_host(1, OLD, "snapshot", "restore", str(snapshots[0]), "--passphrase-file", passphrase)
    for master in MASTERS:
        # Without a token file, dev-cluster creates a new token.
        (host_dir(master) / "token").unlink(missing_ok=True)
        start(master, OLD)


def main() -> None:
    step("Starting pods and load on the old release")
    set_volume_sources("initial")
    create_pods("old")
    start_database()
    database_file().write_text("kept")
    wait_until("the database's log is stored", stored_database_log)
    stop_database()

    ledger = start_features()
    telemetry = Telemetry()
    old_containers = running_containers()
    load = Load()
    load.wait_for_writes()
    before_upgrade = set(load.acknowledged[1])

    step("Upgrading")
    change_release(NEW, load)
    check_pods_work("upgraded")
    telemetry.check()
    # This comes before the missing volume, which must raise an alert.
    require_healthy(CLUSTER)
    check_volume_is_guarded()
    ledger.check("upgraded")
    require_same_containers(old_containers)
    load.check()
    after_upgrade = load.acknowledged[1][-1]
    create_pods("new")
    all_containers = running_containers()

    step("Rolling back")
    change_release(OLD, load)
    check_pods_work("rolled-back")
    telemetry.check()
    check_volume_is_kept()
    ledger.check("rolled-back")
    require_same_containers(all_containers)
    load.check()
    load.stop()

    step("Restoring the upgrade snapshot on the old release")
    restore_upgrade_snapshot()
    for master in MASTERS:
        stored = stored_writes(master)
        require(before_upgrade <= stored, f"host{master} lacks writes from before the upgrade")
        require(after_upgrade not in stored, f"host{master} has writes from after the upgrade")
    wait_until("only the pods from before the upgrade run", lambda: running_containers() == old_containers)
    check_pods_work("restored")
    eventually(lambda: check_addresses(CLUSTER))
    require_same_containers(old_containers)
    step("Passed")


if __name__ == "__main__":
    run_main(main)
