"""A bucket on SeaweedFS, a real S3 server, which runs on the dev cluster's client."""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness.checks import eventually, require
from harness.cluster import LINK, Cluster

ADDRESS = f"{LINK}.254"
ENDPOINT = f"http://{ADDRESS}:8333"
DIRECTORY = Path(os.environ["WORK"]) / "s3"
CREDENTIALS = DIRECTORY / "credentials"

# The test itself sends unsigned requests.
IDENTITIES = [
    {"name": "anonymous", "actions": ["Admin"]},
    {
        "name": "clusterd",
        "credentials": [{"accessKey": "id", "secretKey": "secret"}],
        "actions": ["Read", "Write", "List"],
    },
]
SERVER = f"""
weed server -ip={ADDRESS} -dir=. -master.telemetry=false -master.volumeSizeLimitMB=1024 -volume.max=32
-volume.minFreeSpace=0 -filer -filer.localSocket=filer.sock -s3 -s3.config=identities.json -s3.port.iceberg=0
-s3.localSocket=s3.sock
"""


@dataclass(frozen=True)
class Bucket:
    on_client: list[str]

    @staticmethod
    def url(prefix: str) -> str:
        return f"s3://backups/{prefix}?endpoint={ENDPOINT}&credentials={CREDENTIALS}"

    def request(self, method: str, path: str, body: bytes | None = None) -> bytes:
        command = [*self.on_client, "curl", "-fsS", "-X", method, f"{ENDPOINT}/backups{path}"]
        if body is not None:
            command += ["-H", "Content-Type: application/octet-stream", "--data-binary", "@-"]

        done = subprocess.run(command, input=body or b"", capture_output=True, check=False)
        require(done.returncode == 0, f"{method} {path}: {done.stderr.decode()}")
        return done.stdout

    def paths(self, prefix: str) -> list[str]:
        """The objects below a prefix, the smallest first. Their names are random, so a seed cannot choose by name."""
        listing = self.request("GET", f"?list-type=2&prefix={prefix}").decode()
        sizes = dict(re.findall(r"<Key>(.*?)</Key>.*?<Size>(\d+)</Size>", listing))
        return [f"/{key}" for key in sorted(sizes, key=lambda key: int(sizes[key]))]


@contextmanager
def served_bucket(cluster: Cluster) -> Iterator[Bucket]:
    DIRECTORY.mkdir()
    (DIRECTORY / "identities.json").write_text(json.dumps({"identities": IDENTITIES}))
    CREDENTIALS.write_text("aws_access_key_id = id\naws_secret_access_key = secret\n")

    bucket = Bucket(["nsenter", f"--net={cluster.client_namespace}"])
    command = [*bucket.on_client, *SERVER.split()]
    with subprocess.Popen(command, cwd=DIRECTORY, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT) as server:
        try:
            eventually(lambda: bucket.request("PUT", ""))
            eventually(lambda: bucket.request("PUT", "/ready", b"yes"))
            yield bucket
        finally:
            server.kill()
