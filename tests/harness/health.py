"""What a cluster tells its operator: the problems of `ctl status`, and the alerts that have fired."""

import json
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

from .checks import require
from .cluster import EXECUTABLE, Cluster


def problems(cluster: Cluster, master: int = 1) -> list[Any]:
    """The broken and degraded findings. A test cluster always has risks."""
    # The exit code is not 0 if there are problems.
    report = cluster.do("exec", master, "sh", "-c", '"$0" ctl status -o json || true', EXECUTABLE)
    require(report, "ctl status printed no report")
    return [finding for finding in json.loads(report)["findings"] if finding["severity"] != "risk"]


def complaints(cluster: Cluster, broken: tuple[str, ...] = ()) -> Iterator[str]:
    """Current problems and the last day's alerts, except about objects whose names start with one of `broken`."""
    for finding in problems(cluster):
        if not finding.get("subject", {}).get("name", "").startswith(broken):
            yield f"status shows {finding}"

    query = quote('max_over_time(ALERTS{alertstate="firing"}[1d])')
    for series in cluster.api(f"/clusterd/v1/prometheus/api/v1/query?query={query}")["data"]["result"]:
        if not any(value.startswith(broken) for value in series["metric"].values()):
            yield f"an alert has fired: {series['metric']}"


def require_healthy(cluster: Cluster) -> None:
    found = list(complaints(cluster))
    require(not found, "\n".join(found))
