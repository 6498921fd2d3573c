"""HTTP requests, for programs that run in a host's network namespace."""

import http.client
import json
import ssl
from dataclasses import dataclass

from .checks import require

TIMEOUT_SECONDS = 120


@dataclass(frozen=True)
class Response:
    status: int
    text: str
    warnings: str = ""


@dataclass(frozen=True)
class Server:
    address: str
    port: int
    tls: ssl.SSLContext | None = None
    timeout: float = TIMEOUT_SECONDS

    def send(self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> Response:
        """Sends one request on a new connection. A failed connection gives the status 0."""
        connection = (
            http.client.HTTPSConnection(self.address, self.port, timeout=self.timeout, context=self.tls)
            if self.tls
            else http.client.HTTPConnection(self.address, self.port, timeout=self.timeout)
        )
        content = None if body is None else json.dumps(body)
        content_type = {"Content-Type": "application/json"} if content else {}

        try:
            connection.request(method, path, content, content_type | (headers or {}))
            response = connection.getresponse()
            return Response(response.status, response.read().decode(errors="replace"), response.getheader("Warning", ""))
        except (OSError, http.client.HTTPException) as error:
            return Response(0, str(error))
        finally:
            connection.close()

    def fetch(self, path: str, body: object = None) -> str:
        """Sends a GET, or a POST if there is a body. It must succeed."""
        response = self.send("GET" if body is None else "POST", path, body)
        require(200 <= response.status < 300, f"{self.address}:{self.port}{path}: {response.status} {response.text}")
        return response.text
