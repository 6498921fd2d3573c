"""Steps the clocks of a cluster through two years, and checks after each step that the cluster has caught up.

This program has the master's wall clock, so `time.time()` is the cluster's date.
"""

import json
import re
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlencode

from acme_server import SITE_NAME, AcmeServer, decode
from harness.checks import CheckFailed, require, run, run_main, step
from harness.cluster import API_PORT, Cluster, Host
from harness.health import problems
from harness.web import Server

DAY_SECONDS = 86_400
# Each step ends in the last third of an ACME certificate's 90 days, and none skips the last third of a host's year.
STEP_DAYS = 73
LAST_DAY = 730
# This agent is turned off 24 days before it would renew its certificate, which expires on day 365.
ABSENT_HOST = 3
OFF_AFTER_DAY = 219
ON_AT_DAY = 438
# As in the configuration that `run` writes: the number of snapshots, and of months with a backup.
RETAINED = 3
CATCH_UP_SECONDS = 240
# After a step of the cluster's time, no alert ends for this long. That includes those about the absent agent.
ALERT_HOLD_SECONDS = 300
POLL_SECONDS = 5

EVENTS = "/api/v1/namespaces/default/events"
PROMETHEUS = "/clusterd/v1/prometheus/api/v1"


def wait_for(*checks: Callable[[], None], seconds: float = CATCH_UP_SECONDS) -> None:
    """Repeats each check until it has passed once. At the deadline, it reports all that have not."""
    began = time.monotonic()
    waiting = dict.fromkeys(checks, "")
    while True:
        for check in list(waiting):
            try:
                check()
            except (CheckFailed, OSError) as failure:
                waiting[check] = f"{check.__name__}: {failure}"
            else:
                del waiting[check]
                print(f"    {time.monotonic() - began:3.0f} s {check.__name__}")

        if not waiting:
            return
        require(time.monotonic() - began < seconds, "\n".join(waiting.values()))
        time.sleep(POLL_SECONDS)


