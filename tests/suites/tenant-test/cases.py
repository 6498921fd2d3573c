"""Small inputs that multiply into much memory or work. Each function takes the input's size."""

import contextlib
import json
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from urllib.parse import quote

import exporter
import kinds
import routes
from definitions import BY_RESOURCE
from harness.checks import CheckFailed, require, wait_until
from harness.cluster import API_PORT
from harness.web import Response
from host import ADDRESS, QUERY_PATH, Host, visit
from kinds import LARGE_REGEX, NAMESPACE
from manifests import (
    IMAGE,
    Manifest,
    ingress,
    manifest,
    pod,
    pod_monitor,
    rules,
    service,
)

USER = "pat"
GROWTH_MEGABYTES_MAX = 100
# The size of the requests of `routes.py`, and how many of each are sent at once.
REQUEST_SIZE = 1000
REQUESTS_AT_ONCE = 3
# After this time, the allocator has returned what the writes have freed, and `status` examines a new route.
SETTLE_SECONDS = 16
REPLACE = f'label_replace(a, "a", "", "a", {json.dumps(LARGE_REGEX)})'


@dataclass
class Tenant:
    """The user with the role `edit`, and the statuses of its requests."""

    host: Host
    open_connections: contextlib.ExitStack
    statuses: set[int] = field(default_factory=set)
    # The memory with the stored objects, if the case measures only what reading them adds.
    megabytes_before_reading: int | None = None

    def note(self, response: Response) -> None:
        self.statuses.add(response.status)

    def create(self, *manifests: Manifest) -> None:
        for one in manifests:
            self.note(self.host.try_create(NAMESPACE, one, USER))

    def create_at_once(self, inputs: list[list[Manifest]]) -> None:
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda objects: self.create(*objects), inputs))

    def get_twice_at_once(self, path: str) -> None:
        with ThreadPoolExecutor() as threads:
            for response in threads.map(lambda _: self.host.request("GET", path, user=USER), range(2)):
                self.note(response)

    def call(self, group: dict[str, routes.Route]) -> None:
        """Sends the large request of each route, several times at once."""
        time.sleep(SETTLE_SECONDS)
        self.host.reset_peak()
        self.megabytes_before_reading = self.host.peak_megabytes()

        api = self.host.cluster.server()
        for name, route in group.items():
            requests = [route(REQUEST_SIZE)] * REQUESTS_AT_ONCE
            with ThreadPoolExecutor() as threads:
                responses = list(threads.map(lambda request: request.send(api, USER), requests))

            for response in responses:
                if response.status not in requests[0].refusals:
                    require(response.status not in (401, 403, 404, 500), f"{name}: {response.text[:300]}")
                    self.note(response)


def group_labels(tenant: Tenant, count: int, length: int) -> None:
    tenant.create(rules([{"labels": {"a": "x" * length}, "rules": [{"record": "a", "expr": "1"}] * count}]))


def rule_regexes(tenant: Tenant, count: int) -> None:
    tenant.create(rules([{"rules": [{"record": "a", "expr": REPLACE}] * count}]))


def slow_rules(tenant: Tenant, count: int) -> None:
    expression = "sum_over_time(quantile_over_time(0.5, vector(time())[5d:1s])[5d:1s])"
    tenant.create(rules([{"rules": [{"record": "a", "expr": expression}]}] * count))


def look_alike_rules(tenant: Tenant, count: int) -> None:
    names = ["kubelet_volume_stats_available_bytes", "kubelet_volume_stats_capacity_bytes"]
    records = [
        {"record": name, "expr": "vector(1)", "labels": {"__type__": str(number)}}
        for name in names
        for number in range(count)
    ]
    tenant.create(rules([{"rules": records}]))


def aliases(tenant: Tenant, paths: int, hosts: int) -> None:
    names = ",".join(f"h{number}" for number in range(hosts))
    tenant.create(ingress("big", [f"/{number}" for number in range(paths)], {"server-alias": names}))


