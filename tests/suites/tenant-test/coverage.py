"""Checks on any master that each kind and each route has a large input, and that the API accepts the inputs.

Usage: coverage.py KUBECONFIG PKI-DIRECTORY. tests/it/api/tenants.rs runs it.
"""

import json
import ssl
import sys
from collections.abc import Callable
from functools import partial
from urllib.parse import urlsplit

import definitions
import routes
from harness.checks import require, run, run_main, wait_until
from harness.cluster import EXECUTABLE
from harness.web import Server
from kinds import NAMESPACE, RBAC, claim_in_use, names
from manifests import Manifest, collection_path, manifest, role_binding

SIZE = 3
USER = "pat"
# In these groups, upstream's roles name resources that clusterd does not store.
UPSTREAM_ONLY = ["coordination.k8s.io", "metrics.k8s.io", "custom.metrics.k8s.io", "external.metrics.k8s.io"]


def writable_resources(ctl: Callable[..., str], api: Server) -> set[str]:
    """Also those that are not defined here, but that a built-in role lets a component watch."""
    served = set(ctl("api-resources", "-o", "name").split())
    writable = set(ctl("api-resources", "-o", "name", "--namespaced=true", "--verbs=create").split())

    roles = json.loads(api.fetch(f"/apis/{RBAC}/clusterroles"))["items"]
    rules = [rule for role in roles for rule in role.get("rules") or [] if "watch" in rule["verbs"]]
    for rule in rules:
        groups = [group for group in rule.get("apiGroups", []) if "." in group and group not in UPSTREAM_ONLY]
        watched = {f"{name}.{group}" for group in groups for name in rule["resources"] if name.isalnum()}
        writable |= watched - served

    return writable


def rules_in(api: Server, namespace: str) -> Manifest:
    """Asks the authorizer for all that the user may do in a namespace."""
    request = routes.review(routes.AUTHORIZATION, "SelfSubjectRulesReview", namespace=namespace)(0)
    status: Manifest = json.loads(request.send(api, USER).text)["status"]
    return status


def allows(rules: Manifest, verb: str, group: str, resource: str) -> bool:
    wanted = {"verbs": verb, "apiGroups": group, "resources": resource}
    return any(all({value, "*"} & set(rule[key]) for key, value in wanted.items()) for rule in rules["resourceRules"])


def route_name(verb: str, group: str, resource: Manifest) -> str:
    """Names a route as `routes.py` does."""
    name: str = resource["name"]
    subresource = name.partition("/")[2]
    if subresource:
        return f"*/{subresource}" if subresource in ("status", "scale") else name

    # A resource that cannot be watched is not stored, and has a handler of its own.
    has_generator = verb == "create" and resource["namespaced"]
    return verb if has_generator or "watch" in resource["verbs"] else f"{name}.{group}".rstrip(".")


def callable_routes(api: Server) -> set[str]:
    """Derives the user's routes from the server's discovery documents, its list of paths and its authorizer."""
    in_namespace = rules_in(api, NAMESPACE)
    in_cluster = rules_in(api, "default")
    found = {path.rstrip("/") for rule in in_cluster["nonResourceRules"] for path in rule["nonResourceURLs"]}

    for path in json.loads(api.fetch("/"))["paths"]:
        # A service authorizes its requests itself, so any answer but the authorizer's comes from a handler.
        is_discovery = path.startswith(("/api/", "/apis/"))
        if not is_discovery and "cannot get path" not in routes.Request(path, is_endless=True).send(api, USER).text:
            found.add(path)

    groups = json.loads(api.fetch("/apis"))["groups"]
    versions = {f"/apis/{it['groupVersion']}": group["name"] for group in groups for it in group["versions"]}
    for path, group in {"/api/v1": "", **versions}.items():
        for resource in json.loads(api.fetch(path))["resources"]:
            rules = in_namespace if resource["namespaced"] else in_cluster
            verbs = [verb for verb in resource["verbs"] if allows(rules, verb, group, resource["name"])]
            found |= {route_name(verb, group, resource) for verb in verbs}

    return found - {"create"}


def check_routes(api: Server) -> None:
    """Each route has a request, and each request grows and reaches its route."""
    for one in [role_binding(USER, "admin"), *routes.targets()]:
        api.fetch(collection_path(NAMESPACE, one), one)
    wait_until("the roles apply", lambda: allows(rules_in(api, NAMESPACE), "create", "clusterd.io", "images"))

    served = callable_routes(api)
    missing = served - routes.ALL.keys()
    require(not missing, f"add large inputs to tests/suites/tenant-test/routes.py for: {' '.join(sorted(missing))}")
    unknown = routes.ALL.keys() - served
    require(not unknown, f"routes.py has inputs for what a user cannot call: {' '.join(sorted(unknown))}")

    for name, route in routes.ALL.items():
        request = route(SIZE)
        require(route(10 * SIZE) != request, f"the input for {name} does not grow")

        response = request.send(api, USER)
        has_missed = response.status in {401, 403, 404, 405} - set(request.refusals)
        require(not has_missed, f"the input for {name} misses its route: {response.status} {response.text[:300]}")


def check_selector_budget(api: Server) -> None:
    """All selectors of a claim have one budget, in which equal ones count once."""
    distinct = names(200, "device.driver.matches('a{}')")
    for expressions, status in [(distinct, 422), (distinct[:1] * 200, 201)]:
        claim = claim_in_use("big", expressions)[-1]
        response = api.send("POST", collection_path(NAMESPACE, claim) + "?dryRun=All", claim)
        require(response.status == status, f"expected {status} for a claim: {response.text[:300]}")


def main() -> None:
    kubeconfig, pki = sys.argv[1:]
    ctl = partial(run, EXECUTABLE, "ctl", f"--kubeconfig={kubeconfig}")
    url = urlsplit(json.loads(ctl("config", "view", "-o", "json"))["clusters"][0]["cluster"]["server"])

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(f"{pki}/ca.crt")
    tls.load_cert_chain(f"{pki}/admin.crt", f"{pki}/admin.key")
    api = Server(url.hostname, url.port, tls)

    definitions.install(ctl)
    missing = writable_resources(ctl, api) - definitions.BY_RESOURCE.keys()
    require(not missing, f"add generators to tests/suites/tenant-test/kinds.py for: {' '.join(sorted(missing))}")

    api.fetch("/api/v1/namespaces", manifest("v1", "Namespace", NAMESPACE))
    wait_until("pods are admitted", lambda: api.fetch(f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts/default"))

    for name, generator in definitions.BY_RESOURCE.items():
        objects = generator.make(SIZE)
        require(len(str(generator.make(10 * SIZE)[-1])) > len(str(objects[-1])), f"the input for {name} does not grow")

        # The inputs share their names, so only the pod that a Binding needs is stored.
        query = "" if name == "bindings" else "?dryRun=All"
        for one in objects:
            api.fetch(collection_path(NAMESPACE, one) + query, one)
        api.send("DELETE", f"/api/v1/namespaces/{NAMESPACE}/pods/big?gracePeriodSeconds=0")

    check_selector_budget(api)
    check_routes(api)


if __name__ == "__main__":
    run_main(main)
