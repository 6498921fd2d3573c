"""Both ends of a request: the client, and the backends with the authentication service."""

import http.client
import socket
import ssl
import threading
import uuid
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

from harness.cluster import LINK
from traefik_generator import Request
from traefik_objects import AUTH_PORT, BACKENDS

ID_HEADER = "X-Comparison"
REQUEST_HEADERS = ("host", "authorization", "x-auth-user", "x-forwarded-prefix", "x-forwarded-proto")
RESPONSE_HEADERS = ("access-control-", "location", "strict-transport-security", "x-frame-options")

CLIENT_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
CLIENT_TLS.check_hostname = False
CLIENT_TLS.verify_mode = ssl.CERT_NONE


@dataclass
class Outcome:
    status: int = 0
    # The backend records this itself, so it is set whatever the client gets.
    backend: str | None = None
    details: dict[str, str] = field(default_factory=dict, compare=False)

    def __str__(self) -> str:
        return f"{self.status} from {self.backend}" if self.backend else str(self.status)


IN_PROGRESS: dict[str, Outcome] = {}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self) -> None:
        port = self.connection.getsockname()[1]
        if port == AUTH_PORT:
            self.send_response({"session=good": 200, "session=old": 302}.get(self.headers["Cookie"], 401))
            self.send_header("X-Auth-User", "bob")
        else:
            outcome = IN_PROGRESS[self.headers[ID_HEADER]]
            outcome.backend = next(service.name for service in BACKENDS if service.target_port == port)
            outcome.details = {name: ",".join(self.headers.get_all(name, [])) for name in REQUEST_HEADERS}
            outcome.details["path"] = unquote(self.path.split("?")[0])
            self.send_response(200)

        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_GET = do_HEAD = do_OPTIONS = do_POST = answer

    def log_message(self, *_: object) -> None:
        pass


class Backend(ThreadingHTTPServer):
    def server_bind(self) -> None:
        """Leaves out the lookup of the address's name."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)


def start_backends(pki: Path) -> None:
    # Any certificate will do, since neither proxy verifies it.
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pki / "admin.crt", pki / "admin.key")

    ports = {service.target_port: service.has_tls for service in BACKENDS} | {AUTH_PORT: False}
    for port, has_tls in ports.items():
        server = Backend((f"{LINK}.1", port), Handler)
        if has_tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()


@dataclass(frozen=True)
class Proxy:
    http_port: int
    https_port: int

    def send(self, request: Request) -> Outcome:
        """Follows no redirect. A failed connection gives the status 0."""
        key = uuid.uuid4().hex
        outcome = IN_PROGRESS[key] = Outcome()
        port = self.https_port if request.has_tls else self.http_port
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30, source_address=(request.client, 0))

        try:
            connection.connect()
            if request.has_tls:
                connection.sock = CLIENT_TLS.wrap_socket(connection.sock, server_hostname=request.host_name)
            headers = request.headers | {"Host": request.host, ID_HEADER: key}
            connection.request(request.method, request.target, request.body, headers)
            response = connection.getresponse()
            response.read()
        except (OSError, http.client.HTTPException):
            return outcome
        finally:
            connection.close()
            del IN_PROGRESS[key]

        outcome.status = response.status
        outcome.details["cookie"] = response.getheader("Set-Cookie", "").split("=")[0]
        for name, value in response.getheaders():
            if name.lower().startswith(RESPONSE_HEADERS):
                outcome.details[name.lower()] = value
        return outcome
