"""Compares how clusterd and Docker Compose read Compose projects.

    scripts/compose-compare CLUSTERD DIRECTORY

Each directory in DIRECTORY that has a Compose file is a project, as in a clone of
docker/awesome-compose. No cluster or engine is needed. COMPOSE names the reference, by default
`docker compose`. The exit status is 1 if any project differs.

Docker Compose also reformats the output of `ctl stack config -o compose`, in an empty directory and
without variables, so that both documents have the same notation.
"""

import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

NAME = "compared"
REFERENCE = [*shlex.split(os.environ.get("COMPOSE", "docker compose")), "-p", NAME]
FILES = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"]
DEPLOY_SYNONYMS = {
    "scale": "replicas",
    "cpus": "resources.limits.cpus",
    "mem_limit": "resources.limits.memory",
    "mem_reservation": "resources.reservations.memory",
}


def run(command: list[str], directory: Path) -> subprocess.CompletedProcess[str]:
    environment = {key: os.environ[key] for key in ("PATH", "HOME") if key in os.environ}
    return subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, check=False
    )


def leaves(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for key, child in value.items():
            if not key.startswith("x-"):
                yield from leaves(child, f"{path}.{key}" if path else key)
    elif isinstance(value, list) and value:
        for index, child in enumerate(value):
            yield from leaves(child, f"{path}[{index}]")
    elif value is not None:
        yield path, value


def exposed(entry: str) -> list[str]:
    ports, _, protocol = entry.partition("/")
    first, _, last = ports.partition("-")
    return [f"{port}/{protocol or 'tcp'}" for port in range(int(first), int(last or first) + 1)]


def settings(text: str) -> dict[str, Any]:
    """The values of a document by path, with one spelling for settings that have two."""
    document = json.loads(text)
    for service in document["services"].values():
        for key, below_deploy in DEPLOY_SYNONYMS.items():
            if key in service:
                service[f"deploy.{below_deploy}"] = service.pop(key)
        service["expose"] = sorted({p for entry in service.get("expose", []) for p in exposed(entry)})
        service["networks"] = {
            name: {"joined": True, **(network or {})}
            for name, network in service.get("networks", {}).items()
        }
        for secret in service.get("secrets", []):
            secret["target"] = os.path.join("/run/secrets", secret.get("target", secret["source"]))
        for config in service.get("configs", []):
            config["target"] = os.path.join("/", config.get("target", config["source"]))
        for mount in service.get("volumes", []):
            for key in mount.keys() & {"source", "target"}:
                mount[key] = os.path.normpath(mount[key])
    return dict(leaves(document, ""))


def reason(result: subprocess.CompletedProcess[str]) -> str:
    return (result.stderr.strip().splitlines() or ["no message"])[-1]


def differences(clusterd: str, project: Path) -> list[str]:
    theirs = run([*REFERENCE, "config", "--format", "json"], project)
    ours = run([clusterd, "ctl", "stack", "config", "-o", "compose", NAME], project)
    if theirs.returncode and ours.returncode:
        return []
    if theirs.returncode:
        return [f"only Docker Compose rejects it: {reason(theirs)}"]
    if ours.returncode:
        return [f"only clusterd rejects it: {reason(ours)}"]
    with tempfile.TemporaryDirectory() as empty:
        Path(empty, "compose.yaml").write_text(ours.stdout)
        ours = run([*REFERENCE, "--profile", "*", "config", "--format", "json"], Path(empty))
    if ours.returncode:
        return [f"Docker Compose rejects the output of clusterd: {reason(ours)}"]
    expected, actual = settings(theirs.stdout), settings(ours.stdout)
    return [
        f"{path}: Docker Compose {expected.get(path)!r}, clusterd {actual.get(path)!r}"
        for path in sorted(expected.keys() | actual.keys())
        if expected.get(path) != actual.get(path)
    ]


def main() -> int:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    clusterd, root = os.path.abspath(sys.argv[1]), Path(sys.argv[2]).resolve()
    projects = sorted({file.parent for name in FILES for file in root.glob(f"*/{name}")})
    if not projects:
        sys.exit(f"error: no directory in {root} has a Compose file")
    agreed = converted = 0
    for project in projects:
        found = differences(clusterd, project)
        manifests = run([clusterd, "ctl", "stack", "config", NAME], project)
        outcome = f"refused: {reason(manifests)}" if manifests.returncode else "converted"
        print(f"{project.name}: {'differs' if found else 'agrees'}, {outcome}")
        print("".join(f"    {line}\n" for line in found), end="")
        agreed += not found
        converted += not manifests.returncode
    print(f"{len(projects)} projects: {agreed} agree, {converted} convert")
    return int(agreed < len(projects))


if __name__ == "__main__":
    sys.exit(main())
