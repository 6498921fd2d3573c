"""What an administrator installs, so that a namespace can write every kind that clusterd acts on."""

import json
from collections.abc import Callable
from pathlib import Path

from harness.checks import wait_until
from kinds import DEVICES, FEDERATION, GATEWAY, GENERATORS, RBAC, TRAEFIK
from manifests import Manifest, manifest, plural, resource_name

ROOT = Path(__file__).resolve().parents[3]
FILES = ["docs/monitoring-crds.yaml", "embedded/federation.yaml"]
BY_RESOURCE = {resource_name(generator.make(1)[-1]): generator for generator in GENERATORS}


def open_definition(sample: Manifest, scope: str = "Namespaced") -> Manifest:
    """It has no schema, because clusterd must not rely on the limits of one that others maintain."""
    group, version = sample["apiVersion"].split("/")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": version, "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}]
    names = {"kind": sample["kind"], "plural": plural(sample["kind"])}

    spec = {"group": group, "scope": scope, "names": names, "versions": versions}
    metadata = {"annotations": {"api-approved.kubernetes.io": "unapproved, for tests"}}
    return manifest("apiextensions.k8s.io/v1", "CustomResourceDefinition", resource_name(sample), metadata, spec=spec)


def install(ctl: Callable[..., str]) -> None:
    """Defines the kinds, adds all of them to the role `edit`, and offers a device."""

    def apply(*objects: Manifest) -> None:
        ctl("apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    samples = [generator.make(1)[-1] for generator in GENERATORS]
    ctl("apply", *[f"--filename={ROOT / file}" for file in FILES])
    apply(
        open_definition(manifest(GATEWAY, "GatewayClass", ""), "Cluster"),
        *[open_definition(sample) for sample in samples if sample["apiVersion"] in (GATEWAY, TRAEFIK)],
    )
    wait_until("all kinds are served", lambda: BY_RESOURCE.keys() <= set(ctl("api-resources", "-o", "name").split()))

    labels = {"rbac.authorization.k8s.io/aggregate-to-edit": "true"}
    rule = {"apiGroups": ["*"], "resources": [plural(sample["kind"]) for sample in samples], "verbs": ["create"]}
    images = {"apiGroups": ["clusterd.io"], "resources": ["images"], "verbs": ["create", "list", "delete"]}
    pool = {"name": "p", "generation": 1, "resourceSliceCount": 1}
    devices = {"driver": "d.test", "allNodes": True, "pool": pool, "devices": [{"name": "d"}]}
    apply(
        manifest(RBAC, "ClusterRole", "all-kinds", {"labels": labels}, rules=[rule, images]),
        manifest(DEVICES, "DeviceClass", "any", spec={}),
        manifest(DEVICES, "ResourceSlice", "one", spec=devices),
        manifest(FEDERATION, "Cluster", "hub", spec={"hub": True}),
    )
