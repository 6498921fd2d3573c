//! Planner tests: each puts a pod into a state and checks the planned steps.

use super::*;
use crate::runtime::labels;
use crate::runtime::pod::model::tests::model;
use serde_json::json;
use std::sync::Arc;

struct Case {
    model: PodModel,
    attempts: BTreeMap<String, Vec<Container>>,
    health: BTreeMap<String, Health>,
    busy: BTreeSet<String>,
    held: BTreeMap<String, Timestamp>,
    restarts: BTreeMap<String, RestartBackoff>,
    end: Option<TerminationReason>,
    sandbox: Sandbox,
    now: Timestamp,
    torn_down: bool,
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Returns a ready sandbox with this attempt number.
fn ready(number: u32) -> Sandbox {
    Sandbox::Ready { id: format!("s-{number}"), first: number == 0 }
}

impl Case {
    fn new(spec: serde_json::Value) -> Self {
        Self {
            model: model(spec),
            attempts: BTreeMap::new(),
            health: BTreeMap::new(),
            busy: BTreeSet::new(),
            held: BTreeMap::new(),
            restarts: BTreeMap::new(),
            end: None,
            sandbox: ready(0),
            now: at(1000),
            torn_down: false,
        }
    }

    fn with(mut self, name: &str, state: State) -> Self {
        let unit = self.model.unit(name).unwrap();
        let Sandbox::Ready { id, .. } = &self.sandbox else {
            panic!("containers need a ready sandbox")
        };
        let list = self.attempts.entry(name.to_owned()).or_default();
        let labels = [
            (labels::ATTEMPT, list.len().to_string()),
            (labels::HASH, unit.hash()),
            (labels::SANDBOX_ID, id.clone()),
        ];
        list.push(Container {
            id: format!("{name}-{}", list.len()),
            labels: labels.map(|(key, value)| (key.to_owned(), value)).into(),
            image_id: String::new(),
            created_at: at(0),
            state,
        });
        self
    }

    fn plan(&self) -> Plan {
        plan(&PodState {
            model: &self.model,
            sandbox: self.sandbox.clone(),
            attempts: &self.attempts,
            health: &self.health,
            busy: &self.busy,
            restarts: &self.restarts,
            held: &self.held,
            end: self.end.clone(),
            torn_down: self.torn_down,
            now: self.now,
        })
    }