def path_regexes(tenant: Tenant, count: int) -> None:
    tenant.create(ingress("big", [rf"/{number}/\w{{18}}" for number in range(count)], {"use-regex": "true"}))


def rewrite(tenant: Tenant, count: int) -> None:
    tenant.create(service("web"), pod("web"), ingress("big", ["/"], {"rewrite-target": "$uri" * count}))
    if tenant.statuses == {201}:
        wait_until("the route has a pod", lambda: visit("big.test").status not in (404, 503))
        tenant.note(visit("big.test", "/" + "a" * 15000))


def many_ingresses(tenant: Tenant, count: int) -> None:
    """Large, but what users really have: up to 5,000 must all be served."""
    names = [f"site{number}" for number in range(count)]
    tenant.create(service("web"), pod("web"))
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda name: tenant.create(ingress(name, ["/", "/api"])), names))

    wait_until("every Ingress is served", lambda: all(visit(f"{name}.test").status == 200 for name in names))


def scraped_ports(tenant: Tenant, ports: int, length: int) -> None:
    tenant.create(pod("big", {"prometheus.io/scrape": "true", "prometheus.io/param_a": "x" * length}, ports))


def monitor_regexes(tenant: Tenant, count: int) -> None:
    relabelings = [{"action": "drop", "regex": LARGE_REGEX}] * count
    tenant.create(pod_monitor("none", [{"port": "http", "relabelings": relabelings}]))


def scrape(tenant: Tenant, manifests: list[Manifest]) -> None:
    tenant.create(*manifests)

    targets = len(manifests[-1]["spec"]["podMetricsEndpoints"])
    all_tried = f'count(up{{namespace="{NAMESPACE}"}}) == {targets}'
    wait_until("every target is scraped", lambda: tenant.host.has_series(all_tried))


def slow_relabeling(tenant: Tenant, series: int) -> None:
    rule: Manifest = {"sourceLabels": ["i"], "regex": "(.*)(.*)x(.*)", "targetLabel": "z", "replacement": "1"}
    scrape(tenant, exporter.targets("long", series, 2, [*[rule] * 255, {"action": "drop"}]))


