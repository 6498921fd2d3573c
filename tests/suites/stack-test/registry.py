"""Publishes images to a registry on this host, and stands before it as Docker Hub's servers do.

    registry.py serve WORK
    registry.py push WORK REPOSITORY [NAME=VALUE...]

`push` gives the tag `latest` an index of two platforms, without touching Docker. The image has the variables, and
serves $VERSION. The variable OTHER goes only to the image of the other platform.

`serve` passes requests on to the registry, and lists them in WORK/requests. It demands a token, which it gives for
the repository `private` only to robin. It answers 429 while WORK/limited exists. Posts to /chat go to WORK/chat.
"""

import base64
import gzip
import hashlib
import http.client
import io
import json
import platform
import sys
import tarfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

FRONT_PORT = 5000
REGISTRY_PORT = 5001
LOGIN = "Basic " + base64.b64encode(b"robin:walnut-41").decode()
OCI = "application/vnd.oci.image"
SCRIPT = 'echo $VERSION >/index.html; [ $VERSION != broken ] && trap exit TERM && { /busybox httpd -f -h / & wait; }'


def ask(method: str, path: str, body: bytes, headers: dict[str, str]) -> http.client.HTTPResponse:
    connection = http.client.HTTPConnection("127.0.0.1", REGISTRY_PORT, timeout=30)
    connection.request(method, path, body or None, headers)
    return connection.getresponse()


def digest(content: bytes) -> str:
    return "sha256:" + hashlib.sha256(content).hexdigest()


def store(repository: str, kind: str, content: bytes, tag: str = "") -> dict[str, object]:
    media_type = f"{OCI}.{kind}"
    if kind.startswith(("manifest", "index")):
        path = f"/v2/{repository}/manifests/{tag or digest(content)}"
        answer = ask("PUT", path, content, {"Content-Type": media_type})
    else:
        upload = urlsplit(ask("POST", f"/v2/{repository}/blobs/uploads/", b"", {}).headers["Location"])
        answer = ask("PUT", f"{upload.path}?{upload.query}&digest={digest(content)}", content, {})
    if answer.status != 201:
        sys.exit(answer.read().decode())
    return {"mediaType": media_type, "digest": digest(content), "size": len(content)}


def push(work: Path, repository: str, variables: list[str]) -> None:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as files:
        files.add(work / "bin/busybox", "busybox")
    layer = store(repository, "layer.v1.tar+gzip", gzip.compress(archive.getvalue(), 1, mtime=0))

    own = "arm64" if platform.machine() == "aarch64" else "amd64"
    entries = []
    for architecture in ["s390x", own]:
        environment = [entry for entry in variables if architecture != own or not entry.startswith("OTHER=")]
        target = {"os": "linux", "architecture": architecture}
        config = target | {
            "config": {"Env": environment, "Cmd": ["/busybox", "sh", "-c", SCRIPT], "ExposedPorts": {"80/tcp": {}}},
            "rootfs": {"type": "layers", "diff_ids": [digest(archive.getvalue())]},
        }
        stored = store(repository, "config.v1+json", json.dumps(config).encode())
        manifest = {"schemaVersion": 2, "mediaType": f"{OCI}.manifest.v1+json", "config": stored, "layers": [layer]}
        entries.append(store(repository, "manifest.v1+json", json.dumps(manifest).encode()) | {"platform": target})

    index = {"schemaVersion": 2, "mediaType": f"{OCI}.index.v1+json", "manifests": entries}
    store(repository, "index.v1+json", json.dumps(index).encode(), "latest")


class Front(BaseHTTPRequestHandler):
    work = Path()

    def reply(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
        self.send_response(status)
        for name, value in ({"Content-Length": str(len(body))} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def note(self, file: str, line: str) -> None:
        with (self.work / file).open("a") as log:
            log.write(line + "\n")

    def do_POST(self) -> None:
        self.note("chat", self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.reply(200, {}, b"ok")

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        authorization = self.headers["Authorization"]
        if url.path == "/token":
            is_private = ":private:" in "".join(parse_qs(url.query).get("scope", []))
            token = "valid" if authorization == LOGIN or not is_private else "useless"
            return self.reply(200, {}, json.dumps({"token": token}).encode())
        if authorization != "Bearer valid":
            challenge = f'Bearer realm="http://127.0.0.1:{FRONT_PORT}/token",service="front"'
            return self.reply(401, {"WWW-Authenticate": challenge})

        self.note("requests", f"{self.headers['User-Agent'].split('/')[0]} {self.command} {self.path}")
        if (self.work / "limited").exists():
            return self.reply(429, {"Retry-After": "45"})
        if "/blobs/" in url.path:
            return self.reply(307, {"Location": f"http://127.0.0.1:{REGISTRY_PORT}{url.path}"})

        answer = ask(self.command, self.path, b"", {"Accept": ", ".join(self.headers.get_all("Accept", []))})
        self.reply(answer.status, dict(answer.headers.items()), answer.read())

    def do_HEAD(self) -> None:
        self.do_GET()


if __name__ == "__main__":
    Front.work = Path(sys.argv[2])
    if sys.argv[1] == "push":
        push(Front.work, sys.argv[3], sys.argv[4:])
    else:
        ThreadingHTTPServer(("127.0.0.1", FRONT_PORT), Front).serve_forever()
