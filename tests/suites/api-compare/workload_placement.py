"""Scenarios that change or fill the Nodes. They run one at a time, and also compare which Node each pod is on."""

from api_session import Json
from workload_cluster import ZONE
from workload_samples import LABELS, cpu, job, pod, workload
from workload_session import Workloads

UNSCHEDULABLE = "FailedScheduling"
SSD = {"disk": "ssd"}
TOLERATION = {"key": "dedicated", "operator": "Exists"}


def taint(app: Workloads, node: str, effect: str) -> None:
    app.change_node(node, spec={"taints": [{"key": "dedicated", "value": "x", "effect": effect}]})


def on(node: str) -> Json:
    return {"kubernetes.io/hostname": node}


def daemon_set_nodes(app: Workloads) -> None:
    """Node selectors, taints and a cordon."""
    app.change_node("node-a", metadata={"labels": SSD})
    app.create("daemonsets", "web", workload(pod(nodeSelector=SSD)))
    app.check("one Node matches", pending=1)

    # Upstream does not update the status for such a taint alone, so another Node changes after it.
    taint(app, "node-a", "NoSchedule")
    app.change_node("node-b", metadata={"labels": SSD}, spec={"unschedulable": True})
    app.check("a tainted Node keeps its pod and a cordoned one gets one", '"numberMisscheduled": 1', pending=2)
    app.run()
    app.check("running", ready=2)
    app.change_node("node-a", metadata={"labels": {"disk": None}})
    app.check("the label is gone", ready=1, terminating=1)
    app.stop()

    taint(app, "node-c", "NoExecute")
    app.change_node("node-c", metadata={"labels": SSD})
    app.check("a tainted Node gets no pod", ready=1)
    strategy = {"type": "OnDelete", "rollingUpdate": None}
    app.patch("daemonsets", "web", spec={"updateStrategy": strategy, "template": {"spec": {"tolerations": [TOLERATION]}}})
    app.check("unless it is tolerated", ready=1, pending=1)


def unschedulable_pods(app: Workloads) -> None:
    """Each reason for which no Node fits, and what happens when it goes away."""
    taint(app, "node-a", "NoSchedule")
    app.create("pods", "tolerant", pod(nodeSelector=on("node-a"), tolerations=[TOLERATION]))
    app.create("pods", "gated", pod(nodeSelector=on("node-b"), schedulingGates=[{"name": "a.test/gate"}]))
    app.check("tainted", "SchedulingGated", pending=1, unscheduled=1)

    app.create("deployments", "web", workload(pod(nodeSelector=SSD)))
    app.create("jobs", "huge", job() | {"template": {"spec": pod(cpu("5"), restartPolicy="Never")}})
    app.create("pods", "intolerant", pod(nodeSelector=on("node-a")))
    claim = {"name": "data", "persistentVolumeClaim": {"claimName": "missing"}}
    app.create("pods", "without-pvc", pod(volumes=[claim]))
    app.check("none fits", UNSCHEDULABLE, pending=1, unscheduled=5)

    # Whether a pod that still does not fit is tried again depends on the scheduler's queue.
    app.delete("jobs", "huge")
    app.delete("pods", "intolerant")
    app.delete("pods", "without-pvc")
    app.check("given up", pending=1, unscheduled=2)
    app.change_node("node-c", metadata={"labels": SSD})
    app.patch("pods", "gated", spec={"schedulingGates": None})
    app.check("scheduled", pending=3)


def spreading(app: Workloads) -> None:
    """Anti-affinity, affinity, topology spread and host ports. Each pod has at most one Node that fits."""
    term = {"labelSelector": {"matchLabels": LABELS}, "topologyKey": ZONE}
    port = {"ports": [{"containerPort": 80, "hostPort": 80}]}
    app.create("pods", "first", pod(port, nodeSelector=on("node-a")), labels=LABELS | {"role": "leader"})
    app.create("pods", "second", pod(port, nodeSelector=on("node-b")), labels=LABELS)
    app.check("two zones are taken", pending=2)

    spread = term | {"maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    app.create("statefulsets", "web", workload(pod(port, topologySpreadConstraints=[spread])))
    leader = term | {"labelSelector": {"matchLabels": {"role": "leader"}}}
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    app.create("pods", "near", pod(affinity={"podAffinity": {required: [leader]}}))
    app.check("spread", pending=4)

    app.create("pods", "apart", pod(affinity={"podAntiAffinity": {required: [term]}}))
    app.create("pods", "same-port", pod(port))
    app.check("every Node is taken", UNSCHEDULABLE, pending=4, unscheduled=2)


def preemption(app: Workloads) -> None:
    app.send("POST", "/apis/scheduling.k8s.io/v1/priorityclasses", {"metadata": {"name": "high"}, "value": 1000})
    app.create("pods", "low", pod(cpu("3"), nodeSelector=on("node-a")))
    app.check("created", pending=1)
    app.run()

    app.create("deployments", "web", workload(pod(cpu("3"), nodeSelector=on("node-a"), priorityClassName="high")))
    app.check("preempting", "nominatedNodeName", unscheduled=1, terminating=1)
    app.stop()
    app.check("scheduled", pending=1)


SCENARIOS = [daemon_set_nodes, unschedulable_pods, spreading, preemption]