    fn steps(&self) -> Vec<String> {
        let text = |step: &Step| match step {
            Step::Setup { attempt } => format!("setup {attempt}"),
            Step::Start { name, attempt, .. } => format!("start {name} {attempt}"),
            Step::Kill { id, message, .. } => format!("kill {id}: {message}"),
            Step::BackOff { name, delay, .. } => format!("wait {name} {delay:?}"),
            other => format!("{other:?}"),
        };
        self.plan().steps.iter().map(text).collect()
    }
}

fn running() -> State {
    State::Running { pid: 1, started_at: at(900) }
}

fn exited(code: i32, finished: i64) -> State {
    State::Exited {
        code,
        started_at: Some(at(finished - 1)),
        finished_at: at(finished),
        oom: false,
        error: String::new(),
    }
}

#[test]
fn a_new_pod_gets_a_sandbox_then_all_containers_at_once() {
    let mut case = Case::new(json!({"containers": [{"name": "a"}, {"name": "b"}]}));
    case.sandbox = Sandbox::None { next: 0 };
    assert_eq!(case.steps(), ["setup 0"]);
    case.sandbox = ready(0);
    assert_eq!(case.steps(), ["start a 0", "start b 0"]);
    case.busy.insert("a".to_owned());
    assert_eq!(case.steps(), ["start b 0"]);
}

#[test]
fn init_containers_run_in_order_and_wait_for_sidecars_to_start() {
    let spec = json!({
        "initContainers": [{"name": "i"}, {"name": "s", "restartPolicy": "Always"}],
        "containers": [{"name": "c"}],
    });
    let case = Case::new(spec.clone());
    assert_eq!(case.steps(), ["start i 0"]);
    let case = Case::new(spec.clone()).with("i", running());
    assert!(case.steps().is_empty());
    let mut case = Case::new(spec.clone()).with("i", exited(0, 990));
    assert_eq!(case.steps(), ["start s 0"]);
    case = case.with("s", running());
    assert!(case.steps().is_empty());
    case.health.insert("s-0".to_owned(), Health { started: true, ..Health::default() });
    assert_eq!(case.steps(), ["start c 0"]);
    // After initialization, an exited sidecar restarts alongside the regular containers.
    let case = Case::new(spec).with("i", exited(0, 900)).with("s", exited(1, 950));
    assert_eq!(case.with("c", running()).steps(), ["start s 1"]);
}

#[test]
fn restart_backoff_doubles_is_capped_and_resets() {
    let mut case = Case::new(json!({"containers": [{"name": "a"}]})).with("a", exited(1, 999));
    let Step::Start { restarts: Some(first), .. } = case.plan().steps[0].clone() else {
        panic!("the first restart must be immediate");
    };
    assert_eq!(first.delay, RESTART_DELAY);
    case.restarts.insert("a".to_owned(), first);
    case.now = at(1005);
    assert_eq!(case.steps(), ["wait a 10s"]);
    assert_eq!(case.plan().wake, Some(at(1009)));
    case.now = at(1009);
    let Step::Start { restarts: Some(second), .. } = case.plan().steps[0].clone() else {
        panic!("the backoff must have expired");
    };
    assert_eq!(second.delay, RESTART_DELAY * 2);
    let long = RestartBackoff { delay: RESTART_DELAY_MAX, since: at(1000) };
    assert_eq!(back_off(Some(long), at(1100), at(1500)).unwrap().delay, RESTART_DELAY_MAX);
    assert_eq!(back_off(Some(long), at(9000), at(9000)).unwrap().delay, RESTART_DELAY);
}

#[test]
fn containers_of_a_dead_sandbox_are_killed_before_it_is_recreated() {
    let mut case = Case::new(json!({"containers": [{"name": "a"}]})).with("a", running());
    case.sandbox = Sandbox::None { next: 1 };
    let message = "Pod sandbox changed, it will be killed and re-created.";
    assert_eq!(case.steps(), [format!("kill a-0: {message}")]);
    case.attempts.get_mut("a").unwrap()[0].state = exited(137, 1000);
    assert_eq!(case.steps(), ["setup 1"]);
}

#[test]
fn init_containers_rerun_in_a_new_sandbox() {
    let spec = json!({"initContainers": [{"name": "i"}], "containers": [{"name": "c"}]});
    let mut case = Case::new(spec).with("i", exited(0, 900)).with("c", exited(137, 950));
    assert_eq!(case.steps(), ["start c 1"]);
    case.sandbox = ready(1);
    assert_eq!(case.steps(), ["start i 1"]);
    case = case.with("i", running());
    assert!(case.steps().is_empty());
    case.attempts.get_mut("i").unwrap()[1].state = exited(0, 999);
    assert_eq!(case.steps(), ["start c 1"]);
    // Containers from a version without the sandbox label must not cause init containers to rerun.
    for container in case.attempts.values_mut().flatten() {
        container.labels.remove(labels::SANDBOX_ID);
    }
    case.sandbox = ready(2);
    assert_eq!(case.steps(), ["start c 1"]);
}

#[test]
fn api_status_proves_initialization_only_for_the_first_sandbox() {
    let spec = json!({"initContainers": [{"name": "i"}], "containers": [{"name": "c"}]});
    let mut case = Case::new(spec);
    let mut pod = (*case.model.pod).clone();
    let status = json!({"containerStatuses": [{"name": "c", "containerID": "docker://c-0"}]});
    pod.status = Some(serde_json::from_value(status).unwrap());
    case.model = PodModel::new(Arc::new(pod));
    assert_eq!(case.steps(), ["start c 1"]);
    case.sandbox = ready(1);
    assert_eq!(case.steps(), ["start i 0"]);
}

#[test]
fn a_failed_kill_waits_for_its_retry_time() {
    let mut case = Case::new(json!({"containers": [{"name": "a"}]})).with("a", running());
    case.held.insert("a".to_owned(), at(1010));
    let waits = Plan { steps: Vec::new(), wake: Some(at(1010)) };
    case.sandbox = Sandbox::None { next: 1 };
    assert_eq!(case.plan(), waits, "no new sandbox is created meanwhile");
    case.end = Some(TerminationReason::Deleted);
    assert_eq!(case.plan(), waits);
    case.now = at(1010);
    assert_eq!(case.steps(), ["kill a-0: Stopping container a"]);
}

#[test]
fn a_failed_probe_or_a_new_image_kills_the_container() {
    let mut case = Case::new(json!({"containers": [{"name": "a"}]})).with("a", running());
    let failed = Health { failed: Some(FailedProbe::Liveness), ..Health::default() };
    case.health.insert("a-0".to_owned(), failed);
    let message = "Container a failed liveness probe, will be restarted";
    assert_eq!(case.steps(), [format!("kill a-0: {message}")]);
    case.health.clear();
    case.model = model(json!({"containers": [{"name": "a", "image": "other"}]}));
    let message = "Container a definition changed, will be restarted";
    assert_eq!(case.steps(), [format!("kill a-0: {message}")]);
}

#[test]
fn termination_stops_containers_then_sidecars_in_reverse_then_the_sandbox() {
    let spec = json!({
        "initContainers": [
            {"name": "s", "restartPolicy": "Always"}, {"name": "t", "restartPolicy": "Always"},
        ],
        "containers": [{"name": "a"}],
    });
    let base = || {
        let mut case = Case::new(spec.clone()).with("s", running()).with("t", running());
        case.end = Some(TerminationReason::Deleted);
        case
    };
    let case = base().with("a", running());
    assert_eq!(case.steps(), ["kill a-0: Stopping container a"]);
    let mut case = base().with("a", exited(0, 999));
    assert_eq!(case.steps(), ["kill t-0: Stopping container t"]);
    case.attempts.get_mut("t").unwrap()[0].state = exited(0, 999);
    case.attempts.get_mut("s").unwrap()[0].state = exited(0, 999);
    assert_eq!(case.steps(), ["TearDown"]);
    case.torn_down = true;
    assert_eq!(case.steps(), ["Finished"]);
}

#[test]
fn a_completed_pod_is_torn_down() {
    let spec = json!({"restartPolicy": "OnFailure", "containers": [{"name": "a"}]});
    let case = Case::new(spec.clone()).with("a", exited(0, 999));
    assert_eq!(case.steps(), ["TearDown"]);
    assert_eq!(Case::new(spec).with("a", exited(3, 999)).steps(), ["start a 1"]);
    let spec = json!({"restartPolicy": "Never", "initContainers": [{"name": "i"}],
        "containers": [{"name": "a"}]});
    assert_eq!(Case::new(spec).with("i", exited(1, 999)).steps(), ["TearDown"]);
}

#[test]
fn an_unstarted_container_is_recreated_with_the_same_attempt() {
    let case = Case::new(json!({"containers": [{"name": "a"}]}));
    let case = case.with("a", exited(1, 900)).with("a", State::Created);
    assert_eq!(case.steps(), ["start a 1"]);
}

#[test]
fn a_failed_teardown_is_retried() {
    let spec = json!({"containers": [{"name": "a"}]});
    let mut case = Case::new(spec);
    case.end = Some(TerminationReason::Deleted);
    case.held.insert(String::new(), at(1010));
    assert_eq!(case.plan(), Plan { steps: Vec::new(), wake: Some(at(1010)) });
    case.now = at(1010);
    assert_eq!(case.steps(), ["TearDown"]);
}
