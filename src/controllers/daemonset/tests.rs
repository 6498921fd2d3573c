//! The plans, as functions.

use super::*;
use serde_json::Value;

const NOW: &str = "2026-01-01T01:00:00Z";

fn node(name: &str, taint: &str, effect: &str) -> Arc<Node> {
    let taints = match taint {
        "" => json!([]),
        key => json!([{"key": key, "effect": effect}]),
    };
    let node = json!({"metadata": {"name": name, "labels": {"disk": name}},
        "spec": {"taints": taints}});
    Arc::new(serde_json::from_value(node).unwrap())
}

fn set(rolling: Value) -> DaemonSet {
    let set = json!({"metadata": {"name": "agent", "namespace": "ns", "uid": "u"}, "spec": {
        "selector": {"matchLabels": {"app": "agent"}},
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": rolling},
        "template": {"metadata": {"labels": {"app": "agent"}},
            "spec": {"containers": [{"name": "c", "image": "one"}]}}}});
    serde_json::from_value(set).unwrap()
}

fn pod(node: &str, name: &str, hash: &str, phase: &str) -> Arc<Pod> {
    let ready = json!([{"type": "Ready", "status": if phase == "Ready" { "True" } else { "False" },
        "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
    let phase = if phase == "Ready" { "Running" } else { phase };
    let pod = json!({"metadata": {"name": name, "namespace": "ns", "uid": name,
        "labels": {revisions::HASH: hash}}, "spec": {"containers": [], "nodeName": node},
        "status": {"phase": phase, "conditions": ready}});
    Arc::new(serde_json::from_value(pod).unwrap())
}

struct Case {
    set: DaemonSet,
    place: Placement,
    failures: Failures,
}

impl Case {
    fn new(rolling: Value) -> Self {
        let set = set(rolling);
        let place = Placement::new(&set, "new");
        Self { set, place, failures: Failures::default() }
    }

    fn daemon(&self) -> Daemon<'_> {
        Daemon {
            uid: "u",
            generation: 1,
            min_ready_seconds: 0,
            surges: update::bounds(&self.set, 1).0 > 0,
            place: &self.place,
            now: NOW.parse().unwrap(),
        }
    }

    fn plan(&mut self, nodes: &[Arc<Node>], pods: &[Arc<Pod>], second: u64) -> Steps {
        let mut failures = std::mem::take(&mut self.failures);
        let clock = Duration::from_secs(second);
        let steps = self.daemon().plan(nodes, &placement::by_node(pods), &mut failures, clock);
        self.failures = failures;
        steps
    }

    fn roll(&self, nodes: &[Arc<Node>], pods: &[Arc<Pod>]) -> (Vec<String>, Vec<String>) {
        names(&self.daemon().roll(&self.set, nodes, &placement::by_node(pods)))
    }
}

fn names(steps: &Steps) -> (Vec<String>, Vec<String>) {
    (steps.create.clone(), steps.delete.iter().map(|pod| pod.name().to_owned()).collect())
}

fn own(list: &[&str]) -> Vec<String> {
    list.iter().map(|it| (*it).to_owned()).collect()
}

#[test]
fn each_fitting_node_runs_one() {
    let mut case = Case::new(json!({"maxUnavailable": 1, "maxSurge": 0}));
    let nodes = [
        node("free", "", ""),
        node("cordoned", "node.kubernetes.io/unschedulable", "NoSchedule"),
        node("kept", "mine", "NoSchedule"),
        node("cleared", "mine", "NoExecute"),
        node("twice", "", ""),
    ];
    let pods = [
        pod("kept", "kept", "new", "Ready"),
        pod("cleared", "cleared", "new", "Ready"),
        pod("twice", "first", "new", "Ready"),
        pod("twice", "second", "new", "Ready"),
    ];
    let steps = case.plan(&nodes, &pods, 0);
    assert_eq!(names(&steps), (own(&["free", "cordoned"]), own(&["cleared", "second"])));
    let made = case.place.pod_for("free");
    assert!(case.place.is_updated(&made));
    let target = placement::by_node(&[Arc::new(made)]);
    assert_eq!(target.keys().collect::<Vec<_>>(), ["free"]);
}

#[test]
fn failed_pods_are_replaced_ever_more_slowly() {
    let mut case = Case::new(json!({"maxUnavailable": 1}));
    let (nodes, pods) = ([node("n", "", "")], [pod("n", "p", "new", "Failed")]);
    let mut replaced = Vec::new();
    for second in 0..40 {
        let steps = case.plan(&nodes, &pods, second);
        if !steps.delete.is_empty() {
            replaced.push(second);
            let text = "Found failed daemon pod ns/p on node n, will try to kill it";
            assert_eq!(steps.events[0].2, text);
        } else {
            assert!(steps.again.is_some());
        }
    }
    assert_eq!(replaced, [0, 1, 3, 7, 15, 31]);
}

#[test]
fn an_update_keeps_to_its_bounds() {
    let case = Case::new(json!({"maxUnavailable": "50%", "maxSurge": 0}));
    let nodes: Vec<_> = ["a", "b", "c", "d"].map(|name| node(name, "", "")).into();
    let mut pods: Vec<_> = ["a", "b", "c", "d"].map(|name| pod(name, name, "old", "Ready")).into();
    assert_eq!(case.roll(&nodes, &pods), (vec![], own(&["a", "b"])));
    pods[2] = pod("c", "c", "old", "Running");
    assert_eq!(case.roll(&nodes, &pods), (vec![], own(&["c", "a"])), "the broken one goes anyway");
    pods[0] = pod("a", "a", "new", "Running");
    assert_eq!(case.roll(&nodes, &pods), (vec![], own(&["c"])));
}

#[test]
fn surge_makes_the_new_pod_first() {
    let mut case = Case::new(json!({"maxUnavailable": 0, "maxSurge": 1}));
    let nodes = [node("a", "", ""), node("b", "", "")];
    let mut pods = vec![pod("a", "a", "old", "Ready"), pod("b", "b", "old", "Ready")];
    assert_eq!(case.roll(&nodes, &pods), (own(&["a"]), vec![]));
    pods.push(pod("a", "a2", "new", "Running"));
    assert_eq!(case.roll(&nodes, &pods), (vec![], vec![]));
    assert!(case.plan(&nodes, &pods, 0).is_empty());
    pods[2] = pod("a", "a2", "new", "Ready");
    assert_eq!(names(&case.plan(&nodes, &pods, 0)), (vec![], own(&["a"])));
}