class Calendar:
    """The cluster, the days that it has seen, and the checks of what it must have done by the last of them."""

    def __init__(self, cluster: Cluster, work: Path, acme: AcmeServer) -> None:
        self.cluster = cluster
        self.work = work
        self.acme = acme
        self.began = time.time()
        self.days: list[int] = []
        self.pod_tokens: dict[int, str] = {}
        self.old_files: set[Path] = set()

    @property
    def today(self) -> int:
        return self.days[-1]

    @property
    def running(self) -> list[int]:
        return [host.number for host in self.cluster.hosts.values() if host.is_on]

    def day_of(self, seconds: float) -> int:
        return round((seconds - self.began) / DAY_SECONDS)

    def ctl(self, *arguments: str) -> str:
        return self.cluster.clusterd(1, "ctl", *arguments)

    def restic(self, *arguments: str) -> str:
        repository = [f"--repo={self.work}/repository", f"--password-file={self.work}/password"]
        return run("restic", *repository, "--no-cache", "--no-lock", *arguments)

    def go_to(self, day: int) -> None:
        """Steps all clocks, and leaves the day's number in the volume and in an event."""
        step(f"Day {day}")
        self.ctl("exec", "diary", "--", "sh", "-c", f"echo {day} >>/data/days")
        for host in self.cluster.hosts:
            self.cluster.do("clock", host, day * DAY_SECONDS)
        self.days.append(day)

        # The master renews the administrator's certificate, so it must be read again.
        vars(self.cluster).pop("admin_tls", None)
        event = {
            "metadata": {"name": f"day-{day}"},
            "involvedObject": {"kind": "Pod", "namespace": "default", "name": "diary"},
            "reason": "NewDay",
            "message": f"day {day}",
            "lastTimestamp": f"{datetime.now(UTC):%FT%TZ}",
        }
        self.cluster.api(EVENTS, event)

    def certificates_are_valid(self) -> None:
        for host in self.running:
            # This also fails for a certificate with less than 90 days left.
            self.cluster.clusterd(host, "certificate", "check")
            self.cluster.server(host, 10250).fetch("/healthz")

    def site_has_new_certificate(self) -> None:
        count = len(self.acme.certificates)
        require(count == len(self.days), f"{count} certificates were issued for the days {self.days}")

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(self.work / "ca.crt")
        newest = ssl.PEM_cert_to_DER_cert(self.acme.certificates[-1])
        for host in self.running:
            tcp = socket.create_connection((self.cluster.hosts[host].address, 443), timeout=10)
            with tls.wrap_socket(tcp, server_hostname=SITE_NAME) as connection:
                require(connection.getpeercert(binary_form=True) == newest, f"host{host} serves an old certificate")
                connection.sendall(f"GET / HTTP/1.1\r\nHost: {SITE_NAME}\r\n\r\n".encode())
                response = connection.recv(1000)
                require(response.startswith(b"HTTP/1.1 200"), f"host{host} responds with {response!r}")

    def pod_tokens_last_a_year(self) -> None:
        newest = self.ctl("exec", "diary", "--", "cat", "/var/run/secrets/kubernetes.io/serviceaccount/token")
        issued = self.day_of(json.loads(decode(newest.split(".")[1]))["iat"])
        require(issued == self.today, f"the pod still has the token of day {issued}")
        self.pod_tokens[issued] = newest

        api = Server(self.cluster.hosts[1].address, API_PORT, self.cluster.anonymous_tls())
        for day, token in self.pod_tokens.items():
            status = api.send("GET", "/api", headers={"Authorization": f"Bearer {token}"}).status
            require(status == (200 if self.today - day < 365 else 401), f"the token of day {day} gets {status}")

    def join_token_lasts_a_day(self) -> None:
        tokens = self.cluster.clusterd(1, "token", "list")
        require(("installation" in tokens) == (self.today == 0), f"the join tokens are:\n{tokens}")

    def events_expire(self) -> None:
        events = self.cluster.api(f"{EVENTS}?fieldSelector=reason%3DNewDay")["items"]
        messages = [event["message"] for event in events]
        require(messages == [f"day {self.today}"], f"the API has the events {messages}")

    def logs_expire(self) -> None:
        query = urlencode({"query": "reason:NewDay", "start": int(self.began)})
        entries = self.cluster.api(f"/clusterd/v1/logs/search?{query}")["entries"]
        days = {self.day_of(datetime.fromisoformat(entry["time"]).timestamp()) for entry in entries}
        require(days == {self.today}, f"a search finds entries of the days {sorted(days)}")

    def nodes_with_samples(self, selector: str) -> set[str]:
        query = urlencode({"query": f"count_over_time(node_memory_MemTotal_bytes{selector})"})
        return {it["metric"]["node"] for it in self.cluster.api(f"{PROMETHEUS}/query?{query}")["data"]["result"]}

    def metrics_expire(self) -> None:
        current = self.nodes_with_samples("[1h]")
        require(current == {f"host{host}" for host in self.running}, f"only {sorted(current)} have today's samples")
        old = self.nodes_with_samples(f"[{LAST_DAY}d] offset 8d")
        require(not old, f"{sorted(old)} have samples that are past the retention")

    def note_old_files(self) -> None:
        for pattern in ("monitoring/*.wal", "monitoring/*.blocks", "logs/*.blocks"):
            self.old_files.update(self.cluster.directory.glob(f"hosts/*/data/{pattern}"))

    def old_files_are_deleted(self) -> None:
        """Queries hide what has expired, so they cannot show that the disk space is free again."""
        folders = {file.parent.name for file in self.old_files}
        require(folders == {"monitoring", "logs"}, f"the first year had files only in {folders}")
        left = sorted(str(file) for file in self.old_files if file.exists())
        require(not left, f"these files of the first year are left: {left}")

    def snapshots_rotate(self) -> None:
        times = re.findall(r"\d{8}T\d{6}Z", self.cluster.clusterd(1, "snapshot", "ls"))
        days = sorted(self.day_of(datetime.fromisoformat(text).timestamp()) for text in times)
        require(days == self.days[-RETAINED:], f"there are cluster snapshots of the days {days}")

    def backups(self) -> dict[int, str]:
        """Returns the ID of each day's last backup in the repository."""
        by_day = {}
        for snapshot in json.loads(self.restic("snapshots", "--json")):
            if "provisional" not in (snapshot["hostname"], *snapshot["tags"]):
                # An old restic cannot change a snapshot's time, so clusterd puts it in a tag.
                tagged = (tag.removeprefix("time=") for tag in snapshot["tags"] if tag.startswith("time="))
                made = datetime.fromisoformat(next(tagged, snapshot["time"]))
                by_day[self.day_of(made.timestamp())] = snapshot["id"]
        return by_day

    def volume_is_backed_up(self) -> None:
        backups = self.backups()
        # An expired backup stays in the repository until the next daily pruning, which may be in the next step.
        expected = (self.days[-RETAINED:], self.days[-RETAINED - 1 :])
        require(sorted(backups) in expected, f"there are backups of the days {sorted(backups)}")
        days = self.restic("dump", backups[self.today], "/volume/days").split()
        require(days == list(map(str, self.days)), f"today's backup has the days {days}")

    def expired_agent_has_renewed(self) -> None:
        events = self.cluster.api(f"{EVENTS}?fieldSelector=reason%3DExpiredCertificateRenewed")["items"]
        nodes = {event["involvedObject"]["name"] for event in events}
        require(nodes == {f"host{ABSENT_HOST}"}, f"the nodes with ExpiredCertificateRenewed are {sorted(nodes)}")

    def cluster_is_healthy(self) -> None:
        found = problems(self.cluster)
        require(not found, f"status shows {found}")
        alerts = self.cluster.api(f"{PROMETHEUS}/alerts")["data"]["alerts"]
        require(not alerts, f"these alerts are pending or firing: {alerts}")
        self.ctl("rollout", "status", "daemonset/site", "--timeout=10s")

    def catch_up(self) -> None:
        wait_for(
            self.certificates_are_valid,
            self.site_has_new_certificate,
            self.pod_tokens_last_a_year,
            self.join_token_lasts_a_day,
            self.events_expire,
            self.logs_expire,
            self.metrics_expire,
            self.snapshots_rotate,
            self.volume_is_backed_up,
        )


