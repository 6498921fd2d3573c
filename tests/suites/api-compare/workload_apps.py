"""Scenarios for Deployments, ReplicaSets, StatefulSets and DaemonSets that leave the Nodes as they are.

A scenario changes one pod at a time where the order of changes would show in events.
"""

from api_session import Json
from workload_samples import LABELS, pod, workload
from workload_session import HOUR, Workloads


def start(app: Workloads, resource: str, count: int, spec: Json) -> None:
    """Creates the workload "web", whose pods all start at once."""
    app.create(resource, "web", spec)
    app.check("created", pending=count)
    app.run()
    app.check("running", ready=count)


def deployment_rollout(app: Workloads) -> None:
    """A rolling update, a rollback, and the limit of the history."""
    start(app, "deployments", 2, workload(replicas=2, revisionHistoryLimit=1))

    for step, image in (("update", "v2"), ("rollback", "v1"), ("third", "v3")):
        app.set_image("deployments", "web", image)
        app.check(f"{step} surges", ready=2, pending=1)
        app.run()
        app.check(f"{step} half done", ready=2, pending=1, terminating=1)
        app.run()
        app.check(f"{step} done", '"terminatingReplicas": 2', ready=2, terminating=2)
        app.stop()
        app.check(f"{step} cleaned up", ready=2)


def deployment_scale(app: Workloads) -> None:
    """Scaling, also in the middle of a rollout, and which pods go first."""
    rolling = {"rollingUpdate": {"maxSurge": 2, "maxUnavailable": 0}}
    start(app, "deployments", 3, workload(replicas=3, strategy=rolling))

    app.patch_pods("ready", "", 1, metadata={"annotations": {"controller.kubernetes.io/pod-deletion-cost": "-1"}})
    app.patch("deployments", "web", spec={"replicas": 4})
    app.check("scaled up", ready=3, pending=1)
    app.patch("deployments", "web", spec={"replicas": 2})
    app.check("the pending and the cheap pod go", ready=2, terminating=2)
    app.stop()

    app.set_image("deployments", "web", "v2")
    app.check("stuck", ready=2, pending=2)
    app.patch("deployments", "web", spec={"replicas": 6})
    app.check("scaled in proportion", ready=2, pending=6)
    app.patch("deployments", "web", spec={"replicas": 0})
    app.check("scaled to zero", terminating=8)
    app.stop()
    app.check("empty")


def deployment_pause(app: Workloads) -> None:
    start(app, "deployments", 1, workload(replicas=1))

    app.patch("deployments", "web", spec={"paused": True})
    app.set_image("deployments", "web", "v2")
    app.check("paused", "DeploymentPaused", ready=1)
    app.patch("deployments", "web", spec={"replicas": 2}, metadata={"annotations": {"kubernetes.io/change-cause": "x"}})
    app.check("scaled while paused", ready=1, pending=1)
    app.run()
    app.check("running while paused", ready=2)
    app.patch("deployments", "web", spec={"paused": False})
    app.check("resumed", ready=2, pending=1)


def deployment_deadline(app: Workloads) -> None:
    start(app, "deployments", 1, workload(replicas=1))

    app.set_image("deployments", "web", "v2")
    app.check("rolling", ready=1, pending=1)
    app.run(ready=False)
    app.patch("deployments", "web", spec={"progressDeadlineSeconds": 3})
    app.check("timed out", "ProgressDeadlineExceeded", ready=1, unready=1)
    app.patch("deployments", "web", spec={"progressDeadlineSeconds": 600})
    app.check("still timed out", ready=1, unready=1)
    app.run(state="unready")
    app.check("recovered", "NewReplicaSetAvailable", ready=1, terminating=1)


def deployment_recreate(app: Workloads) -> None:
    start(app, "deployments", 2, workload(replicas=2, strategy={"type": "Recreate"}))

    app.set_image("deployments", "web", "v2")
    app.check("old pods stop", terminating=2)
    app.stop(count=1)
    app.check("one is left", terminating=1)
    app.stop()
    app.check("new pods", pending=2)
    app.run()
    app.check("done", ready=2)


