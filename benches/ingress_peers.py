"""Configures the backend and the proxies that ingress.py compares with, and returns their commands.

Each proxy is one process, keeps its backend connections, sends forwarded headers and logs nothing.
nginx and HAProxy also give each request an ID unless it has one, as clusterd and ingress-nginx do.
"""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path

BODY = "x" * 1024
BACKENDS = {"blue": 9000, "green": 9001}
STATUS_PORT = 9002


def host(number: int) -> str:
    """The host of a route. ingress.lua has the same names."""
    return f"site-{number}.example.test"


@dataclass
class Setup:
    """What all proxies serve."""

    directory: Path
    address: str
    routes: int = 1

    @property
    def certificate(self) -> Path:
        """The PEM file of the certificate for all hosts."""
        return self.directory / "tls.crt"

    @property
    def key(self) -> Path:
        """The PEM file of its key."""
        return self.directory / "tls.key"

    def create_certificate(self) -> None:
        """Writes a self-signed P-256 certificate."""
        command = ["openssl", "req", "-x509", "-nodes", "-subj", "/CN=bench", "-newkey", "ec"]
        command += ["-pkeyopt", "ec_paramgen_curve:P-256"]
        command += ["-addext", "subjectAltName=DNS:*.example.test"]
        command += ["-keyout", str(self.key), "-out", str(self.certificate)]
        subprocess.run(command, check=True, capture_output=True)

    def write(self, name: str, text: str) -> str:
        """Writes a file and returns its path."""
        (self.directory / name).write_text(text)
        return str(self.directory / name)


def nginx_command(setup: Setup, name: str, http: str) -> list[str]:
    """nginx as a single process, with the given content of its http block."""
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = " ".join(f"{kind}_temp_path {setup.directory}/{name}-{kind};" for kind in kinds)
    text = f"""daemon off; master_process off; pid {setup.directory}/{name}.pid;
events {{ worker_connections 4096; }}
http {{ access_log off; keepalive_requests 1000000000; {paths}
{http}
}}
"""
    return ["nginx", "-e", "stderr", "-c", setup.write(f"{name}.conf", text)]


def backend(setup: Setup) -> list[str]:
    """A server per Service. Each returns BODY, and its name in a header."""
    servers = [
        f"server {{ listen {setup.address}:{port}; add_header X-Backend {name}; return 200 {BODY}; }}"
        for name, port in BACKENDS.items()
    ]
    servers.append(f"server {{ listen {setup.address}:{STATUS_PORT}; stub_status; }}")
    return nginx_command(setup, "backend", "\n".join(servers))


def nginx(setup: Setup, http_port: int, https_port: int) -> list[str]:
    """A server block per host, as ingress-nginx writes them, but without its Lua code."""
    servers = [
        f"server {{ listen {http_port}; listen {https_port}; server_name {host(number)};"
        " location / { proxy_pass http://blue; } }"
        for number in range(setup.routes)
    ]
    http = f"""server_names_hash_max_size 65536; server_names_hash_bucket_size 128;
upstream blue {{
  server {setup.address}:{BACKENDS["blue"]}; keepalive 320; keepalive_requests 1000000000;
}}
map $http_x_request_id $req_id {{ default $http_x_request_id; "" $request_id; }}
proxy_set_header X-Request-ID $req_id;
proxy_http_version 1.1; proxy_buffering off;
proxy_set_header Connection ""; proxy_set_header Host $http_host;
proxy_set_header X-Real-IP $remote_addr; proxy_set_header X-Forwarded-For $remote_addr;
proxy_set_header X-Forwarded-Host $http_host; proxy_set_header X-Forwarded-Port $server_port;
proxy_set_header X-Forwarded-Proto $scheme; proxy_set_header X-Forwarded-Scheme $scheme;
server {{
  listen {http_port} default_server; listen {https_port} ssl http2 default_server;
  ssl_protocols TLSv1.3; ssl_certificate {setup.certificate}; ssl_certificate_key {setup.key};
  return 404;
}}
"""
    return nginx_command(setup, "nginx", http + "\n".join(servers))


def haproxy(setup: Setup, http_port: int, https_port: int) -> list[str]:
    """A map from hosts to the backend, as HAProxy's ingress controllers use."""
    hosts = setup.write("hosts.map", "".join(f"{host(n)} blue\n" for n in range(setup.routes)))
    pem = setup.write("haproxy.pem", setup.certificate.read_text() + setup.key.read_text())
    text = f"""global
  nbthread 1
  maxconn 1024
defaults
  mode http
  timeout connect 5s
  timeout client 60s
  timeout server 60s
  http-reuse always
  option forwardfor
frontend sites
  bind :{http_port}
  bind :{https_port} ssl crt {pem} alpn h2,http/1.1
  http-request set-header X-Real-IP %[src]
  http-request set-header X-Forwarded-Host %[req.hdr(host)]
  http-request set-header X-Forwarded-Port %[dst_port]
  http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
  http-request set-header X-Forwarded-Scheme %[ssl_fc,iif(https,http)]
  http-request set-header X-Request-ID %[uuid] unless {{ req.hdr(x-request-id) -m found }}
  use_backend %[req.hdr(host),lower,map_str({hosts})]
backend blue
  server blue {setup.address}:{BACKENDS["blue"]}
"""
    return ["haproxy", "-db", "-f", setup.write("haproxy.cfg", text)]


def traefik(setup: Setup, http_port: int, https_port: int) -> list[str]:
    """A router per host and entry point, from the file provider."""
    routers: dict[str, object] = {}
    for number in range(setup.routes):
        router = {"rule": f"Host(`{host(number)}`)", "service": "blue"}
        routers[f"http-{number}"] = {**router, "entryPoints": ["http"]}
        routers[f"https-{number}"] = {**router, "entryPoints": ["https"], "tls": {}}
    servers = [{"url": f"http://{setup.address}:{BACKENDS['blue']}"}]
    certificate = {"certFile": str(setup.certificate), "keyFile": str(setup.key)}
    dynamic = {
        "http": {"routers": routers, "services": {"blue": {"loadBalancer": {"servers": servers}}}},
        "tls": {"stores": {"default": {"defaultCertificate": certificate}}},
    }
    return [
        "traefik",
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
        f"--entryPoints.http.address=:{http_port}",
        f"--entryPoints.https.address=:{https_port}",
        f"--providers.file.filename={setup.write('traefik.yaml', json.dumps(dynamic))}",
        "--providers.file.watch=false",
    ]