def skip_settling_day(cluster: Cluster, host: Host) -> None:
    """After a step of the clock, a host deletes no history for a day of monotonic time, which we cannot shift."""
    cluster.do("stop", host.number)
    file = host.directory / "data/time.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"unsettledSeconds": 0}))
    cluster.do("start", host.number)


def main() -> None:
    cluster = Cluster(sys.argv[1], 3, masters=1)
    work = Path(sys.argv[2])
    acme = AcmeServer(work, cluster.hosts[2].address)
    threading.Thread(target=acme.serve_forever, daemon=True).start()
    calendar = Calendar(cluster, work, acme)
    calendar.ctl("wait", "pod/diary", "--for=condition=Ready", "--timeout=180s")

    # As after a real installation, the agent is left with a token of 24 hours, with which it cannot join again.
    token = cluster.clusterd(1, "token", "create", "--description", "installation")
    (cluster.hosts[ABSENT_HOST].directory / "token").write_text(token)
    # Docker would inherit this program's clock.
    with_real_clock = ("env", "--unset=LD_PRELOAD")

    for day in range(0, LAST_DAY + 1, STEP_DAYS):
        calendar.go_to(day)
        if day == ON_AT_DAY:
            cluster.do("power-on", ABSENT_HOST, wrapper=with_real_clock)
            wait_for(calendar.expired_agent_has_renewed)
        calendar.catch_up()
        if day <= 365:
            calendar.note_old_files()
        if day == OFF_AFTER_DAY:
            cluster.do("power-off", ABSENT_HOST)

    wait_for(calendar.cluster_is_healthy, seconds=ALERT_HOLD_SECONDS + CATCH_UP_SECONDS)
    calendar.restic("check", "--read-data")
    step(f"The cluster is healthy after {LAST_DAY} days")

    step("Expired files are deleted once the clock has settled")
    for host in cluster.hosts.values():
        skip_settling_day(cluster, host)
    wait_for(calendar.old_files_are_deleted)

    step("A new host joins with the master's permanent token")
    cluster.do("add", wrapper=with_real_clock)
    wait_for(calendar.cluster_is_healthy)
    step("All checks passed")


if __name__ == "__main__":
    run_main(main)
