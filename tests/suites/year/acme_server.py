"""An ACME server for one name and one order at a time. Pebble is a Go program, and would ignore the shifted clock.

It validates the HTTP-01 challenge, but verifies no signature. tests/it/ingress/acme.rs checks the protocol against Pebble.
"""

import base64
import json
import secrets
import ssl
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from harness.checks import run
from harness.web import Server

PORT = 14000
URL = f"https://127.0.0.1:{PORT}"
SITE_NAME = "site.test"
LIFETIME_DAYS = 90


def decode(base64url: str) -> bytes:
    return base64.urlsafe_b64decode(base64url + "==")


class AcmeServer(ThreadingHTTPServer):
    def __init__(self, work: Path, site_address: str) -> None:
        """`work` has the keys and certificates of the CA and of this server."""
        super().__init__(("127.0.0.1", PORT), Handler)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(work / "acme.crt", work / "acme.key")
        self.socket = tls.wrap_socket(self.socket, server_side=True)

        self.work = work
        self.site = Server(site_address, 80)
        self.status = ""
        self.token = ""
        self.certificates: list[str] = []

    def validate(self) -> None:
        response = self.site.send("GET", f"/.well-known/acme-challenge/{self.token}", headers={"Host": SITE_NAME})
        self.status = "ready" if response.text.startswith(f"{self.token}.") else "invalid"

    def issue(self, request: bytes) -> None:
        file = self.work / "request.der"
        file.write_bytes(request)
        command = f"openssl x509 -req -inform DER -copy_extensions copy -days {LIFETIME_DAYS} -subj /CN={SITE_NAME}"
        files = [f"-in={file}", f"-CA={self.work}/ca.crt", f"-CAkey={self.work}/ca.key"]
        self.certificates.append(run(*command.split(), *files))
        self.status = "valid"

    def respond(self, path: str, payload: Any) -> str:
        if path == "/certificate":
            return self.certificates[-1]
        if path == "/new-order":
            self.status = "pending"
            self.token = secrets.token_urlsafe()
        elif path == "/challenge":
            self.validate()
        elif path == "/finalize" and self.status == "ready":
            self.issue(decode(payload["csr"]))

        status = "valid" if self.status == "ready" else self.status
        identifier = {"type": "dns", "value": SITE_NAME}
        challenge = {"type": "http-01", "url": f"{URL}/challenge", "token": self.token, "status": status}
        others = {
            "/directory": {f"new{name.title()}": f"{URL}/new-{name}" for name in ("nonce", "account", "order")},
            "/new-account": {"status": "valid"},
            "/authorization": {"identifier": identifier, "status": status, "challenges": [challenge]},
            "/challenge": challenge,
        }
        order = {
            "status": self.status,
            "authorizations": [f"{URL}/authorization"],
            "finalize": f"{URL}/finalize",
            "certificate": f"{URL}/certificate" if self.status == "valid" else None,
        }
        return json.dumps(others.get(path, order))


class Handler(BaseHTTPRequestHandler):
    server: AcmeServer

    def reply(self, body: str) -> None:
        self.send_response_only(200)
        self.send_header("Replay-Nonce", secrets.token_urlsafe())
        self.send_header("Location", URL + self.path.replace("new-", ""))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def do_HEAD(self) -> None:
        self.reply("")

    def do_GET(self) -> None:
        self.reply(self.server.respond(self.path, None))

    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.reply(self.server.respond(self.path, json.loads(decode(message["payload"]) or "null")))
