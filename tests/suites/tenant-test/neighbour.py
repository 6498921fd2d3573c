"""A namespace with a site, a scraped pod and an alert, which must not notice the tenant."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator

import exporter
from harness.checks import CheckFailed, wait_until
from harness.web import Response
from host import Host, visit
from kinds import claim_in_use
from manifests import (
    collection_path,
    ingress,
    manifest,
    pod,
    role_binding,
    rules,
    service,
)

NAMESPACE = "neighbour"
USER = "nel"
REQUEST_INTERVAL_SECONDS = 0.2
# Its validation needs the threads that compile, and those for large requests.
CLAIM = claim_in_use("small", ["true"])[-1]


def create(host: Host) -> None:
    host.create("", manifest("v1", "Namespace", NAMESPACE))
    account = f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts/default"
    wait_until("the namespace has its account", lambda: host.request("GET", account).status == 200)

    alert = rules([{"rules": [{"alert": "Pending", "expr": "count(kube_pod_status_phase) > 0"}]}])
    site = [pod("web"), service("web"), ingress("neighbour", ["/"])]
    target = exporter.targets("series", 3, port=exporter.NEIGHBOUR_PORT)
    for one in [role_binding(USER, "edit"), alert, *site, *target]:
        host.create(NAMESPACE, one)


def wait_for_service(host: Host) -> None:
    """Waits until the site answers, and for a scrape and an evaluation of the alert that begin after now."""
    now = time.time()
    wait_until("the neighbour's site answers", lambda: visit("neighbour.test").status == 200)
    wait_until("the neighbour is scraped", lambda: host.has_series(f"up == 1 and timestamp(up) > {now}", USER))

    alert = f'timestamp(ALERTS{{alertname="Pending"}}) > {now}'
    wait_until("the neighbour's alert is evaluated", lambda: host.has_series(alert, USER))


def seconds_for_new_route(host: Host) -> float:
    start = time.monotonic()
    host.create(NAMESPACE, ingress("later", ["/"]))
    wait_until("the neighbour's new site answers", lambda: visit("later.test").status == 200)
    return time.monotonic() - start


@contextlib.contextmanager
def requests_succeed(host: Host) -> Iterator[list[float]]:
    """Uses the API and the site in the background, and fails at the end if any request has failed.

    Yields a list that gets the seconds of each request.
    """
    failures = []
    durations: list[float] = []
    stopping = threading.Event()

    def send(request: Callable[[], Response]) -> None:
        start = time.monotonic()
        response = request()
        durations.append(time.monotonic() - start)
        if response.status not in (200, 201):
            failures.append(response)

    def keep_requesting() -> None:
        while not stopping.wait(REQUEST_INTERVAL_SECONDS):
            send(lambda: host.request("GET", f"/api/v1/namespaces/{NAMESPACE}/pods", user=USER))
            send(lambda: host.request("POST", collection_path(NAMESPACE, CLAIM) + "?dryRun=All", CLAIM, USER))
            send(lambda: visit("neighbour.test"))

    thread = threading.Thread(target=keep_requesting)
    thread.start()
    try:
        yield durations
    finally:
        stopping.set()
        thread.join()

    if failures:
        raise CheckFailed(f"{len(failures)} requests of the neighbour failed, first with {failures[0]}")
