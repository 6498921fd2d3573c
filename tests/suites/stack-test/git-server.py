"""Serves the repositories in a directory with `git http-backend`: git-server.py DIRECTORY PORT.

A path below /private needs the token walnut-token. /moved redirects there, and /other is no Git server.
"""

import base64
import os
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    def answer(self, code: int, headers: list[str], body: bytes = b"") -> None:
        self.send_response(code)
        for header in headers:
            self.send_header(*header.split(": ", 1))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        login = base64.b64decode(self.headers.get("Authorization", "").removeprefix("Basic "))

        if path.startswith("/other"):
            self.answer(500, ["Content-Type: text/plain"], b"a private page\n")
        elif path.startswith("/moved"):
            self.answer(302, ["Location: " + self.path.replace("/moved", "/private")])
        elif path.startswith("/private") and not login.endswith(b":walnut-token"):
            self.answer(401, ['WWW-Authenticate: Basic realm="git"'])
        else:
            self.run_backend(path.removeprefix("/private"), query)

    do_POST = do_GET

    def run_backend(self, path: str, query: str) -> None:
        environment = {
            "PATH": os.environ["PATH"],
            "GIT_PROJECT_ROOT": sys.argv[1],
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "REQUEST_METHOD": self.command,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
        }
        request = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        command = ["git", "http-backend"]
        output = subprocess.run(command, input=request, env=environment, capture_output=True, check=False)

        head, _, body = output.stdout.partition(b"\r\n\r\n")
        headers = head.decode().split("\r\n")
        self.answer(404 if "Status: 404 Not Found" in headers else 200, headers, body)


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler).serve_forever()