def many_series(tenant: Tenant, count: int) -> None:
    per_target = min(count, 130_000)
    scrape(tenant, exporter.targets("series", per_target, count // per_target))


def policy_peers(tenant: Tenant, count: int) -> None:
    terms = [{"key": f"k{number}", "operator": "DoesNotExist"} for number in range(count)]
    peers = [{"namespaceSelector": {}, "podSelector": {"matchExpressions": [term]}} for term in terms]
    spec = {"podSelector": {}, "ingress": [{"from": peers}]}
    tenant.create(pod("web"), manifest("networking.k8s.io/v1", "NetworkPolicy", "big", spec=spec))


def replicas(tenant: Tenant, variables: int = 0, volumes: int = 0) -> None:
    environment = [{"name": f"V{number}", "value": "1"} for number in range(variables)]
    pod_spec = {
        "containers": [{"name": "main", "image": IMAGE, "env": environment}],
        "volumes": [{"name": f"v{number}", "emptyDir": {}} for number in range(volumes)],
        # No node has this label, so that the test does not wait for a hundred containers.
        "nodeSelector": {"absent": "true"},
    }

    labels = {"app": "big"}
    template = {"metadata": {"labels": labels}, "spec": pod_spec}
    spec = {"replicas": 2_000_000_000, "selector": {"matchLabels": labels}, "template": template}
    tenant.create(manifest("apps/v1", "Deployment", "big", spec=spec))

    events = f"/api/v1/namespaces/{NAMESPACE}/events?fieldSelector=reason=FailedCreate"
    if tenant.statuses == {201}:
        wait_until("the budget is used up", lambda: "FailedCreate" in tenant.host.request("GET", events).text)


def field_managers(tenant: Tenant, count: int) -> None:
    entry = {"operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1"}
    entries = [{"manager": f"m{number}", "fieldsV1": {f"f:{number}": {}}, **entry} for number in range(count)]
    tenant.create(manifest("v1", "ConfigMap", "big", {"managedFields": entries}))


def replace_tree(count: int) -> str:
    half = count // 2
    return REPLACE if count == 1 else f"({replace_tree(half)} or {replace_tree(count - half)})"


def query_regexes(tenant: Tenant, count: int) -> None:
    tenant.get_twice_at_once(f"{QUERY_PATH}?query={quote(replace_tree(count))}")


def query_case_folding(tenant: Tenant, count: int) -> None:
    pattern = json.dumps("(?i)" + r"\p{Any}" * count)
    tenant.get_twice_at_once(f"{QUERY_PATH}?query={quote(f'a{{a=~{pattern}}}')}")


def log_regex(tenant: Tenant, count: int) -> None:
    tenant.get_twice_at_once("/clusterd/v1/logs/search?query=" + quote("/" + r"[\s\S]" * count + "/"))


def unfinished_requests(tenant: Tenant, count: int) -> None:
    accounts = f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts"
    response = tenant.host.request("POST", f"{accounts}/default/token", {"spec": {}}, USER)
    if response.status != 201:
        raise CheckFailed(f"no token: {response.text}")

    token = json.loads(response.text)["status"]["token"]
    head = f"POST {QUERY_PATH} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\nContent-Length: 9\r\n\r\n"
    for _ in range(count):
        plain = socket.create_connection((ADDRESS, API_PORT))
        connection = tenant.host.anonymous_tls.wrap_socket(plain, server_hostname=ADDRESS)
        tenant.open_connections.enter_context(connection).sendall(head.encode())


def claims(tenant: Tenant, count: int, expression: str) -> None:
    """Each claim has a pod, and an expression that no cache has seen."""
    tenant.create_at_once([kinds.claim_in_use(name, [f"{expression} || '{name}' == ''"]) for name in kinds.names(count)])


def selector_patterns(tenant: Tenant, count: int) -> None:
    claims(tenant, 7, "||".join([r"device.driver.matches(r'\pL{999}')"] * count))


def visit_route(tenant: Tenant, objects: list[Manifest], path: str = "/") -> None:
    """Any status will do, because the route may be refused."""
    tenant.create(*objects, ingress("marker", ["/"]))
    wait_until("the tenant's routes are read", lambda: visit("marker.test").status == 503)

    with ThreadPoolExecutor(8) as threads:
        for response in threads.map(lambda _: visit("big.test", path), range(32)):
            require(response.status != 0, f"the tenant's route did not answer: {response.text}")


def chain(tenant: Tenant, count: int, entries: int) -> None:
    visit_route(tenant, kinds.middleware(count, chain={"middlewares": [{"name": "big"}] * entries}))


def middleware_headers(tenant: Tenant, count: int) -> None:
    visit_route(tenant, kinds.middleware(1, headers={"customRequestHeaders": kinds.pairs(count)}))


def query_matchers(tenant: Tenant, count: int) -> None:
    match = "&&".join(["Host(`big.test`)", *["!Query(`z`,`1`)"] * 900, "Method(`PUT`)"])
    visit_route(tenant, kinds.traefik_routes(count, match), "/?" + "a&" * 7000)


def oversized_ingress(tenant: Tenant, paths: int) -> None:
    one = ingress("big", kinds.names(paths, "/{}"), {"server-alias": ",".join(kinds.names(5 * paths))})
    one["spec"]["tls"] = [{"hosts": ["neighbour.test"], "secretName": "tls"}]
    visit_route(tenant, [one])


def read_objects(tenant: Tenant, count: int) -> None:
    tenant.create(*routes.targets(), *[routes.config_map(name, 1000) for name in kinds.names(count)])
    wait_until("the pod runs", lambda: '"Running"' in tenant.host.request("GET", f"{routes.CORE}/pods/big").text)
    tenant.call(routes.OBJECTS | routes.DOCUMENTS)


def diagnose(tenant: Tenant, objects: list[Manifest]) -> None:
    """The administrator's report must keep another namespace's broken site, whatever the tenant stores."""
    tenant.host.create("default", ingress("broken", ["/"]))
    tenant.create(*objects)
    tenant.call(routes.DIAGNOSES)

    report = tenant.host.request("GET", f"{routes.DIAGNOSIS}/status")
    require(report.status == 200 and '"name":"broken"' in report.text, f"the site is missing: {report.text[:300]}")


def read_ingresses(tenant: Tenant, count: int) -> None:
    """They are another controller's, so that only the diagnosis decodes them."""
    objects = [ingress(name, kinds.names(4000, "/{}")) for name in kinds.names(count)]
    for one in objects:
        one["spec"]["ingressClassName"] = "other"
    diagnose(tenant, objects)


def read_wrong_ports(tenant: Tenant, count: int) -> None:
    site = ingress("big", kinds.names(count, "/{}"))
    for number, path in enumerate(site["spec"]["rules"][0]["http"]["paths"], 1):
        path["backend"] = {"service": {"name": "big", "port": {"number": number}}}
    diagnose(tenant, [*kinds.big("v1", "Service", spec={"clusterIP": "None", "ports": kinds.ports(count)}), site])


def read_texts(tenant: Tenant, count: int) -> None:
    """Their text alone is more than a namespace's share of a diagnosis."""
    diagnose(tenant, [manifest("v1", "ConfigMap", name, data={"a": "a" * 1_000_000}) for name in kinds.names(count)])


def read_changes(tenant: Tenant, count: int) -> None:
    tenant.create(routes.config_map("big", 1))
    for number in range(count):
        patch = routes.Request(f"{routes.CORE}/configmaps/big", "PATCH", {"data": kinds.pairs(300, str(number))})
        tenant.note(patch.send(tenant.host.cluster.server(), USER))
    tenant.call(routes.CHANGES)


def read_logs(tenant: Tenant, count: int) -> None:
    """Events are log entries too. JSON needs six bytes for each character of these."""
    for name in kinds.names(count):
        subject = {**kinds.SUBJECT, "name": name}
        tenant.create(manifest("v1", "Event", name, involvedObject=subject, message="\x01" * 4000))
    tenant.call(routes.LOG_SEARCHES)


def read_series(tenant: Tenant, count: int) -> None:
    many_series(tenant, count)
    tenant.call(routes.QUERIES)


def read_alerts(tenant: Tenant, count: int) -> None:
    annotations = kinds.pairs(10, '{{ printf "%15000s" "a" }}')
    alerts = [{"alert": name, "expr": "vector(1)", "annotations": annotations} for name in kinds.names(count)]
    tenant.create(rules([{"rules": alerts}]))
    wait_until("an alert fires", lambda: tenant.host.has_series('ALERTS{alertname="n0"}', USER))
    tenant.call(routes.ALERTS | routes.DIAGNOSES)


@dataclass
class Case:
    send: Callable[[Tenant, int], None]
    size: int
    growth_megabytes_max: int = GROWTH_MEGABYTES_MAX
    scales: tuple[float, ...] = (0.1, 1, 10)


# Known exceptions to the limit of 100 MB. An optimized build has measured up to 122 MB for these kinds.
KIND_MEGABYTES_MAX = {"endpoints": 125, "endpointslices.discovery.k8s.io": 125}


def case_of(name: str, generator: kinds.Generator) -> Case:
    limit = KIND_MEGABYTES_MAX.get(name, GROWTH_MEGABYTES_MAX)
    return Case(lambda tenant, size: tenant.create(*generator.make(size)), generator.size, limit, scales=(10,))


KINDS = {name: case_of(name, generator) for name, generator in BY_RESOURCE.items()}

COMPILERS = {
    "selector-patterns": Case(selector_patterns, 6),
    # Each of these claims is within its budget.
    "selector-claims": Case(lambda tenant, size: claims(tenant, size, r"device.driver.matches(r'\pL{120}')"), 7),
    "selector-searches": Case(lambda tenant, size: claims(tenant, 7, f"'{'a' * size}'.matches('(?:a?){{999}}b')"), 900),
    "chained-routes": Case(lambda tenant, size: chain(tenant, size, 20_000), 90),
    "chain-entries": Case(lambda tenant, size: chain(tenant, 90, size), 20_000),
    "middleware-headers": Case(middleware_headers, 26_000),
    # The API refuses ten times the previous input, so this one reaches the ingress.
    "stored-headers": Case(middleware_headers, 2600, scales=(10,)),
    "query-matchers": Case(query_matchers, 2),
    "oversized-ingress": Case(oversized_ingress, 100),
}

READS = {
    "read-objects": Case(read_objects, 10, scales=(10,)),
    "read-ingresses": Case(read_ingresses, 5, scales=(1, 10)),
    "read-wrong-ports": Case(read_wrong_ports, 200, scales=(1, 10)),
    "read-texts": Case(read_texts, 15, scales=(10,)),
    "read-changes": Case(read_changes, 100, scales=(10,)),
    "read-logs": Case(read_logs, 200, scales=(10,)),
    # A known exception: an optimized build has measured up to 122 MB for 50,000 series.
    "read-series": Case(read_series, 5000, growth_megabytes_max=140, scales=(1, 10)),
    "read-alerts": Case(read_alerts, 10, scales=(10,)),
}

GROUPS = {"compilers": COMPILERS, "kinds": KINDS, "reads": READS}

CASES = {
    **COMPILERS,
    **KINDS,
    **READS,
    "labelled-rules": Case(lambda tenant, size: group_labels(tenant, size, 30_000), 4000),
    "rule-label-length": Case(lambda tenant, size: group_labels(tenant, 15_000, size), 300_000),
    "rule-regexes": Case(rule_regexes, 30),
    "slow-rules": Case(slow_rules, 2),
    "look-alike-rules": Case(look_alike_rules, 2),
    "aliased-paths": Case(lambda tenant, size: aliases(tenant, size, 3000), 300),
    "aliases": Case(lambda tenant, size: aliases(tenant, 300, size), 3000),
    "path-regexes": Case(path_regexes, 100),
    "rewrite": Case(rewrite, 10_000),
    # These multiply nothing. Most of their memory is for the series of each route that has had a request.
    "ingresses": Case(many_ingresses, 500, growth_megabytes_max=200),
    "scraped-ports": Case(lambda tenant, size: scraped_ports(tenant, size, 100_000), 2000),
    "scrape-parameter": Case(lambda tenant, size: scraped_ports(tenant, 2000, size), 100_000),
    "monitor-regexes": Case(monitor_regexes, 30),
    "scraped-labels": Case(lambda tenant, size: scrape(tenant, exporter.targets("labels", size)), 4_000_000),
    "stalled-targets": Case(lambda tenant, size: scrape(tenant, exporter.targets("stalled", 3_000_000, size)), 4),
    "slow-relabeling": Case(slow_relabeling, 300),
    "series": Case(many_series, 260_000),
    "policy-peers": Case(policy_peers, 1000),
    "small-replicas": Case(lambda tenant, size: replicas(tenant, variables=size), 10),
    "large-replicas": Case(lambda tenant, size: replicas(tenant, variables=size), 300),
    "replicas-of-volumes": Case(lambda tenant, size: replicas(tenant, volumes=size), 100),
    "field-managers": Case(field_managers, 800),
    "query-regexes": Case(query_regexes, 140),
    "query-case-folding": Case(query_case_folding, 100),
    "log-regex": Case(log_regex, 150),
    "unfinished-requests": Case(unfinished_requests, 128),
}
