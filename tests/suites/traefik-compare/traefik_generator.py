"""Generates routes that overlap, and requests for them. A seed always gives the same ones."""

import random
from dataclasses import dataclass

from traefik_objects import (
    ANNOTATION,
    CHANGES,
    GUARDS,
    OFFICE,
    SERVICES,
    STRANGER,
    STRICTER,
    Manifest,
    Service,
    manifest,
    qualified,
)

# Only the routes of this host are broken, or use what clusterd treats more strictly.
ODD_HOST = "odd.lab.test"
HOSTS = ["oak.lab.test", "birch.lab.test", "a.oak.lab.test", "shop.test", "www.shop.test"]
PATHS = ["/", "/api", "/api/", "/api/v1", "/app", "/app/admin", "/admin", "/metrics", "/a.b"]
ENDINGS = ["", "", "", "/", "/x", "/x/y.png", ".php", "s", "/admin"]
ODD_ENDINGS = ["//x", "/./x", "/../admin", "/%2e%2e/admin", "%2Fadmin", "%2fv1", ";a=b", "/a%20b", "/%C3%A9", "%3F",
               "%25", "/..%2Fadmin", "../x", "/%5Cx", "/[1]", "%3Bx", "/%FF", "/."]
QUERIES = ["v=2", "v=3", "v=1&v=2", "v=%32", "debug", "debug=1", "a=1;v=2", "v=2&x=%zz"]
HOST_MATCHERS = [r"HostRegexp(`\.lab\.test$`)", r"HostRegexp(`^[a-z]+\.shop\.test$`)", "Host(`*.lab.test`)"]
CONDITIONS = [
    "Method(`GET`)", "Method(`post`)", "Header(`X-Beta`, `1`)", "HeaderRegexp(`X-Beta`, `^[12]$`)", "Query(`v`, `2`)",
    "Query(`debug`)", "QueryRegexp(`v`, `^[23]`)", f"ClientIP(`{OFFICE}`)", "ClientIP(`192.0.2.0/24`)",
    r"PathRegexp(`\.(php|png)$`)", "PathRegexp(`^/a[a-z]+/`)", "PathPrefix(`/admin`)",
    "Header(`X-Forwarded-Proto`, `https`)",
]
ENTRY_POINTS = [["web"], ["websecure"], ["web", "websecure"], ["vpn"], ["vpn", "web"]]


@dataclass(frozen=True)
class Request:
    client: str
    has_tls: bool
    method: str
    host: str
    target: str
    headers: dict[str, str]
    body: bytes | None

    @property
    def host_name(self) -> str:
        return self.host.lower().split(":")[0].rstrip(".")

    def __str__(self) -> str:
        scheme = "https" if self.has_tls else "http"
        return f"{self.method} {scheme}://{self.host}{self.target} from {self.client} with {self.headers}"


def ingress(name: str, host: str, paths: list[Manifest], settings: dict[str, str]) -> Manifest:
    rule = {"host": host, "http": {"paths": paths}}
    result = manifest("networking.k8s.io/v1", "Ingress", name, spec={"rules": [rule]})

    # With an IngressClass for Traefik, clusterd would leave the routes to it.
    annotations = {f"{ANNOTATION}router.{key}": value for key, value in settings.items()}
    result["metadata"]["annotations"] = annotations | {"kubernetes.io/ingress.class": "traefik"}
    return result


def ingress_path(path: str, kind: str, service: Service) -> Manifest:
    backend = {"service": {"name": service.name, "port": {"number": service.port}}}
    return {"path": path, "pathType": kind, "backend": backend}


def ingress_route(name: str, routes: list[Manifest]) -> Manifest:
    return manifest("traefik.io/v1alpha1", "IngressRoute", name, spec={"routes": routes})


def route(rule: str, service: Service) -> Manifest:
    return {"kind": "Rule", "match": rule, "services": [{"name": service.name, "port": service.port}]}


