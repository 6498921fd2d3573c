"""Records one server's responses, without the values that two correct servers would not share."""

import json
import re
from typing import Any

from api_samples import SAMPLES
from harness import web
from harness.checks import require

Json = Any

MERGE = "application/merge-patch+json"
MANAGER = "compare"
# Only the presence of these fields is compared.
GENERATED = {"uid", "resourceVersion", "message", "token", "continue", "clusterIP", "clusterIPs"}
GENERATED_TEXT = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|\d+s|[0-9a-f-]{36}")  # A time, an age or a UID.


def normalize(value: Json, ignored: set[str]) -> Json:
    if isinstance(value, list):
        return [normalize(item, ignored) for item in value]
    if not isinstance(value, dict):
        return "generated" if isinstance(value, str) and GENERATED_TEXT.fullmatch(value) else value

    fields = {key: item for key, item in value.items() if key not in ignored}
    if entries := fields.get("managedFields"):
        # Their order depends on the time, and only clusterd runs controllers.
        own = [entry for entry in entries if entry["manager"] == MANAGER]
        fields["managedFields"] = {f"{entry['operation']}/{entry.get('subresource', '')}": entry for entry in own}

    return {key: bool(item) if key in GENERATED else normalize(item, ignored) for key, item in fields.items()}


class Session:
    """The requests of one scenario, in a namespace of its own."""

    def __init__(self, server: web.Server, namespace: str) -> None:
        self.server = server
        self.namespace = namespace
        self.responses: dict[str, Json] = {}
        self.ignored = {"description"}
        self.resources: dict[str, Json] = {}

        self.discover()
        self.create("namespaces", namespace)
        self.create("serviceaccounts", "pods")

    def get(self, path: str) -> Json:
        return json.loads(self.server.fetch(path))

    def discover(self) -> None:
        groups = [group["preferredVersion"]["groupVersion"] for group in self.get("/apis")["groups"]]
        for version in ["v1", *groups]:
            root = "/api/v1" if version == "v1" else f"/apis/{version}"
            for resource in self.get(root)["resources"]:
                scope = f"/namespaces/{self.namespace}" if resource["namespaced"] else ""
                place = {"apiVersion": version, "path": f"{root}{scope}/{resource['name']}"}
                self.resources.setdefault(resource["name"], resource | place)

    def collection(self, resource: str) -> str:
        return str(self.resources[resource]["path"])

    def sample(self, resource: str, name: str, **metadata: Json) -> Json:
        sample = SAMPLES[resource]
        header = {key: self.resources[resource][key] for key in ("apiVersion", "kind")}
        return header | sample | {"metadata": {"name": name} | sample.get("metadata", {}) | metadata}

    def create(self, resource: str, name: str, **metadata: Json) -> str:
        """Stores the resource's sample, and returns its path."""
        body = self.sample(resource, name, **metadata)
        response = self.server.send("POST", self.collection(resource), body, {"User-Agent": MANAGER})
        require(response.status == 201, f"cannot create {resource}/{name}: {response.text}")
        return f"{self.collection(resource)}/{body['metadata']['name']}"

    def record(self, label: str, method: str, path: str, body: Json = None, media: str = "") -> None:
        """Sends a request. `media` is the type of a patch, or else the type to accept."""
        header = {"Content-Type": media or MERGE} if method == "PATCH" else {"Accept": media or "application/json"}
        response = self.server.send(method, path, body, {"User-Agent": MANAGER} | header)
        require(response.status, f"{method} {path}: {response.text}")
        require(label not in self.responses, f"two requests have the label {label}")

        documents = [json.loads(line) for line in response.text.splitlines() if line.startswith('{"')]
        self.responses[label] = {
            "code": response.status,
            "warnings": response.warnings,
            "body": normalize(documents, self.ignored),
        }
