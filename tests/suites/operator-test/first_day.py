"""The steps and checks of the operator test. Runs as root in the first host's network namespace."""

import json
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from harness.checks import eventually, require, run_main, step, wait_until
from harness.cluster import EXECUTABLE, Cluster
from harness.health import problems, require_healthy
from harness.web import Server

CLUSTER = Cluster(sys.argv[1], hosts=2)
HERE = Path(__file__).parent
# Longer than SiteFailing takes to reach the chat.
QUIET_SECONDS = 230
MESSAGE_SECONDS = 300
MESSAGES: list[str] = []

# The reason that `status` must give for each object of mistakes.yaml.
REASONS = {
    "missing-secret-key": "MissingKey",
    "missing-config-map": "MissingConfigMap",
    "command-as-one-string": "CommandAsOneString",
    "out-of-memory": "OutOfMemory",
    "unschedulable": "InsufficientResources",
    "readiness-path": "ReadinessProbeFails",
    "liveness-port": "LivenessProbeFails",
    "storage-class": "UnknownStorageClass",
    "over-quota": "QuotaExceeded",
    "dead-webhook": "WebhookUnavailable",
    "behind-dead-webhook": "WebhookUnavailable",
    "stuck-finalizer": "StuckFinalizer",
    "ingress-port": "ServicePortNotFound",
    "ingress-class": "UnknownIngressClass",
    "selector-typo": "SelectorMatchesNothing",
    "target-port-number": "WrongTargetPort",
    "target-port-name": "TargetPortNameNotFound",
    "loopback": "ListensOnLoopback",
    "blocked-dns": "PolicyBlocksDns",
}
# The Ingresses in front of the failing Services.
CONSEQUENCES = {("loopback", "BackendUnavailable"), ("target-port-number", "BackendUnavailable")}
FIREWALL = "table inet provider { chain out { type filter hook postrouting priority 0; udp dport 8472 drop; }; }"


def ctl(line: str, stdin: str = "") -> str:
    return CLUSTER.do("exec", 1, EXECUTABLE, "ctl", *line.split(), stdin=stdin)


class Chat(BaseHTTPRequestHandler):
    """Stands for a Slack webhook."""

    def do_POST(self) -> None:
        MESSAGES.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"])
        print(MESSAGES[-1])
        self.send_response(200)
        self.end_headers()


def start_chat() -> None:
    server = HTTPServer(("127.0.0.1", 0), Chat)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    ctl("alerts receiver set slack --url-file -", f"http://127.0.0.1:{server.server_port}/hook")


def visit(host: str = "site.example") -> int:
    return Server(CLUSTER.hosts[1].address, 80, timeout=10).send("GET", "/", headers={"Host": host}).status


@contextmanager
def visited_site(pause_seconds: float) -> Iterator[None]:
    ctl("apply -f -", (HERE / "site.yaml").read_text())
    ctl("rollout status deployment/site --timeout 2m")
    wait_until("the site answers", lambda: visit() == 200)
    stopping = threading.Event()

    def keep_visiting() -> None:
        while not stopping.wait(pause_seconds):
            visit()

    threading.Thread(target=keep_visiting, daemon=True).start()
    yield
    stopping.set()


def stay_quiet(seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        require_healthy(CLUSTER)
        require(not MESSAGES, f"the chat got {MESSAGES}")
        time.sleep(2)


def healthy() -> None:
    step("A healthy site goes through a rollout and a reload")
    with visited_site(pause_seconds=0.5):
        ctl("rollout restart deployment/site")
        stay_quiet(20)
        ctl("rollout status deployment/site --timeout 2m")

        for host in CLUSTER.hosts:
            CLUSTER.do("reload", host)
        stay_quiet(QUIET_SECONDS)


def chat_has(*words: str) -> bool:
    return any(all(word in message.lower() for word in words) for message in MESSAGES)


def outage() -> None:
    with visited_site(pause_seconds=20):
        step("A site with few visitors starts to fail")
        ctl("set env deployment/site ADDRESS=127.0.0.1")
        wait_until("the site fails", lambda: visit() >= 500)
        wait_until("the chat has the cause", lambda: chat_has("sitefailing", "127.0.0.1"), MESSAGE_SECONDS)

        step("It recovers")
        ctl("rollout undo deployment/site")
        wait_until("the chat has the recovery", lambda: chat_has("sitefailing", "resolved"), MESSAGE_SECONDS)


def push(version: str) -> None:
    rest = "exit 1" if version == "broken" else "until test -e /stop; do sleep 1; done"
    dockerfile = f"FROM busybox\nSTOPSIGNAL SIGKILL\nCMD echo {version}; {rest}\n"
    CLUSTER.do("exec", 1, "docker", "build", "-q", "-t", "till", "-", stdin=dockerfile)
    ctl("image push till")


def till(kind: str) -> str:
    labels = {"till": kind.lower()}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "main", "image": "till"}]}}
    spec = {"selector": {"matchLabels": labels}, "template": template}
    return json.dumps({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "till"}, "spec": spec})