class Generator:
    """Generates one set of routes, and its requests."""

    def __init__(self, seed: str) -> None:
        self.random = random.Random(seed)
        self.priorities: set[int] = set()

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def priority(self, rule: str) -> int:
        """Returns 0 for the default, the rule's length. No two are equal, since Traefik orders those at random."""
        priority = self.random.randrange(1, 150) if self.chance(0.25) else 0
        while (priority or len(rule)) in self.priorities:
            priority = (priority or len(rule)) + 1

        self.priorities.add(priority or len(rule))
        return priority

    def middlewares(self, host: str) -> list[str]:
        names = self.random.sample(list(CHANGES), self.random.choice([0, 0, 1, 1, 2]))
        if self.chance(0.3):
            names.append(self.random.choice(list(GUARDS)))
        if host == ODD_HOST and self.chance(0.7):
            names.append(self.random.choice([*STRICTER, "missing"]))

        self.random.shuffle(names)
        return names

    def service(self, host: str) -> Service:
        return Service("missing", 0) if host == ODD_HOST and self.chance(0.3) else self.random.choice(SERVICES)

    def rule(self, host: str, path: str) -> str:
        parts = [f"Host(`{host}`)"]
        if not host:
            either = "(Host(`{}`) || Host(`{}`))".format(*self.random.sample(HOSTS, 2))
            parts = [self.random.choice([*HOST_MATCHERS, either])] if self.chance(0.8) else []

        if path:
            parts.append(f"{'Path' if self.chance(0.2) else 'PathPrefix'}(`{path}`)")
        if path and self.chance(0.5):
            form = self.random.choice(["{}", "{}", "!{}", "({} || {})", "!({} && {})"])
            parts.append(form.format(*self.random.sample(CONDITIONS, 2)))
        return " && ".join(parts)

    def ingress_route(self, name: str, host: str, path: str) -> Manifest:
        routes = []
        for each in [path, *self.random.sample(PATHS, self.random.randrange(2))]:
            service = self.service(host)
            entry = route(self.rule(host, each), service)
            entry["priority"] = self.priority(entry["match"])
            entry["middlewares"] = [{"name": it} for it in self.middlewares(host)]

            if "serversscheme" in service.settings:
                entry["services"][0]["scheme"] = "https"
            if self.chance(0.15):
                settings: list[Manifest] = [
                    {"passHostHeader": False},
                    {"port": service.port_name},
                    {"sticky": {"cookie": {"name": "visit"}}},
                    {"middlewares": [{"name": "office"}]},
                ]
                entry["services"][0] |= self.random.choice(settings)
            routes.append(entry)

        result = ingress_route(name, routes)
        if self.chance(0.25):
            result["spec"]["entryPoints"] = self.random.choice(ENTRY_POINTS)
        if self.chance(0.1):
            result["spec"]["tls"] = {}
        return result

    def ingress(self, name: str, host: str, path: str) -> Manifest:
        host = host or self.random.choice(["", "*.lab.test", "*.shop.test"])
        kind = self.random.choice(["Prefix", "Prefix", "Exact", "ImplementationSpecific"]) if path else "Prefix"
        path = path or "/"

        settings = {}
        matcher = "Path" if kind == "Exact" else "PathPrefix"
        if kind == "ImplementationSpecific" and self.chance(0.3):
            matcher = settings["pathmatcher"] = self.random.choice(["Path", "PathRegexp"])
        if priority := self.priority((f"Host(`{host}`) && " if host else "") + f"{matcher}(`{path}`)"):
            settings["priority"] = str(priority)
        if names := self.middlewares(host):
            settings["middlewares"] = ",".join(map(qualified, names))
        if self.chance(0.25):
            settings["entrypoints"] = ",".join(self.random.choice(ENTRY_POINTS))
        if self.chance(0.1):
            settings["tls"] = "true"

        result = ingress(name, host, [ingress_path(path, kind, self.service(host))], settings)
        if self.chance(0.1):
            result["spec"]["defaultBackend"] = ingress_path(path, kind, SERVICES[0])["backend"]
        if host and self.chance(0.15):
            result["spec"]["tls"] = [{"hosts": [host]}]
        return result

    def routes(self) -> list[Manifest]:
        """Each host has a route for all its paths. An empty host stands for several."""
        places = [(host, "") for host in HOSTS]
        places += [(self.random.choice([*HOSTS, ODD_HOST, "", ""]), self.random.choice(PATHS)) for _ in range(18)]
        self.random.shuffle(places)

        kinds = [self.ingress, self.ingress_route]
        return [self.random.choice(kinds)(f"route{number}", *place) for number, place in enumerate(places)]

    def target(self) -> str:
        ending = self.random.choice(ODD_ENDINGS if self.chance(0.15) else ENDINGS)
        path = self.random.choice(PATHS).rstrip("/") + ending
        path = "/" + path.removeprefix("/")
        if self.chance(0.1):
            path = self.random.choice([f"/{path}", f"/x/..{path}", path.upper(), path.replace("a", "%61", 1)])

        return f"{path}?{self.random.choice(QUERIES)}" if self.chance(0.3) else path

    def request(self) -> Request:
        host = self.random.choice([*HOSTS * 3, ODD_HOST, "new.lab.test", "other.test"])
        if self.chance(0.1):
            host = self.random.choice([host.upper(), f"{host}.", f"{host}:8000"])

        method = self.random.choice(["GET"] * 5 + ["POST", "HEAD", "OPTIONS"])
        offers = {
            "Authorization": ["Basic YW5uOnNlY3JldA==", "Basic YW5uOnNlY3JldA==", "Basic YW5uOm5v"],
            "Cookie": ["session=good", "session=good", "session=old"],
            "Origin": ["https://friend.test", "https://enemy.test"],
            "X-Auth-User": ["root"],
            "X-Beta": ["1", "2", "12"],
            "X-Forwarded-For": [OFFICE],
            "X-Forwarded-Proto": ["https"],
        }
        headers = {name: self.random.choice(values) for name, values in offers.items() if self.chance(0.4)}
        if method == "OPTIONS":
            headers["Access-Control-Request-Method"] = "PUT"

        body = b"x" * self.random.choice([5, 50]) if method == "POST" else None
        client = self.random.choice([OFFICE, STRANGER])
        return Request(client, self.chance(0.4), method, host, self.target(), headers, body)
