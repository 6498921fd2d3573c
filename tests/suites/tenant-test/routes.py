"""A large request for each route that a namespace's user can call. `coverage.py` fails if a route has none.

The routes are grouped by the stored data that they read. The cases `read-*` first store much of that, and then
send each request of the group several times at once.

One handler serves a verb for all kinds, so such a route is named by its verb. `kinds.py` has the inputs for
`create`. Other routes are named by their subresource, their resource or their path.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from urllib.parse import urlencode

import kinds
from harness.web import Response, Server
from kinds import NAMESPACE, names, pairs
from manifests import Manifest, manifest, pod, service

CORE = f"/api/v1/namespaces/{NAMESPACE}"
DEPLOYMENT = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments/big"
AUTHORIZATION = "authorization.k8s.io/v1"
DIAGNOSIS = "/clusterd/v1/diagnosis"
IMAGES = "/clusterd/v1/images"
LOGS = "/clusterd/v1/logs"
PROMETHEUS = "/clusterd/v1/prometheus/api/v1"
STACKS = "/clusterd/v1/stacks"
ALL_SERIES = '{__name__=~".+"}'
# How long a stream is read.
STREAM_SECONDS = 3


@dataclass(frozen=True)
class Request:
    path: str
    method: str = "GET"
    body: object = None
    # Failures that the route's own handler gives to this request, and that so do not show a wrong input.
    refusals: tuple[int, ...] = ()
    is_endless: bool = False

    def send(self, api: Server, user: str) -> Response:
        headers = {"Impersonate-User": user}
        if self.method == "PATCH":
            headers["Content-Type"] = "application/merge-patch+json"

        server = replace(api, timeout=STREAM_SECONDS) if self.is_endless else api
        return server.send(self.method, self.path, self.body, headers)


Route = Callable[[int], Request]


def url(path: str, **parameters: object) -> str:
    return f"{path}?{urlencode(parameters, doseq=True)}"


def selected(path: str, size: int, **parameters: object) -> str:
    """Adds a long selector that matches everything."""
    return url(path, labelSelector=",".join(names(size, "!n{}")), **parameters)


def padded(path: str, method: str = "GET", refusals: tuple[int, ...] = (), **parameters: object) -> Route:
    """For a route whose work depends on the stored data, or on nothing. Only its list of parameters can grow."""
    return lambda size: Request(url(path, **parameters, n=names(size)), method, refusals=refusals)


def pasted(route: str, stack: str, end: str = "") -> Route:
    def request(size: int) -> Request:
        services = "".join(f"  s{number}:\n    image: a\n" for number in range(min(size, 5000)))
        files = [{"name": "compose.yaml", "text": f"services:\n{services}{end}"}]
        return Request(f"{STACKS}/{route}", "POST", {"name": stack, "namespace": NAMESPACE, "files": files})

    return request


def of_absent_stack(route: str) -> Route:
    wish = {"name": "none", "namespace": NAMESPACE}
    return lambda size: Request(url(f"{STACKS}/{route}", n=names(size)), "POST", wish, (404,))


def annotated(size: int) -> Manifest:
    return {"metadata": {"annotations": pairs(10 * size)}}


def config_map(name: str, size: int) -> Manifest:
    return manifest("v1", "ConfigMap", name, data=pairs(10 * size))


def posted(path: str, version: str, kind: str, refusals: tuple[int, ...] = (), **fields: object) -> Route:
    def make(size: int) -> Request:
        body = manifest(version, kind, "big", annotated(size)["metadata"], **fields)
        return Request(path, "POST", body, refusals)

    return make


def review(version: str, kind: str, **spec: object) -> Route:
    path = f"/apis/{version}/{kind.lower()}s"
    return lambda size: Request(path, "POST", {"apiVersion": version, "kind": kind, "spec": spec, **annotated(size)})


def targets() -> list[Manifest]:
    """The objects that the requests name."""
    return [pod("big"), service("big"), config_map("big", 1), *kinds.workload("apps/v1", "Deployment").make(1)]


OBJECTS: dict[str, Route] = {
    "get": padded(f"{CORE}/configmaps/big", pretty="true"),
    "list": lambda size: Request(selected(f"{CORE}/configmaps", size)),
    "watch": lambda size: Request(selected(f"{CORE}/configmaps", size, watch="true", timeoutSeconds=STREAM_SECONDS)),
    "update": lambda size: Request(f"{CORE}/configmaps/big", "PUT", config_map("big", size)),
    "patch": lambda size: Request(f"{CORE}/configmaps/big", "PATCH", annotated(size)),
    "delete": lambda size: Request(f"{CORE}/configmaps/big", "DELETE", {"dryRun": ["All"] * size}),
    "deletecollection": lambda size: Request(selected(f"{CORE}/configmaps", size, dryRun="All"), "DELETE"),
    "*/status": padded(f"{DEPLOYMENT}/status", pretty="true"),
    "*/scale": lambda size: Request(f"{DEPLOYMENT}/scale", "PATCH", annotated(size)),
    "pods/attach": padded(f"{CORE}/pods/big/attach", "POST", stdout="true"),
    "pods/eviction": posted(f"{CORE}/pods/big/eviction?dryRun=All", "policy/v1", "Eviction"),
    "pods/exec": lambda size: Request(url(f"{CORE}/pods/big/exec", stdout="true", command=names(size)), "POST"),
    "pods/log": padded(f"{CORE}/pods/big/log", tailLines=10**9),
    "pods/portforward": lambda size: Request(url(f"{CORE}/pods/big/portforward", ports=range(1, size + 1)), "POST"),
    "pods/proxy": lambda size: Request(f"{CORE}/pods/big:8080/proxy/", "POST", pairs(100 * size)),
    "services/proxy": lambda size: Request(f"{CORE}/services/big:80/proxy/", "POST", pairs(100 * size)),
    "serviceaccounts/token": lambda size: Request(
        f"{CORE}/serviceaccounts/default/token", "POST", {"spec": {"audiences": names(10 * size)}}
    ),
    "pods.metrics.k8s.io": lambda size: Request(
        selected(f"/apis/metrics.k8s.io/v1beta1/namespaces/{NAMESPACE}/pods", size)
    ),
    "selfsubjectreviews.authentication.k8s.io": review("authentication.k8s.io/v1", "SelfSubjectReview"),
    "selfsubjectaccessreviews.authorization.k8s.io": review(
        AUTHORIZATION, "SelfSubjectAccessReview", resourceAttributes={"verb": "get"}
    ),
    "selfsubjectrulesreviews.authorization.k8s.io": review(AUTHORIZATION, "SelfSubjectRulesReview", namespace=NAMESPACE),
}

DOCUMENTS: dict[str, Route] = {
    **{path: padded(path) for path in ["/api", "/apis", "/healthz", "/livez", "/readyz", "/version"]},
    **{path: padded(path) for path in ["/openapi/v2", "/openapi/v3"]},
    "/api/*": padded("/api/v1"),
    "/apis/*": padded("/apis/apps/v1"),
    "/openapi": padded("/openapi", refusals=(404,)),
    "/openapi/*": padded("/openapi/v3/apis/apps/v1"),
    "/ui/**": padded("/ui/"),
    "/ui/auth/links": padded("/ui/auth/links", "POST"),
    "/ui/auth/session": padded("/ui/auth/session", "POST"),
    "/ui/auth/redeem": lambda size: Request("/ui/auth/redeem", "POST", {"code": "a", "n": [{"a": 1}] * size}, (401,)),
    "/ui/editor/show": lambda size: Request("/ui/editor/show", "POST", {"object": {"n": [{"a": 1}] * size}}),
    "/ui/editor/read": lambda size: Request("/ui/editor/read", "POST", {"text": "- {a: 1}\n" * size}),
    "/ui/editor/merge": lambda size: Request(
        "/ui/editor/merge", "POST", {"base": {"n": [{"a": 1}] * size}, "text": "n:\n" + "- {a: 2}\n" * size}
    ),
    f"{STACKS}/source": padded(f"{STACKS}/source", refusals=(404,), namespace=NAMESPACE, name="none"),
    f"{STACKS}/preview": pasted("preview", "big"),
    # Its last line is an error, so that the stack is loaded but never deployed.
    f"{STACKS}/submit": pasted("submit", "big", "    depends_on: [none]\n"),
    **{f"{STACKS}/{route}": of_absent_stack(route) for route in ["webhook", "restore/plan", "restore/submit"]},
    IMAGES: padded(IMAGES, namespace=NAMESPACE),
    f"{IMAGES}/uploads": lambda size: Request(
        url(f"{IMAGES}/uploads", namespace=NAMESPACE, node="none", key="a", offset=0), "PUT", "a" * 1000 * size
    ),
    f"{IMAGES}/commit": padded(f"{IMAGES}/commit", "POST", namespace=NAMESPACE, name="big", id="sha256:" + "0" * 64),
    f"{IMAGES}/platforms": padded(f"{IMAGES}/platforms", namespace=NAMESPACE),
    # Only nodes get beyond the first check of these two.
    f"{IMAGES}/archive": padded(f"{IMAGES}/archive", refusals=(403,)),
    f"{IMAGES}/pulled": lambda size: Request(f"{IMAGES}/pulled", "POST", pairs(10 * size), (403,)),
}

DIAGNOSES: dict[str, Route] = {
    f"{DIAGNOSIS}/status": padded(f"{DIAGNOSIS}/status", applications="true"),
    f"{DIAGNOSIS}/why": padded(f"{DIAGNOSIS}/why", url="http://none.test/"),
    f"{DIAGNOSIS}/ports": padded(f"{DIAGNOSIS}/ports", refusals=(400,)),
    f"{DIAGNOSIS}/revisions": padded(f"{DIAGNOSIS}/revisions", refusals=(400,)),
    f"{DIAGNOSIS}/images": padded(f"{DIAGNOSIS}/images", refusals=(422,)),
}

CHANGES: dict[str, Route] = {"/clusterd/v1/changes": padded("/clusterd/v1/changes", limit=1000)}

GRANTS: dict[str, Route] = {"/clusterd/v1/grants": padded("/clusterd/v1/grants", refusals=(403,))}

LOG_SEARCHES: dict[str, Route] = {
    f"{LOGS}/search": padded(f"{LOGS}/search", limit=5000),
    f"{LOGS}/histogram": padded(f"{LOGS}/histogram", buckets=1000),
    f"{LOGS}/values": padded(f"{LOGS}/values", field="object"),
    f"{LOGS}/context": padded(f"{LOGS}/context", refusals=(404,), id="none:1", before=1000, after=1000),
    f"{LOGS}/follow": lambda size: Request(url(f"{LOGS}/follow", tail=5000, n=names(size)), is_endless=True),
}

QUERIES: dict[str, Route] = {
    f"{PROMETHEUS}/query": padded(f"{PROMETHEUS}/query", query=f"{ALL_SERIES}[1h]"),
    f"{PROMETHEUS}/query_range": lambda size: Request(
        url(f"{PROMETHEUS}/query_range", query=ALL_SERIES, start=time.time() - size, end=time.time(), step=1)
    ),
    f"{PROMETHEUS}/series": lambda size: Request(url(f"{PROMETHEUS}/series", **{"match[]": [ALL_SERIES] * min(size, 100)})),
    f"{PROMETHEUS}/label/*/values": padded(f"{PROMETHEUS}/label/pod/values"),
    **{
        f"{PROMETHEUS}/{name}": padded(f"{PROMETHEUS}/{name}")
        for name in ["labels", "metadata", "targets", "query_exemplars", "alertmanagers", "status/buildinfo"]
    },
}

ALERTS: dict[str, Route] = {
    f"{PROMETHEUS}/rules": padded(f"{PROMETHEUS}/rules"),
    f"{PROMETHEUS}/alerts": padded(f"{PROMETHEUS}/alerts"),
    f"{PROMETHEUS}/alerts/prepare-silence": padded(f"{PROMETHEUS}/alerts/prepare-silence", refusals=(400,)),
    f"{PROMETHEUS}/alerts/receivers": padded(f"{PROMETHEUS}/alerts/receivers", refusals=(403,)),
    f"{PROMETHEUS}/alerts/test": padded(f"{PROMETHEUS}/alerts/test", "POST", refusals=(403,)),
}

ALL = OBJECTS | DOCUMENTS | DIAGNOSES | CHANGES | GRANTS | LOG_SEARCHES | QUERIES | ALERTS
