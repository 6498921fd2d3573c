"""The requests. They assert nothing: kube-apiserver's responses are the expected values."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from api_samples import CONTAINER, LABELS, SAMPLES, definition
from api_session import MANAGER, Json, Session
from harness.checks import require, wait_until

APPLY = "application/apply-patch+yaml"
JSON_PATCH = "application/json-patch+json"
STRATEGIC = "application/strategic-merge-patch+json"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
METADATA = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"
DRY = "?dryRun=All"
HOLD = ["a.test/hold"]
WRONG_METADATA = [{"name": "other"}, {"name": ""}, {"namespace": "other"}, {"uid": "other"}, {"resourceVersion": "1"}]


def define_widgets(api: Session) -> None:
    def is_served() -> bool:
        api.discover()
        return "widgets" in api.resources

    api.server.send("POST", api.collection("customresourcedefinitions"), definition("Widget"))
    wait_until("widgets are served", is_served)


def kinds(api: Session) -> None:
    """Every way to delete each kind, and what its `status` may write."""
    define_widgets(api)
    # Controllers write these.
    api.ignored |= {"status", "managedFields", "taints"}

    for resource, about in api.resources.items():
        is_ours = any(group in about["apiVersion"] for group in ("clusterd.io", "cattle.io"))
        if "/" in resource or "delete" not in about["verbs"] or is_ours:
            continue
        require(resource in SAMPLES, f"add {resource} to api_samples.py")

        collection = api.collection(resource)
        api.record(f"{resource} dry create", "POST", collection + DRY, api.sample(resource, "a", resourceVersion="7"))
        api.record(f"{resource} create", "POST", collection, api.sample(resource, "a", resourceVersion="7"))
        path = api.create(resource, "a", labels={"delete": "me"})

        change = {"metadata": {"labels": {"b": "c"}, "annotations": {"b": "c"}, "finalizers": HOLD}}
        api.record(f"{resource} get status", "GET", f"{path}/status")
        api.record(f"{resource} patch status", "PATCH", f"{path}/status{DRY}", change)
        api.record(f"{resource} delete status", "DELETE", f"{path}/status")

        for query in ("", "propagationPolicy=Foreground", "propagationPolicy=Orphan", "orphanDependents=false"):
            api.record(f"{resource} dry delete {query}", "DELETE", f"{path}{DRY}&{query}")
        api.record(f"{resource} other UID", "DELETE", path, {"preconditions": {"uid": "other"}})
        api.record(f"{resource} collection", "DELETE", f"{collection}{DRY}&labelSelector=delete")
        api.record(f"{resource} delete", "DELETE", path)
        api.record(f"{resource} missing", "DELETE", f"{collection}/missing")


def deletes(api: Session) -> None:
    """Options, finalizers and collections."""
    define_widgets(api)
    bodies: list[Json] = [
        {},
        [],
        {"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1"},
        {"kind": "Pod", "apiVersion": "v1"},
        {"gracePeriodSeconds": -1},
        {"gracePeriodSeconds": "x"},
        {"dryRun": ["All"]},
        {"dryRun": ["x"]},
        {"propagationPolicy": ""},
        {"propagationPolicy": "Orphan", "orphanDependents": True},
        {"orphanDependents": True},
        {"preconditions": {"uid": ""}},
        {"preconditions": {"resourceVersion": ""}},
        {"preconditions": {"resourceVersion": "1"}},
    ]
    queries = ["gracePeriodSeconds=x", "propagationPolicy=x", "dryRun=x", "uid=other", "resourceVersion=1"]

    for resource in ("configmaps", "pods", "widgets"):
        collection = api.collection(resource)
        for index, body in enumerate(bodies):
            api.record(f"{resource} {body}", "DELETE", api.create(resource, f"body-{index}"), body)
        for index, query in enumerate(queries):
            api.record(f"{resource} {query}", "DELETE", f"{api.create(resource, f'query-{index}')}?{query}")
        for index, media in enumerate((TABLE, METADATA)):
            api.record(f"{resource} {media}", "DELETE", api.create(resource, f"media-{index}"), media=media)

        held = api.create(resource, "held", finalizers=HOLD)
        api.record(f"{resource} held", "DELETE", held)
        api.record(f"{resource} held again", "DELETE", held, {"orphanDependents": False})
        api.record(f"{resource} held name", "POST", collection, api.sample(resource, "held"))
        for change in ({"finalizers": [*HOLD, "a.test/b"]}, {"deletionTimestamp": None}, {"finalizers": None}):
            api.record(f"{resource} held {change}", "PATCH", held, {"metadata": change})
        api.record(f"{resource} released", "GET", held)

        for name in "abcd":
            api.create(resource, name, labels=LABELS, finalizers=HOLD if name == "d" else None)
        for query in ("fieldSelector=x=y", "fieldSelector=metadata.name=a", "uid=x", "limit=1", "", "dryRun=All"):
            api.record(f"{resource} collection {query}", "DELETE", f"{collection}?labelSelector=app&{query}")
        api.record(f"{resource} cached collection", "DELETE", f"{collection}{DRY}&labelSelector=app&resourceVersion=0")
        everywhere = collection.replace(f"/namespaces/{api.namespace}", "")
        api.record(f"{resource} of all namespaces", "DELETE", everywhere + DRY)

    for name in ("default", "kube-system"):
        api.record(name, "DELETE", f"/api/v1/namespaces/{name}{DRY}")
    api.record("system priority", "DELETE", f"{api.collection('priorityclasses')}/system-node-critical{DRY}")


def scales(api: Session) -> None:
    define_widgets(api)
    for resource in ("deployments", "replicasets", "statefulsets", "replicationcontrollers", "widgets"):
        parent = api.create(resource, "a")
        path = f"{parent}/scale{DRY}&fieldManager={MANAGER}"
        scale = {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "a"}, "spec": {"replicas": 2}}

        for media in ("", TABLE, METADATA):
            api.record(f"{resource} get {media}", "GET", path, media=media)
        for method in ("POST", "DELETE", "PUT"):
            api.record(f"{resource} {method}", method, path, scale)
        for wrong in WRONG_METADATA:
            api.record(f"{resource} {wrong}", "PUT", path, scale | {"metadata": {"name": "a"} | wrong})
        for replicas in (3, -1, None, "x", 2**31):
            api.record(f"{resource} replicas {replicas}", "PATCH", path, {"spec": {"replicas": replicas}})
        for media in (STRATEGIC, APPLY):
            api.record(f"{resource} {media}", "PATCH", path, scale, media)

        operation = {"op": "add", "path": "/spec/replicas", "value": 1}
        api.record(f"{resource} add", "PATCH", path, [operation], JSON_PATCH)
        api.record(f"{resource} replace", "PATCH", path, [operation | {"op": "replace"}], JSON_PATCH)
        api.record(f"{resource} force", "PATCH", f"{path}&force=true", scale, APPLY)
        api.record(f"{resource} missing", "GET", f"{parent}-missing/scale")
        api.server.send("DELETE", parent)


def pods(api: Session) -> None:
    """The subresources of a pod, from its binding to its eviction."""
    pod = api.create("pods", "a", labels=LABELS)
    named = {"metadata": {"name": "a"}}
    binding = named | {"target": {"name": "none"}}
    eviction = named | {"apiVersion": "policy/v1", "kind": "Eviction"}

    # The pod has no node and no address, so neither server connects to anything.
    for rest in ("log", "log?container=x", "log?tailLines=-1", "exec", "attach", "portforward", "proxy/", "x"):
        api.record(f"get {rest}", "GET", f"{pod}/{rest}")
    for rest in ("binding", "eviction", "resize", "ephemeralcontainers", "status/x"):
        api.record(f"get {rest}", "GET", f"{pod}/{rest}")

    for wrong in WRONG_METADATA:
        change = {"metadata": {"name": "a"} | wrong}
        api.record(f"bind {wrong}", "POST", f"{pod}/binding{DRY}", binding | change)
        api.record(f"evict {wrong}", "POST", f"{pod}/eviction{DRY}", eviction | change)
        api.record(f"status {wrong}", "PUT", f"{pod}/status{DRY}", api.get(pod) | change)
    api.record("evict v1beta1", "POST", f"{pod}/eviction{DRY}", eviction | {"apiVersion": "policy/v1beta1"})
    api.record("evict without a kind", "POST", f"{pod}/eviction{DRY}", named)
    api.record("evict other", "POST", f"{pod}/eviction", eviction | {"deleteOptions": {"preconditions": {"uid": "x"}}})
    api.record("bind to nothing", "POST", f"{pod}/binding", named)
    api.record("bindings", "POST", api.collection("bindings") + DRY, binding)

    patches: dict[str, Json] = {
        "more CPU": {"spec": {"containers": [CONTAINER | {"resources": {"requests": {"cpu": "2"}}}]}},
        "no CPU": {"spec": {"containers": [CONTAINER | {"resources": None}]}},
        "image": {"spec": {"containers": [CONTAINER | {"image": "b"}]}},
        "debugger": {"spec": {"ephemeralContainers": [{"name": "b", "image": "b"}]}},
        "bad debugger": {"spec": {"ephemeralContainers": [CONTAINER]}},
        "label": {"metadata": {"labels": {"b": "c"}}},
        "address": {"status": {"podIP": "192.0.2.1"}},
        "bad address": {"status": {"podIP": "x"}},
        "class": {"status": {"qosClass": "Guaranteed"}},
    }
    for rest in ("", "/status", "/resize", "/ephemeralcontainers"):
        for label, patch in patches.items():
            api.record(f"patch{rest} {label}", "PATCH", f"{pod}{rest}{DRY}", patch, STRATEGIC)

    api.record("bind", "POST", f"{pod}/binding", binding)
    api.record("bind again", "POST", f"{pod}/binding", binding)

    ready = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}
    api.record("ready", "PATCH", f"{pod}/status", ready, STRATEGIC)
    budgets = [api.create("poddisruptionbudgets", name) for name in "ab"]
    for count, budget in enumerate(budgets):
        api.record(f"evict with {len(budgets) - count} budgets", "POST", f"{pod}/eviction", eviction)
        api.server.send("DELETE", budget)

    api.record("evict", "POST", f"{pod}/eviction", eviction)
    for seconds in (60, 10, -1, 0, None):
        api.record(f"grace period {seconds}", "DELETE", pod, {"gracePeriodSeconds": seconds})
    api.record("evict missing", "POST", f"{pod}/eviction", eviction)


def subresources(api: Session) -> None:
    """Tokens, approvals, a namespace's finalizers and the status of a custom resource."""
    token = f"{api.create('serviceaccounts', 'a')}/token"
    api.ignored |= {"audiences"}
    api.create("secrets", "a")
    secret = {"apiVersion": "v1", "kind": "Secret", "name": "a"}
    for seconds in (None, 599, 600, 2**33):
        api.record(f"token for {seconds}", "POST", token, {"spec": {"expirationSeconds": seconds}})
    for change in ({}, {"name": "missing"}, {"uid": "other"}, {"kind": "ConfigMap"}):
        api.record(f"token bound {change}", "POST", token, {"spec": {"boundObjectRef": secret | change}})
    for wrong in WRONG_METADATA:
        api.record(f"token {wrong}", "POST", token, {"metadata": wrong})

    request = api.create("certificatesigningrequests", "approval")
    for rest in ("status", "approval"):
        for types in (["Approved", "Denied"], ["Approved"], ["Denied"], []):
            conditions = [{"type": name, "status": "True"} for name in types]
            api.record(f"{rest} {types}", "PATCH", f"{request}/{rest}", {"status": {"conditions": conditions}})
        api.record(f"{rest} certificate", "PATCH", f"{request}/{rest}", {"status": {"certificate": "eA=="}})

    namespace = api.create("namespaces", "finalize")
    for finalizers in (HOLD, ["x"], []):
        body = api.get(namespace) | {"spec": {"finalizers": finalizers}}
        api.record(f"finalize {finalizers}", "PUT", f"{namespace}/finalize", body)
    api.record("get finalize", "GET", f"{namespace}/finalize")
    api.record("wrong phase", "PATCH", f"{namespace}/status", {"status": {"phase": "Terminating"}})
    api.record("delete finalized", "DELETE", namespace)

    define_widgets(api)
    widget = api.create("widgets", "a")
    body = api.sample("widgets", "a") | {"spec": {"replicas": 1}, "status": {"replicas": 2}}
    api.record("widget without a version", "PUT", f"{widget}/status", body)
    for media in (APPLY, STRATEGIC, ""):
        api.record(f"widget {media}", "PATCH", f"{widget}/status?fieldManager={MANAGER}", body, media)