def deployment_availability(app: Workloads) -> None:
    """minReadySeconds, and pods that become unready, fail or are deleted."""
    start(app, "deployments", 2, workload(replicas=2, minReadySeconds=HOUR, progressDeadlineSeconds=2 * HOUR))

    app.run(state="ready", since=HOUR - 3)
    app.check("available", "NewReplicaSetAvailable", ready=2)
    app.run(count=1, state="ready", ready=False)
    app.check("unready", ready=1, unready=1)
    app.exit(1, state="unready")
    app.check("a failed pod is replaced", ready=1, pending=1, failed=1)
    app.delete_pods("ready")
    app.check("a deleted pod is replaced", pending=2, failed=1, terminating=1)


def deployment_failure(app: Workloads) -> None:
    """Pods that admission refuses."""
    app.create("deployments", "web", workload(pod(serviceAccountName="later"), replicas=1))
    app.check("refused", "ReplicaFailure")
    app.create("serviceaccounts", "later")
    app.patch("deployments", "web", metadata={"annotations": {"retry": "now"}})
    app.check("accepted", pending=1)


def deployment_deletion(app: Workloads) -> None:
    """Orphaning, adoption, and a deletion that waits for the pods."""
    start(app, "deployments", 1, workload(replicas=1))

    app.delete("deployments", "web", "Orphan")
    app.check_gone("deployments/web")
    app.check("orphaned", ready=1)
    app.create("deployments", "web", workload(replicas=1))
    app.check("adopted", "NewReplicaSetAvailable", ready=1)
    app.delete("deployments", "web", "Foreground")
    app.check("deleting", terminating=1)
    app.stop()
    app.check_gone("deployments/web")
    app.check("deleted")


def replica_set_ownership(app: Workloads) -> None:
    app.create("pods", "stray", pod(), labels=LABELS)
    start(app, "replicasets", 2, workload(replicas=2))

    app.patch("pods", "stray", metadata={"labels": {"app": "other"}})
    app.check("released", ready=2, pending=1)


def replication_controller(app: Workloads) -> None:
    start(app, "replicationcontrollers", 2, workload(replicas=2) | {"selector": LABELS})

    app.patch("replicationcontrollers", "web", spec={"replicas": 1})
    app.check("scaled down", ready=1, terminating=1)


def replace_next(app: Workloads, step: str, ready: int) -> None:
    """Follows the replacement of one pod of a StatefulSet or DaemonSet, beside `ready` others."""
    app.check(f"{step} stops", ready=ready, terminating=1)
    app.stop()
    app.check(f"{step} starts", ready=ready, pending=1)
    app.run()


def stateful_set_order(app: Workloads) -> None:
    app.create("statefulsets", "web", workload(replicas=3, serviceName="web"))
    for ready in range(3):
        app.check(f"pod {ready}", ready=ready, pending=1)
        app.run()
    app.check("running", ready=3)

    app.exit(1, "web-1")
    app.check("a failed pod is replaced", ready=2, pending=1)
    app.patch("statefulsets", "web", spec={"replicas": 2})
    app.check("scaling waits for it", ready=2, pending=1)
    app.run()
    app.check("the last pod stops", ready=2, terminating=1)
    app.stop()
    app.check("scaled down", ready=2)

    app.patch("statefulsets", "web", spec={"ordinals": {"start": 1}})
    app.check("ordinals move", ready=2, pending=1)
    app.run()
    app.check("the first pod stops", ready=2, terminating=1)


def stateful_set_partition(app: Workloads) -> None:
    strategy = {"rollingUpdate": {"partition": 1}}
    app.create("statefulsets", "web", workload(replicas=2, updateStrategy=strategy, revisionHistoryLimit=0))
    for ready in range(2):
        app.check(f"pod {ready}", ready=ready, pending=1)
        app.run()
    app.check("running", ready=2)

    app.set_image("statefulsets", "web", "v2")
    replace_next(app, "the canary", ready=1)
    app.check("held by the partition", ready=2)
    app.delete_pods("ready", "web-0")
    replace_next(app, "a pod below the partition", ready=1)
    app.check("still held", ready=2)

    app.patch("statefulsets", "web", spec={"updateStrategy": {"rollingUpdate": {"partition": 0}}})
    replace_next(app, "the rest", ready=1)
    app.check("updated", ready=2)


