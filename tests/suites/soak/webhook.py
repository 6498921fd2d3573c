"""The admission webhook that the soak test's cluster calls."""

import base64
import http.server
import json
import ssl
import threading
from pathlib import Path


class Webhook(http.server.BaseHTTPRequestHandler):
    """A mutating webhook that sets an annotation."""

    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        patch = [
            {
                "op": "add",
                "path": "/metadata/annotations",
                "value": {"webhook": "called"},
            }
        ]
        review["response"] = {
            "uid": review.pop("request")["uid"],
            "allowed": True,
            "patchType": "JSONPatch",
            "patch": base64.b64encode(json.dumps(patch).encode()).decode(),
        }
        body = json.dumps(review).encode()
        self.send_response_only(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def start_webhook(pki: Path) -> dict[str, str]:
    """Serves the webhook on loopback with the master's certificate; returns its settings."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pki / "apiserver.crt", pki / "apiserver.key")
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Webhook)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return {
        "WEBHOOK_URL": f"https://127.0.0.1:{server.server_port}/",
        "WEBHOOK_CA": base64.b64encode((pki / "ca.crt").read_bytes()).decode(),
    }
