//! Planner tests: each puts a pod into a state and checks the planned steps.

use super::*;
use crate::runtime::labels;
use crate::runtime::pod::model::tests::pod_model_from_spec;
use serde_json::json;
use std::sync::Arc;

struct PlanTestCase {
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

fn timestamp_at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Returns a ready sandbox with this attempt number.
fn ready_sandbox(number: u32) -> Sandbox {
    Sandbox::Ready { id: format!("s-{number}"), first: number == 0 }
}

impl PlanTestCase {
    fn new(spec: serde_json::Value) -> Self {
        Self {
            model: pod_model_from_spec(spec),
            attempts: BTreeMap::new(),
            health: BTreeMap::new(),
            busy: BTreeSet::new(),
            held: BTreeMap::new(),
            restarts: BTreeMap::new(),
            end: None,
            sandbox: ready_sandbox(0),
            now: timestamp_at(1000),
            torn_down: false,
        }
    }

    fn with_container(mut self, name: &str, state: State) -> Self {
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
            created_at: timestamp_at(0),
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

    fn planned_steps(&self) -> Vec<String> {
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

fn running_state() -> State {
    State::Running { pid: 1, started_at: timestamp_at(900) }
}

fn exited_state(code: i32, finished: i64) -> State {
    State::Exited {
        code,
        started_at: Some(timestamp_at(finished - 1)),
        finished_at: timestamp_at(finished),
        oom: false,
        error: String::new(),
    }
}

#[test]
fn a_new_pod_gets_a_sandbox_then_all_containers_at_once() {
    let mut case = PlanTestCase::new(json!({"containers": [{"name": "a"}, {"name": "b"}]}));
    case.sandbox = Sandbox::None { next: 0 };
    assert_eq!(case.planned_steps(), ["setup 0"]);
    case.sandbox = ready_sandbox(0);
    assert_eq!(case.planned_steps(), ["start a 0", "start b 0"]);
    case.busy.insert("a".to_owned());
    assert_eq!(case.planned_steps(), ["start b 0"]);
}

#[test]
fn init_containers_run_in_order_and_wait_for_sidecars_to_start() {
    let spec = json!({
        "initContainers": [{"name": "i"}, {"name": "s", "restartPolicy": "Always"}],
        "containers": [{"name": "c"}],
    });
    let case = PlanTestCase::new(spec.clone());
    assert_eq!(case.planned_steps(), ["start i 0"]);
    let case = PlanTestCase::new(spec.clone()).with_container("i", running_state());
    assert!(case.planned_steps().is_empty());
    let mut case = PlanTestCase::new(spec.clone()).with_container("i", exited_state(0, 990));
    assert_eq!(case.planned_steps(), ["start s 0"]);
    case = case.with_container("s", running_state());
    assert!(case.planned_steps().is_empty());
    case.health.insert("s-0".to_owned(), Health { started: true, ..Health::default() });
    assert_eq!(case.planned_steps(), ["start c 0"]);
    // After initialization, an exited sidecar restarts alongside the regular containers.
    let case = PlanTestCase::new(spec)
        .with_container("i", exited_state(0, 900))
        .with_container("s", exited_state(1, 950));
    assert_eq!(case.with_container("c", running_state()).planned_steps(), ["start s 1"]);
}

#[test]
fn restart_backoff_doubles_is_capped_and_resets() {
    let mut case = PlanTestCase::new(json!({"containers": [{"name": "a"}]}))
        .with_container("a", exited_state(1, 999));
    let Step::Start { restarts: Some(first), .. } = case.plan().steps[0].clone() else {
        panic!("the first restart must be immediate");
    };
    assert_eq!(first.delay, RESTART_DELAY);
    case.restarts.insert("a".to_owned(), first);
    case.now = timestamp_at(1005);
    assert_eq!(case.planned_steps(), ["wait a 10s"]);
    assert_eq!(case.plan().wake, Some(timestamp_at(1009)));
    case.now = timestamp_at(1009);
    let Step::Start { restarts: Some(second), .. } = case.plan().steps[0].clone() else {
        panic!("the backoff must have expired");
    };
    assert_eq!(second.delay, RESTART_DELAY * 2);
    let long = RestartBackoff { delay: RESTART_DELAY_MAX, since: timestamp_at(1000) };
    assert_eq!(
        back_off(Some(long), timestamp_at(1100), timestamp_at(1500)).unwrap().delay,
        RESTART_DELAY_MAX
    );
    assert_eq!(
        back_off(Some(long), timestamp_at(9000), timestamp_at(9000)).unwrap().delay,
        RESTART_DELAY
    );
}

#[test]
fn a_service_of_a_stack_has_the_delays_of_docker() {
    let mut case = PlanTestCase::new(json!({"containers": [{"name": "a"}]}));
    let labels = [(crate::object::annotations::STACK_LABEL.to_owned(), "shop".to_owned())];
    Arc::make_mut(&mut case.model.pod).metadata.labels = Some(labels.into());

    let mut delays = Vec::new();
    for seconds in [1, 0, 9, 1, 1, 1, 1, 1, 1, 1, 1, 1, 10, 1] {
        let started_at = Some(case.now);
        case.now += Duration::from_secs(seconds);
        let finished_at = case.now;
        let exit = State::Exited { code: 1, started_at, finished_at, oom: false, error: "".into() };
        case = case.with_container("a", exit);

        case.now = case.plan().wake.unwrap();
        delays.push(case.now.duration_since(finished_at).as_millis());
        let Step::Start { restarts: Some(next), .. } = case.plan().steps[0].clone() else {
            panic!("the delay must have ended");
        };
        case.restarts.insert("a".to_owned(), next);
    }

    let doubling = [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 51_200];
    assert_eq!(delays, [&doubling[..], &[60_000, 60_000, 100, 200]].concat());

    let started_at = Some(timestamp_at(0));
    let killed = State::Exited {
        code: 137,
        started_at,
        finished_at: case.now,
        oom: false,
        error: "".into(),
    };
    case = case.with_container("a", killed);
    assert_eq!(case.planned_steps(), ["wait a 100ms"]);

    let unhealthy = Health { failed: Some(FailedProbe::Liveness), ..Health::default() };
    case.health.insert("a-14".to_owned(), unhealthy);
    assert_eq!(case.planned_steps(), ["wait a 400ms"]);
}

#[test]
fn containers_of_a_dead_sandbox_are_killed_before_it_is_recreated() {
    let mut case = PlanTestCase::new(json!({"containers": [{"name": "a"}]}))
        .with_container("a", running_state());
    case.sandbox = Sandbox::None { next: 1 };
    let message = "Pod sandbox changed, it will be killed and re-created.";
    assert_eq!(case.planned_steps(), [format!("kill a-0: {message}")]);
    case.attempts.get_mut("a").unwrap()[0].state = exited_state(137, 1000);
    assert_eq!(case.planned_steps(), ["setup 1"]);
}

#[test]
fn init_containers_rerun_in_a_new_sandbox() {
    let spec = json!({"initContainers": [{"name": "i"}], "containers": [{"name": "c"}]});
    let mut case = PlanTestCase::new(spec)
        .with_container("i", exited_state(0, 900))
        .with_container("c", exited_state(137, 950));
    assert_eq!(case.planned_steps(), ["start c 1"]);
    case.sandbox = ready_sandbox(1);
    assert_eq!(case.planned_steps(), ["start i 1"]);
    case = case.with_container("i", running_state());
    assert!(case.planned_steps().is_empty());
    case.attempts.get_mut("i").unwrap()[1].state = exited_state(0, 999);
    assert_eq!(case.planned_steps(), ["start c 1"]);
    // Containers that an older release created without the sandbox label must not cause init containers
    // to rerun.
    for container in case.attempts.values_mut().flatten() {
        container.labels.remove(labels::SANDBOX_ID);
    }
    case.sandbox = ready_sandbox(2);
    assert_eq!(case.planned_steps(), ["start c 1"]);
}

#[test]
fn api_status_proves_initialization_only_for_the_first_sandbox() {
    let spec = json!({"initContainers": [{"name": "i"}], "containers": [{"name": "c"}]});
    let mut case = PlanTestCase::new(spec);
    let mut pod = (*case.model.pod).clone();
    let status = json!({"containerStatuses": [{"name": "c", "containerID": "docker://c-0"}]});
    pod.status = Some(serde_json::from_value(status).unwrap());
    case.model = PodModel::new(Arc::new(pod));
    assert_eq!(case.planned_steps(), ["start c 1"]);
    case.sandbox = ready_sandbox(1);
    assert_eq!(case.planned_steps(), ["start i 0"]);
}

#[test]
fn a_failed_kill_waits_for_its_retry_time() {
    let mut case = PlanTestCase::new(json!({"containers": [{"name": "a"}]}))
        .with_container("a", running_state());
    case.held.insert("a".to_owned(), timestamp_at(1010));
    let waits = Plan { steps: Vec::new(), wake: Some(timestamp_at(1010)) };
    case.sandbox = Sandbox::None { next: 1 };
    assert_eq!(case.plan(), waits, "no new sandbox is created meanwhile");
    case.end = Some(TerminationReason::Deleted);
    assert_eq!(case.plan(), waits);
    case.now = timestamp_at(1010);
    assert_eq!(case.planned_steps(), ["kill a-0: Stopping container a"]);
}

#[test]
fn a_failed_probe_or_a_new_image_kills_the_container() {
    let mut case = PlanTestCase::new(json!({"containers": [{"name": "a"}]}))
        .with_container("a", running_state());
    let failed = Health { failed: Some(FailedProbe::Liveness), ..Health::default() };
    case.health.insert("a-0".to_owned(), failed);
    let message = "Container a failed liveness probe, will be restarted";
    assert_eq!(case.planned_steps(), [format!("kill a-0: {message}")]);
    case.health.clear();
    case.model = pod_model_from_spec(json!({"containers": [{"name": "a", "image": "other"}]}));
    let message = "Container a definition changed, will be restarted";
    assert_eq!(case.planned_steps(), [format!("kill a-0: {message}")]);
}

#[test]
fn a_new_image_resets_the_restart_backoff() {
    let mut case = PlanTestCase::new(json!({"containers": [{"name": "a"}]}))
        .with_container("a", exited_state(1, 999));
    let backoff = RestartBackoff { delay: RESTART_DELAY_MAX, since: timestamp_at(990) };
    case.restarts.insert("a".to_owned(), backoff);
    assert!(matches!(case.plan().steps[..], [Step::BackOff { .. }]));
    case.model = pod_model_from_spec(json!({"containers": [{"name": "a", "image": "other"}]}));
    let restarts = Some(RestartBackoff { delay: RESTART_DELAY, since: case.now });
    assert_eq!(case.plan().steps, [Step::Start { name: "a".to_owned(), attempt: 1, restarts }]);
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
        let mut case = PlanTestCase::new(spec.clone())
            .with_container("s", running_state())
            .with_container("t", running_state());
        case.end = Some(TerminationReason::Deleted);
        case
    };
    let case = base().with_container("a", running_state());
    let kills = ["a", "t", "s"].map(|name| format!("kill {name}-0: Stopping container {name}"));
    assert_eq!(case.planned_steps(), kills);
    let mut case = base().with_container("a", exited_state(0, 999));
    assert_eq!(case.planned_steps(), kills[1..]);
    case.attempts.get_mut("t").unwrap()[0].state = exited_state(0, 999);
    case.attempts.get_mut("s").unwrap()[0].state = exited_state(0, 999);
    assert_eq!(case.planned_steps(), ["TearDown"]);
    case.torn_down = true;
    assert_eq!(case.planned_steps(), ["Finished"]);
}

#[test]
fn a_completed_pod_is_torn_down() {
    let spec = json!({"restartPolicy": "OnFailure", "containers": [{"name": "a"}]});
    let case = PlanTestCase::new(spec.clone()).with_container("a", exited_state(0, 999));
    assert_eq!(case.planned_steps(), ["TearDown"]);
    assert_eq!(
        PlanTestCase::new(spec).with_container("a", exited_state(3, 999)).planned_steps(),
        ["start a 1"]
    );
    let spec = json!({"restartPolicy": "Never", "initContainers": [{"name": "i"}],
        "containers": [{"name": "a"}]});
    assert_eq!(
        PlanTestCase::new(spec).with_container("i", exited_state(1, 999)).planned_steps(),
        ["TearDown"]
    );
}

#[test]
fn an_unstarted_container_is_recreated_with_the_same_attempt() {
    let case = PlanTestCase::new(json!({"containers": [{"name": "a"}]}));
    let case = case.with_container("a", exited_state(1, 900)).with_container("a", State::Created);
    assert_eq!(case.planned_steps(), ["start a 1"]);
}

#[test]
fn a_failed_teardown_is_retried() {
    let spec = json!({"containers": [{"name": "a"}]});
    let mut case = PlanTestCase::new(spec);
    case.end = Some(TerminationReason::Deleted);
    case.held.insert(String::new(), timestamp_at(1010));
    assert_eq!(case.plan(), Plan { steps: Vec::new(), wake: Some(timestamp_at(1010)) });
    case.now = timestamp_at(1010);
    assert_eq!(case.planned_steps(), ["TearDown"]);
}

#[test]
fn the_restart_annotation_leaves_a_container_stopped_unless_the_node_stopped_it() {
    fn exited(policy: &str, code: i32) -> PlanTestCase {
        let mut case = PlanTestCase::new(json!({"containers": [{"name": "a"}]}));
        let annotations = [(RESTART.to_owned(), policy.to_owned())];
        Arc::make_mut(&mut case.model.pod).metadata.annotations = Some(annotations.into());
        case.with_container("a", exited_state(code, 990))
    }

    assert_eq!(exited("on-failure", 0).planned_steps(), [""; 0]);
    assert_eq!(exited("no", 1).planned_steps(), [""; 0]);
    assert_eq!(exited("on-failure:1", 1).planned_steps(), ["start a 1"]);
    let again = exited("on-failure:1", 1).with_container("a", exited_state(1, 995));
    assert_eq!(again.planned_steps(), [""; 0]);

    let mut rebooted = exited("no", 0);
    rebooted.sandbox = ready_sandbox(1);
    assert_eq!(rebooted.planned_steps(), ["start a 1"]);

    let mut unhealthy = exited("on-failure", 0);
    let health = Health { failed: Some(FailedProbe::Liveness), ..Health::default() };
    unhealthy.health.insert("a-0".to_owned(), health);
    assert_eq!(unhealthy.planned_steps(), ["start a 1"]);
}