def wait_for_build(kind: str, version: str) -> None:
    ctl(f"rollout status {kind}/till --timeout 2m")
    wait_until(f"the {kind} runs {version}", lambda: set(ctl(f"logs -l till={kind.lower()}").split()) == {version})


def images() -> None:
    for kind in ["StatefulSet", "DaemonSet", "Deployment"]:
        step(f"Undoing the rollout of a pushed image in a {kind}")
        push("good")
        ctl("apply -f -", till(kind))
        wait_for_build(kind, "good")

        push("unwanted")
        ctl(f"rollout restart {kind}/till")
        wait_for_build(kind, "unwanted")

        ctl(f"rollout undo {kind}/till")
        wait_for_build(kind, "good")
        ctl("diff -f -", till(kind))

    step("A container keeps its build after an automatic rollback")
    ctl("annotate deployment till clusterd.io/auto-rollback=true")
    wait_until("the revision has completed", lambda: "completed-revision" in ctl("get replicasets -l till -o yaml"))
    ctl('patch deployment till -p {"spec":{"minReadySeconds":10,"progressDeadlineSeconds":15}}')
    pod = ctl("get pods -l till=deployment -o name").strip()

    push("broken")
    ctl("rollout restart deployment/till")
    wait_until("it is rolled back", lambda: "RolledBack" in ctl("events"))

    ctl(f"exec {pod} -- touch /stop")
    wait_until("it has restarted", lambda: ctl(f"get {pod} -o jsonpath={{..restartCount}}").strip() == "1")
    wait_for_build("Deployment", "good")
    ctl("delete deployment,statefulset,daemonset till")


def compose_file(version: str, port: int) -> str:
    base = {"image": "busybox", "pull_policy": "never", "stop_grace_period": "1s"}
    command = ["sh", "-c", "cat /page; echo; sleep 9999"]
    services = {
        "web": {**base, "command": command, "configs": ["page"], "ports": [f"{port}:80"]},
        "db": {**base, "command": ["sh", "-c", "echo rows; sleep 9999"]},
    }
    return json.dumps({"services": services, "configs": {"page": {"content": version}}})


def stack() -> None:
    step("A user of one namespace rolls back a stack")
    ctl("create rolebinding robin --clusterrole edit --user robin")
    command = "--as robin -n default stack"
    database = "get pods -l stack.clusterd.io/service=db -o name"

    ctl(f"{command} deploy -c - shop", compose_file("first", 8081))
    unchanged = ctl(database)
    for _ in range(2):
        ctl(f"{command} deploy -c - shop", compose_file("second", 8082))
    wait_until("the new config is used", lambda: "| second" in ctl(f"{command} logs shop web"))

    ctl(f"{command} rollback shop")
    wait_until("the config is restored", lambda: ctl(f"{command} logs shop").split()[2::3] == ["rows", "first"])
    require("8081" in ctl("get service web-published"), "the port is not restored")
    require(ctl(database) == unchanged, "a service that did not change was restarted")
    require("shop" in ctl("--as robin stack ls"), "the stack is not listed")
    ctl(f"{command} rm shop")


def require_reasons() -> None:
    found = {(finding.get("subject", {}).get("name", ""), finding["reason"]) for finding in problems(CLUSTER)}
    expected = set(REASONS.items()) | CONSEQUENCES
    require(found == expected, f"missing: {sorted(expected - found)}; unexpected: {sorted(found - expected)}")


