"""Checks on any master that each kind has a generator, and that the API accepts what those make.

Usage: coverage.py KUBECONFIG PKI-DIRECTORY. tests/it/tenants.rs runs it.
"""

import json
import ssl
import sys
from collections.abc import Callable
from functools import partial
from urllib.parse import urlsplit

import definitions
from harness.checks import require, run, run_main, wait_until
from harness.cluster import EXECUTABLE
from harness.web import Server
from kinds import NAMESPACE, RBAC, claim_in_use, names
from manifests import collection_path, manifest

SIZE = 3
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


if __name__ == "__main__":
    run_main(main)
