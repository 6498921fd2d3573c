//! Tests of the status rules.

use super::*;
use crate::runtime::pod::model::tests::pod_model_from_spec;
use serde_json::json;

struct StatusTestCase {
    model: PodModel,
    attempts: BTreeMap<String, Vec<Container>>,
    health: BTreeMap<String, Health>,
    waiting: BTreeMap<String, Waiting>,
    failure: Option<(String, String)>,
    ended: bool,
}

fn timestamp_at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

impl StatusTestCase {
    fn new(spec: Value) -> Self {
        Self {
            model: pod_model_from_spec(spec),
            attempts: BTreeMap::new(),
            health: BTreeMap::new(),
            waiting: BTreeMap::new(),
            failure: None,
            ended: false,
        }
    }

    fn with_container(mut self, name: &str, state: State) -> Self {
        let list = self.attempts.entry(name.to_owned()).or_default();
        let id = format!("{name}-{}", list.len());
        if matches!(state, State::Running { .. }) {
            let health = Health { started: true, ready: true, failed: None };
            self.health.insert(id.clone(), health);
        }
        let attempt = [(labels::ATTEMPT.to_owned(), list.len().to_string())].into();
        list.push(Container {
            id,
            labels: attempt,
            image_id: "sha256:1".into(),
            created_at: timestamp_at(0),
            state,
        });
        self
    }

    fn status(&self) -> core::PodStatus {
        status(&StatusInputs {
            model: &self.model,
            attempts: &self.attempts,
            health: &self.health,
            waiting: &self.waiting,
            messages: &BTreeMap::new(),
            sandbox: true,
            addresses: &["10.42.0.2".parse().unwrap()],
            host_ips: "192.0.2.1".parse().unwrap(),
            failure: self.failure.as_ref(),
            ended: self.ended,
            first_seen: timestamp_at(10),
            now: timestamp_at(100),
        })
    }

    fn phase(&self) -> String {
        self.status().phase.unwrap()
    }
}

fn running_state() -> State {
    State::Running { pid: 1, started_at: timestamp_at(50) }
}

fn exited_state(code: i32) -> State {
    let (started_at, finished_at) = (Some(timestamp_at(50)), timestamp_at(60));
    State::Exited { code, started_at, finished_at, oom: false, error: String::new() }
}

fn condition_status(status: &core::PodStatus, name: &str) -> (String, String) {
    let list = status.conditions.as_ref().unwrap();
    let found = list.iter().find(|condition| condition.type_ == name).unwrap();
    (found.status.clone(), found.reason.clone().unwrap_or_default())
}

#[test]
fn phases_follow_containers_and_policy() {
    let pod = |policy: &str| {
        let containers = json!([{"name": "a"}, {"name": "b"}]);
        json!({"restartPolicy": policy, "containers": containers})
    };
    assert_eq!(StatusTestCase::new(pod("Always")).phase(), "Pending");
    assert_eq!(
        StatusTestCase::new(pod("Always")).with_container("a", running_state()).phase(),
        "Pending"
    );
    let both = |policy: &str, a: State, b: State| {
        StatusTestCase::new(pod(policy)).with_container("a", a).with_container("b", b)
    };
    assert_eq!(both("Always", running_state(), running_state()).phase(), "Running");
    assert_eq!(both("Always", exited_state(0), exited_state(0)).phase(), "Running");
    assert_eq!(both("OnFailure", exited_state(0), exited_state(1)).phase(), "Running");
    assert_eq!(both("OnFailure", exited_state(0), exited_state(0)).phase(), "Succeeded");
    assert_eq!(both("Never", exited_state(0), running_state()).phase(), "Running");
    assert_eq!(both("Never", exited_state(0), exited_state(1)).phase(), "Failed");
    let mut ending = both("Always", exited_state(0), exited_state(143));
    ending.ended = true;
    assert_eq!(ending.phase(), "Failed");
    let init = json!({"restartPolicy": "Never", "initContainers": [{"name": "i"}],
        "containers": [{"name": "a"}]});
    assert_eq!(
        StatusTestCase::new(init.clone()).with_container("i", exited_state(2)).phase(),
        "Failed"
    );
    assert_eq!(StatusTestCase::new(init).with_container("i", running_state()).phase(), "Pending");
}

