"""What the generated routes refer to: Traefik's kinds, Middlewares and Services."""

from dataclasses import dataclass, field
from typing import Any

from harness.cluster import LINK

Manifest = dict[str, Any]

NAMESPACE = "default"
ANNOTATION = "traefik.ingress.kubernetes.io/"
STRICT = "clusterd.io/strict-traefik"
OFFICE = "127.0.0.2"
STRANGER = "127.0.0.3"
AUTH_PORT = 9000
# Traefik waits until it can list all of its kinds.
KINDS = [
    "IngressRoute", "IngressRouteTCP", "IngressRouteUDP", "Middleware", "MiddlewareTCP", "ServersTransport",
    "ServersTransportTCP", "TLSOption", "TLSStore", "TraefikService",
]


def chain(*names: str) -> Manifest:
    return {"chain": {"middlewares": [{"name": name} for name in names]}}


GUARDS: dict[str, Manifest] = {
    "office": {"ipAllowList": {"sourceRange": [OFFICE]}},
    "nobody": {"ipWhiteList": {"sourceRange": ["192.0.2.0/24"]}},
    "password": {"basicAuth": {"secret": "users", "headerField": "X-Auth-User", "removeHeader": True}},
    "sso": {"forwardAuth": {"address": f"http://{LINK}.1:{AUTH_PORT}", "authResponseHeadersRegex": "^X-Auth-"}},
    "sso-list": {"forwardAuth": {"address": f"http://{LINK}.1:{AUTH_PORT}", "authResponseHeaders": ["X-Auth-User"]}},
    "full": {"inFlightReq": {"amount": 0}},
    "small": {"buffering": {"maxRequestBodyBytes": 10}},
    "https": {"redirectScheme": {"scheme": "https", "permanent": True}},
    "moved": {"redirectRegex": {"regex": "^https?://([^/]+)/app/(.*)", "replacement": "https://$1/new/${2}"}},
    "staff": chain("office", "strip", "password"),
}
CHANGES: dict[str, Manifest] = {
    "strip": {"stripPrefix": {"prefixes": ["/api", "/app/"]}},
    "strip-regex": {"stripPrefixRegex": {"regex": ["/api/v[0-9]+", "/a[a-z]+"]}},
    "add": {"addPrefix": {"prefix": "/base"}},
    "replace": {"replacePath": {"path": "/fixed"}},
    "replace-regex": {"replacePathRegex": {"regex": "^/api/(.*)", "replacement": "/rest/$1"}},
    "secure": {"headers": {"stsSeconds": 60, "frameDeny": True, "customResponseHeaders": {"X-Frame-Options": "own"}}},
    "cors": {
        "headers": {
            "accessControlAllowOriginList": ["https://friend.test"],
            "accessControlAllowMethods": ["GET", "PUT"],
            "accessControlAllowCredentials": True,
            "accessControlExposeHeaders": ["X-One", "X-Two"],
            "accessControlMaxAge": 100,
            "addVaryHeader": True,
        }
    },
    "cors-any": {"headers": {"accessControlAllowOriginList": ["*"], "accessControlAllowHeaders": ["*"]}},
    "cors-regex": {"headers": {"accessControlAllowOriginListRegex": ["^https://fr"]}},
    "roomy": {"inFlightReq": {"amount": 20}},
    "rate": {"rateLimit": {"average": 10000, "burst": 10000}},
    "compress": {"compress": {}},
    "proto": {"headers": {"customRequestHeaders": {"X-Forwarded-Proto": "https"}}},
    "ssl-ignored": {"headers": {"sslRedirect": True}},
    "proto-https": chain("proto", "https"),
}
# With these, clusterd refuses or redirects requests on purpose. The others have the annotation STRICT.
STRICTER: dict[str, Manifest] = {
    "ssl-redirect": {"headers": {"sslRedirect": True}},
    "kept-https": {"redirectScheme": {"scheme": "https"}},
    "proto-kept": chain("proto", "kept-https"),
    "empty": {"headers": {}},
    "no-prefix": {"addPrefix": {}},
    "bad-range": {"ipAllowList": {"sourceRange": ["127.0.0.0/8,10.0.0.0/8"]}},
    "bad-encoding": {"compress": {"encodings": ["deflate"]}},
    "no-pages": {"errors": {"status": ["500-599"], "service": {"name": "no-pages", "port": 80}}},
    "dangling": chain("missing"),
}


@dataclass(frozen=True)
class Service:
    """A Service with one port, and a backend of its own."""

    name: str
    target_port: int
    port: int = 80
    port_name: str = "web"
    has_tls: bool = False
    is_ready: bool = True
    settings: dict[str, str] = field(default_factory=dict)

    def manifests(self) -> list[Manifest]:
        service = manifest("v1", "Service", self.name, spec={"ports": [{"name": self.port_name, "port": self.port}]})
        service["metadata"]["annotations"] = {f"{ANNOTATION}service.{key}": it for key, it in self.settings.items()}

        endpoints = manifest("discovery.k8s.io/v1", "EndpointSlice", self.name, addressType="IPv4")
        endpoints["metadata"]["labels"] = {"kubernetes.io/service-name": self.name}
        endpoints["ports"] = [{"name": self.port_name, "port": self.target_port}]
        conditions = {"ready": self.is_ready, "serving": self.is_ready}
        endpoints["endpoints"] = [{"addresses": [f"{LINK}.1"], "conditions": conditions}]
        return [service, endpoints]


def qualified(middleware: str) -> str:
    return f"{NAMESPACE}-{middleware}@kubernetescrd"


SERVICES = [
    *(Service(f"web{number}", 9100 + number) for number in range(16)),
    Service("tls-port", 9001, port=443, has_tls=True),
    Service("tls-name", 9002, port=8443, port_name="https", has_tls=True),
    Service("tls-scheme", 9003, has_tls=True, settings={"serversscheme": "https"}),
    Service("guarded", 9004, settings={"middlewares": qualified("office")}),
    Service("own-host", 9005, settings={"passhostheader": "false"}),
    Service("sticky", 9006, settings={"sticky.cookie": "true", "sticky.cookie.name": "visit"}),
    Service("unready", 9007, is_ready=False),
]
# No generated route leads to it.
MARKER = Service("marker", 9008)
BACKENDS = [*SERVICES, MARKER]


def manifest(version: str, kind: str, name: str, **fields: object) -> Manifest:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}


def definition(kind: str) -> Manifest:
    plural = f"{kind.lower()}s"
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {"name": "v1alpha1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    names = {"kind": kind, "plural": plural}
    spec = {"group": "traefik.io", "scope": "Namespaced", "names": names, "versions": [version]}
    return manifest("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.traefik.io", spec=spec)


def shared_objects() -> list[Manifest]:
    # The password is "secret".
    objects = [manifest("v1", "Secret", "users", stringData={"users": "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ="})]
    for name, spec in (GUARDS | CHANGES | STRICTER).items():
        middleware = manifest("traefik.io/v1alpha1", "Middleware", name, spec=spec)
        middleware["metadata"]["annotations"] = {} if name in STRICTER else {STRICT: "true"}
        objects.append(middleware)

    for service in BACKENDS:
        objects += service.manifests()
    return objects