def is_blocked_tunnel(finding: dict[str, object]) -> bool:
    return finding["reason"] == "PodNetworkUnavailable" and "8472/udp" in str(finding["evidence"])


def mistakes() -> None:
    step("Making 18 mistakes in manifests")
    ctl("-n mistakes apply -f -", (HERE / "mistakes.yaml").read_text())
    ctl("-n mistakes delete service stuck-finalizer --wait=false")
    eventually(require_reasons, seconds=420)

    step("Blocking VXLAN")
    CLUSTER.do("exec", 2, "nft", FIREWALL)
    wait_until("status names it", lambda: any(map(is_blocked_tunnel, problems(CLUSTER))))
    CLUSTER.do("exec", 2, "nft", "delete table inet provider")


def why(question: str) -> list[Any]:
    """The failures that `ctl why` reports. Its exit code is not 0 if there are any."""
    line = f'"$0" ctl -n causes why {question} -o json || true'
    findings = json.loads(CLUSTER.do("exec", 1, "sh", "-c", line, EXECUTABLE))["findings"]
    return [finding for finding in findings if finding["severity"] != "risk"]


def require_cause(name: str, cause: str) -> None:
    """Visits the site, and checks that `status` has the cause, or else the reason, for one object."""
    visit("till.example")
    found = [one.get("cause", one["reason"]) for one in problems(CLUSTER) if one.get("subject", {}).get("name") == name]
    require(found == [cause], f"expected {cause} for {name}, not {found}")


def deploy_page(script: str) -> None:
    CLUSTER.do("exec", 1, EXECUTABLE, "ctl", "-n", "causes", "set", "env", "deployment/till", f"PAGE={script}")
    ctl("-n causes rollout status deployment/till --timeout 2m")


def causes() -> None:
    step("A message of the node and a log confirm suspicions")
    ctl("-n causes apply -f -", (HERE / "causes.yaml").read_text())
    eventually(lambda: require_cause("hidden-command", "MountHidesDirectory"), seconds=120)
    eventually(lambda: require_cause("no-dns", "PolicyBlocksDns"), seconds=120)
    ctl("-n causes delete pod hidden-command no-dns")
    ctl("-n causes delete networkpolicy no-egress")

    step("A new version redirects in a loop, and is rolled back as advised")
    deploy_page(r'printf "Status: 301 Moved\r\nLocation: http://till.example/\r\n\r\n"')
    eventually(lambda: require_cause("till", "RedirectLoop"), seconds=60)
    ctl(why("till.example")[0]["command"].removeprefix("clusterd ctl "))
    wait_until("the finding ends without a request", lambda: not problems(CLUSTER), 60)

    step("A new version cannot log in to its database")
    deploy_page(r'echo "FATAL: password authentication failed" >&2; printf "Status: 500 Error\r\n\r\n"')
    eventually(lambda: require_cause("till", "LoginRefused"), seconds=90)
    for question in ["http://till.example/", "till.example", "deployment/till", "service/till", "ingress/till"]:
        visit("till.example")
        [finding] = why(question)
        require(finding["reason"] == "ServerErrors" and finding["cause"] == "LoginRefused", f"{question}: {finding}")
        require("FATAL: password authentication failed" in finding["log"]["lines"], f"{question}: {finding}")
        require("rollout undo" in finding["command"], f"{question}: {finding}")

    [finding] = why("deployment/till --as robin")
    require("cause" not in finding and "password" not in str(finding), f"a user without logs got {finding}")

    step("The chat gets the cause without the log, and the alert ends with its namespace")
    wait_until(
        "the chat has the cause",
        lambda: visit("till.example") == 500 and chat_has("till.example", "refused login", "rollout undo"),
        MESSAGE_SECONDS,
    )
    require(not chat_has("password"), f"the chat got a line of the log: {MESSAGES}")
    ctl("delete namespace causes")
    wait_until("the chat has the end", lambda: chat_has("resolved sitefailing", "till.example"), 90)


def main() -> None:
    start_chat()
    chosen = sys.argv[2:]
    for part in [healthy, outage, images, stack, causes, mistakes]:
        if part.__name__ in chosen or not chosen:
            part()
    step("Passed")


if __name__ == "__main__":
    run_main(main)