#[test]
fn conditions_report_why_a_pod_is_not_ready() {
    let spec = json!({"initContainers": [{"name": "i"}], "containers": [{"name": "a"}],
        "readinessGates": [{"conditionType": "example.com/lb"}]});
    let status = StatusTestCase::new(spec.clone()).with_container("i", running_state()).status();
    assert_eq!(
        condition_status(&status, "Initialized"),
        ("False".into(), "ContainersNotInitialized".into())
    );
    assert_eq!(condition_status(&status, "Ready"), ("False".into(), "ContainersNotReady".into()));
    let status = StatusTestCase::new(spec)
        .with_container("i", exited_state(0))
        .with_container("a", running_state())
        .status();
    assert_eq!(condition_status(&status, "Initialized").0, "True");
    assert_eq!(condition_status(&status, "ContainersReady").0, "True");
    assert_eq!(
        condition_status(&status, "Ready"),
        ("False".into(), "ReadinessGatesNotReady".into())
    );
    assert_eq!(status.pod_ip.as_deref(), Some("10.42.0.2"));
}

#[test]
fn a_crash_loop_reports_the_waiting_reason_and_last_state() {
    let mut case = StatusTestCase::new(json!({"containers": [{"name": "a"}]}))
        .with_container("a", exited_state(3));
    let waiting = Waiting { reason: "CrashLoopBackOff".into(), message: "back-off 10s".into() };
    case.waiting.insert("a".into(), waiting);
    let status = case.status();
    let one = &status.container_statuses.unwrap()[0];
    let waits = one.state.as_ref().unwrap().waiting.as_ref().unwrap();
    assert_eq!(waits.reason.as_deref(), Some("CrashLoopBackOff"));
    assert_eq!(one.last_state.as_ref().unwrap().terminated.as_ref().unwrap().exit_code, 3);
    assert_eq!(status.phase.as_deref(), Some("Running"));
}

#[test]
fn a_patch_contains_only_changed_fields() {
    let case = StatusTestCase::new(json!({"containers": [{"name": "a"}]}));
    let before = case.status();
    assert_eq!(patch("u-1", &before, &before), None);
    let after = case.with_container("a", running_state()).status();
    let patch = patch("u-1", &before, &after).unwrap();
    assert_eq!(patch["metadata"]["uid"], "u-1");
    let conditions = patch["status"]["conditions"].as_array().unwrap();
    let names: Vec<_> = conditions.iter().map(|one| one["type"].as_str().unwrap()).collect();
    assert_eq!(names, ["Ready", "ContainersReady"]);
    assert_eq!(conditions[0]["message"], Value::Null);
    assert_eq!(patch["status"].get("podIP"), None);
}

#[test]
fn a_stopped_pod_has_a_terminal_phase_however_far_it_got() {
    let spec = json!({"initContainers": [{"name": "i"}, {"name": "j"}],
        "containers": [{"name": "a"}]});
    let unknown = "ContainerStatusUnknown";
    for (exit_codes, phase, reasons) in [
        (&[][..], "Failed", [unknown, "", ""]),
        (&[143], "Failed", ["Error", "", ""]),
        (&[0], "Failed", ["Completed", "", ""]),
        (&[0, 0], "Failed", ["Completed", "Completed", unknown]),
        (&[0, 0, 0], "Succeeded", ["Completed"; 3]),
    ] {
        let mut case = StatusTestCase { ended: true, ..StatusTestCase::new(spec.clone()) };
        for (name, code) in ["i", "j", "a"].into_iter().zip(exit_codes) {
            case = case.with_container(name, exited_state(*code));
        }

        let status = case.status();
        let containers = status.init_container_statuses.iter().chain(&status.container_statuses);
        let found: Vec<String> = containers.flatten().map(termination_reason).collect();
        assert_eq!(status.phase.as_deref(), Some(phase), "{exit_codes:?}");
        assert_eq!(found, reasons, "{exit_codes:?}");
    }
}

fn termination_reason(container: &core::ContainerStatus) -> String {
    let terminated = container.state.clone().and_then(|state| state.terminated);
    terminated.and_then(|ended| ended.reason).unwrap_or_default()
}