def stateful_set_parallel(app: Workloads) -> None:
    """Parallel pods, a rollback, and a history without a limit."""
    start(app, "statefulsets", 3, workload(replicas=3, podManagementPolicy="Parallel", revisionHistoryLimit=-1))

    app.patch("statefulsets", "web", spec={"replicas": 1})
    app.check("scaled down at once", ready=1, terminating=2)
    app.stop()
    app.check("scaled down", ready=1)

    for image in ("v2", "v1"):
        app.set_image("statefulsets", "web", image)
        replace_next(app, image, ready=0)
        app.check(f"{image} runs", ready=1)


def stateful_set_on_delete(app: Workloads) -> None:
    start(app, "statefulsets", 1, workload(replicas=1, updateStrategy={"type": "OnDelete"}, minReadySeconds=HOUR))

    app.run(state="ready", since=2 * HOUR)
    app.set_image("statefulsets", "web", "v2")
    app.check("not replaced", '"availableReplicas": 1', ready=1)
    app.delete_pods("ready")
    replace_next(app, "the deleted pod", ready=0)
    app.check("updated", ready=1)


def stateful_set_retention(app: Workloads) -> None:
    """Each policy for PVCs. The pods name their Node, so that the PVCs need no volumes."""
    storage = {"accessModes": ["ReadWriteOnce"], "storageClassName": "", "resources": {"requests": {"storage": "1Gi"}}}
    templates = [{"metadata": {"name": "data"}, "spec": storage}]
    spec = workload(pod(nodeName="node-a"), replicas=3, podManagementPolicy="Parallel", volumeClaimTemplates=templates)
    start(app, "statefulsets", 3, spec)

    app.patch("statefulsets", "web", spec={"replicas": 2})
    app.check("retained", ready=2, terminating=1)
    app.stop()
    app.check("retained without a pod", "persistentvolumeclaims/data-web-2", ready=2)

    policy = {"whenScaled": "Delete", "whenDeleted": "Delete"}
    app.patch("statefulsets", "web", spec={"persistentVolumeClaimRetentionPolicy": policy})
    app.check("owned by the set", ready=2)
    app.patch("statefulsets", "web", spec={"replicas": 1})
    app.check("owned by the pod", ready=1, terminating=1)
    app.stop()
    app.check_gone("persistentvolumeclaims/data-web-1")
    app.check("deleted with the pod", ready=1)

    app.delete("statefulsets", "web")
    app.check("deleting", terminating=1)
    app.stop()
    app.check_gone("persistentvolumeclaims/data-web-0")
    app.check("deleted with the set")


def daemon_set_rollout(app: Workloads) -> None:
    start(app, "daemonsets", 3, workload(revisionHistoryLimit=0))

    app.set_image("daemonsets", "web", "v2")
    for number in range(3):
        replace_next(app, f"pod {number}", ready=2)
    app.check("updated", ready=3)

    app.exit(1, count=1)
    app.check("a failed pod is replaced", "FailedDaemonPod", ready=2, pending=1)


def daemon_set_surge(app: Workloads) -> None:
    strategy = {"rollingUpdate": {"maxSurge": "100%", "maxUnavailable": 0}}
    start(app, "daemonsets", 3, workload(pod(hostNetwork=True), updateStrategy=strategy))

    app.set_image("daemonsets", "web", "v2")
    app.check("surging", ready=3, pending=3)
    app.run()
    app.check("old pods stop", ready=3, terminating=3)
    app.stop()
    app.check("updated", ready=3)

    app.patch("daemonsets", "web", spec={"updateStrategy": {"type": "OnDelete", "rollingUpdate": None}})
    app.set_image("daemonsets", "web", "v1")
    app.check("rolled back, but not replaced", ready=3)


SCENARIOS = [
    deployment_rollout,
    deployment_scale,
    deployment_pause,
    deployment_deadline,
    deployment_recreate,
    deployment_availability,
    deployment_failure,
    deployment_deletion,
    replica_set_ownership,
    replication_controller,
    stateful_set_order,
    stateful_set_partition,
    stateful_set_parallel,
    stateful_set_on_delete,
    stateful_set_retention,
    daemon_set_rollout,
    daemon_set_surge,
]
