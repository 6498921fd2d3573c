"""Compares what the controllers and the scheduler of both sides do with workloads."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import workload_apps
import workload_batch
import workload_placement
from api_differences import Known
from apiserver import Server, spawn
from harness import web
from harness.checks import CheckFailed, wait_until
from workload_cluster import Cluster
from workload_session import Workloads

Scenario = Callable[[Workloads], None]

PROGRAMS = ["kube-controller-manager", "kube-scheduler"]
SCENARIOS: dict[str, Scenario] = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in (*workload_apps.SCENARIOS, *workload_batch.SCENARIOS, *workload_placement.SCENARIOS)
}
# A scenario mostly waits, so many can run at once on two cores.
CONCURRENT_SCENARIOS = 16


def start_controllers(stack: ExitStack, work: Path, upstream: Server) -> None:
    """Starts upstream's controllers and scheduler with their defaults, but without a limit on their requests."""
    flags = [f"--kubeconfig={upstream.kubeconfig}", "--leader-elect=false", "--secure-port=0"]
    flags += ["--kube-api-qps=1000", "--kube-api-burst=1000"]
    manager, scheduler = PROGRAMS
    spawn(stack, work / f"{manager}.log", [manager, *flags, f"--flex-volume-plugin-dir={work}/flex"])
    spawn(stack, work / f"{scheduler}.log", [scheduler, *flags])


def run_scenario(clusterd: Cluster, upstream: Cluster, name: str, known: Known) -> int:
    """Prints the result of one scenario, and returns the number of its failures."""
    scenario = SCENARIOS[name]
    app = Workloads(clusterd, upstream, name, known)
    app.with_placement = scenario in workload_placement.SCENARIOS

    errors = []
    try:
        scenario(app)
    except CheckFailed as error:
        errors.append(f"{name} was stopped: {error}")

    lines = [*app.failures.values(), *errors]
    print("\n".join([*lines, f"==> {name}: {app.checks} steady states with {app.compared} objects and events compared"]))

    app.clean_up()
    if app.with_placement:
        app.reset_nodes()
    return len(lines)


def compare_workloads(ours: web.Server, theirs: web.Server, names: list[str], known: Known) -> int:
    """Runs the scenarios, and returns the number of failures."""
    clusterd = Cluster("clusterd", ours)
    upstream = Cluster("upstream", theirs)
    for side in (clusterd, upstream):
        wait_until(f"the Nodes of {side.name} are ready", side.has_untainted_nodes)

    def run(name: str) -> int:
        return run_scenario(clusterd, upstream, name, known)

    alone = [name for name in names if SCENARIOS[name] in workload_placement.SCENARIOS]
    pool = ThreadPoolExecutor(CONCURRENT_SCENARIOS)
    try:
        failures = sum(pool.map(run, [name for name in names if name not in alone]))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)

    return failures + sum(map(run, alone))