def watches(api: Session) -> None:
    """Replays one history through each form of a watch."""
    define_widgets(api)
    for resource in ("secrets", "pods", "widgets"):
        collection = api.collection(resource)
        api.get(collection)
        since = "resourceVersion=" + api.get(api.create(resource, "stays"))["metadata"]["resourceVersion"]

        path = api.create(resource, "a", finalizers=HOLD)
        for index, labels in enumerate((LABELS, LABELS, None)):
            api.record(f"{resource} label {index}", "PATCH", path, {"metadata": {"labels": labels}})
        api.record(f"{resource} delete", "DELETE", path)
        api.record(f"{resource} release", "PATCH", path, {"metadata": {"finalizers": None}})
        api.record(f"{resource} delete at once", "DELETE", api.create(resource, "b"))

        watch = f"{collection}?timeoutSeconds=1&watch=true&"
        legacy = collection.replace("/namespaces/", "/watch/namespaces/")
        matching = "resourceVersionMatch=NotOlderThan"
        queries = ["", "limit=1", "continue=x", "labelSelector=(", "fieldSelector=x=y", "sendInitialEvents=true"]
        queries += [f"resourceVersion={version}" for version in ("0", "x", "-1", "999999999")]
        queries += [matching, f"{matching}&sendInitialEvents=false"]
        paths = {query: watch + query for query in queries} | {
            "history": f"{watch}{since}&fieldSelector=metadata.name!=b",
            "removed at once": f"{watch}{since}&fieldSelector=metadata.name=b",
            "by label": f"{watch}{since}&labelSelector=app",
            "by name": f"{watch}{since}&fieldSelector=metadata.name=a",
            "legacy": f"{legacy}?timeoutSeconds=1",
            "legacy by name": f"{legacy}/a?timeoutSeconds=1&{since}",
            "one object": f"{collection}/stays?timeoutSeconds=1&watch=true",
        }

        with ThreadPoolExecutor(len(paths)) as pool:
            calls = [pool.submit(api.record, f"{resource} {label}", "GET", path) for label, path in paths.items()]
            for media in (TABLE, METADATA):
                api.record(f"{resource} {media}", "GET", paths["by name"], media=media)
            for call in calls:
                call.result()


SCENARIOS: dict[str, Callable[[Session], None]] = {
    scenario.__name__: scenario for scenario in (kinds, deletes, scales, pods, subresources, watches)
}
