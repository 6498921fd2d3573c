//! Tests of the DaemonSet planner and of rolling updates.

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

fn test_daemon_set(rolling: Value) -> DaemonSet {
    let set = json!({"metadata": {"name": "agent", "namespace": "ns", "uid": "u"}, "spec": {
        "selector": {"matchLabels": {"app": "agent"}},
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": rolling},
        "template": {"metadata": {"labels": {"app": "agent"}},
            "spec": {"containers": [{"name": "c", "image": "one"}]}}}});
    serde_json::from_value(set).unwrap()
}

fn pod(node: &str, name: &str, hash: &str, phase: &str) -> Arc<CachedPod> {
    let ready = json!([{"type": "Ready", "status": if phase == "Ready" { "True" } else { "False" },
        "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
    let phase = if phase == "Ready" { "Running" } else { phase };
    let pod = json!({"metadata": {"name": name, "namespace": "ns", "uid": name,
        "labels": {revisions::HASH: hash}}, "spec": {"containers": [], "nodeName": node},
        "status": {"phase": phase, "conditions": ready}});
    Arc::new(serde_json::from_value(pod).unwrap())
}

struct PlannerFixture {
    set: DaemonSet,
    placement: Placement,
    failures: FailedPodBackoff,
}

impl PlannerFixture {
    fn new(rolling: Value) -> Self {
        let set = test_daemon_set(rolling);
        let placement = Placement::new(&set, "new");
        Self { set, placement, failures: FailedPodBackoff::default() }
    }

    fn planner(&self) -> Planner<'_> {
        Planner {
            uid: "u",
            generation: 1,
            min_ready_seconds: 0,
            surges: update::max_surge_and_unavailable(&self.set, 1).0 > 0,
            placement: &self.placement,
            now: NOW.parse().unwrap(),
        }
    }

    fn plan(
        &mut self,
        nodes: &[Arc<Node>],
        pods: &[Arc<CachedPod>],
        second: u64,
    ) -> PlannedPodChanges {
        let mut failures = std::mem::take(&mut self.failures);
        let clock = Duration::from_secs(second);
        let steps =
            self.planner().plan(nodes, &placement::group_pods_by_node(pods), &mut failures, clock);
        self.failures = failures;
        steps
    }

    fn rolling_update(
        &self,
        nodes: &[Arc<Node>],
        pods: &[Arc<CachedPod>],
    ) -> (Vec<String>, Vec<String>) {
        created_and_deleted_names(&self.planner().rolling_update(
            &self.set,
            nodes,
            &placement::group_pods_by_node(pods),
        ))
    }
}

fn created_and_deleted_names(steps: &PlannedPodChanges) -> (Vec<String>, Vec<String>) {
    (steps.create.clone(), steps.delete.iter().map(|pod| pod.name().to_owned()).collect())
}

fn to_owned_strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|it| (*it).to_owned()).collect()
}

#[test]
fn each_eligible_node_runs_one_pod() {
    let mut case = PlannerFixture::new(json!({"maxUnavailable": 1, "maxSurge": 0}));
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
    assert_eq!(
        created_and_deleted_names(&steps),
        (to_owned_strings(&["free", "cordoned"]), to_owned_strings(&["cleared", "second"]))
    );
    let pod_for_node = case.placement.build_pod_for_node("free").to_value();
    let pod_for_node = CachedPod::from_value(pod_for_node).unwrap();
    assert!(case.placement.is_updated(&pod_for_node));
    let target = placement::group_pods_by_node(&[Arc::new(pod_for_node)]);
    assert_eq!(target.keys().collect::<Vec<_>>(), ["free"]);
}

#[test]
fn failed_pods_are_replaced_with_backoff() {
    let mut case = PlannerFixture::new(json!({"maxUnavailable": 1}));
    let (nodes, pods) = ([node("n", "", "")], [pod("n", "p", "new", "Failed")]);
    let mut replaced = Vec::new();
    for second in 0..3000 {
        let steps = case.plan(&nodes, &pods, second);
        if !steps.delete.is_empty() {
            replaced.push(second);
            let text = "Found failed daemon pod ns/p on node n, will try to kill it";
            assert_eq!(steps.events[0].2, text);
        } else {
            assert!(steps.requeue_after.is_some());
        }
    }
    assert_eq!(replaced, [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 1023, 1923, 2823]);
}

#[test]
fn an_update_respects_max_unavailable() {
    let case = PlannerFixture::new(json!({"maxUnavailable": "50%", "maxSurge": 0}));
    let nodes: Vec<_> = ["a", "b", "c", "d"].map(|name| node(name, "", "")).into();
    let mut pods: Vec<_> = ["a", "b", "c", "d"].map(|name| pod(name, name, "old", "Ready")).into();
    assert_eq!(case.rolling_update(&nodes, &pods), (vec![], to_owned_strings(&["a", "b"])));
    pods[2] = pod("c", "c", "old", "Running");
    assert_eq!(
        case.rolling_update(&nodes, &pods),
        (vec![], to_owned_strings(&["c", "a"])),
        "an unavailable pod is always replaced"
    );
    pods[0] = pod("a", "a", "new", "Running");
    assert_eq!(case.rolling_update(&nodes, &pods), (vec![], to_owned_strings(&["c"])));
}

#[test]
fn surge_creates_the_new_pod_first() {
    let mut case = PlannerFixture::new(json!({"maxUnavailable": 0, "maxSurge": 1}));
    let nodes = [node("a", "", ""), node("b", "", "")];
    let mut pods = vec![pod("a", "a", "old", "Ready"), pod("b", "b", "old", "Ready")];
    assert_eq!(case.rolling_update(&nodes, &pods), (to_owned_strings(&["a"]), vec![]));
    pods.push(pod("a", "a2", "new", "Running"));
    assert_eq!(case.rolling_update(&nodes, &pods), (vec![], vec![]));
    assert!(case.plan(&nodes, &pods, 0).is_empty());
    pods[2] = pod("a", "a2", "new", "Ready");
    assert_eq!(
        created_and_deleted_names(&case.plan(&nodes, &pods, 0)),
        (vec![], to_owned_strings(&["a"]))
    );
}
