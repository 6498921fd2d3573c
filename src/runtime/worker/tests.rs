//! Tests of the pod worker's state transitions. Its event loop does not run here.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use super::*;
use crate::runtime::engine::State;
use crate::runtime::pod::model::tests::pod_model_from_spec;
use crate::runtime::tests::Fixture;
use crate::stdx::tasks::Tasks;

/// Returns the test pod's only container, in the Running state.
fn running_container() -> Container {
    let labels = [(labels::CONTAINER, "main"), (labels::ATTEMPT, "0")];
    Container {
        id: "main-0".to_owned(),
        labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        image_id: String::new(),
        created_at: Timestamp::UNIX_EPOCH,
        state: State::Running { pid: 1, started_at: Timestamp::UNIX_EPOCH },
    }
}

fn new_worker(fixture: &Fixture, tasks: &Tasks) -> Worker {
    let pod = pod_model_from_spec(json!({"containers": [{"name": "main"}]})).pod;
    Worker::new(
        fixture.unstarted_kubelet_host(tasks),
        CacheEntry::changed(pod),
        Some(vec![running_container()]),
    )
    .1
}

#[tokio::test]
async fn a_failed_kill_is_not_retried_immediately() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let mut worker = new_worker(&fixture, &tasks);
    worker.busy.insert("main".to_owned());
    worker.handle_operation_result(OperationResult::Kill {
        name: "main".to_owned(),
        container: None,
    });
    assert!(worker.busy.is_empty() && worker.retry_at.contains_key("main"));
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_running_container_has_its_waiting_reason_cleared() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let mut worker = new_worker(&fixture, &tasks);
    let waiting = Waiting { reason: "CrashLoopBackOff".to_owned(), message: String::new() };
    worker.waiting.insert("main".to_owned(), waiting);
    worker.busy.insert("main".to_owned());
    worker.replace_known_containers(vec![running_container()]);
    assert!(worker.waiting.contains_key("main"), "its start may still fail");
    worker.busy.clear();
    worker.replace_known_containers(vec![running_container()]);
    assert!(worker.waiting.is_empty());
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_failed_start_is_an_exit_only_once_its_operation_has_ended() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let mut worker = new_worker(&fixture, &tasks);
    let state = State::Exited {
        code: 137,
        started_at: None,
        finished_at: Timestamp::UNIX_EPOCH,
        oom: false,
        error: "cannot start a stopped process".to_owned(),
    };
    let failed = Container { state, ..running_container() };
    let exit_code = |worker: &Worker| plan::exit_code(plan::newest(&worker.attempts, "main"));

    worker.busy.insert("main".to_owned());
    worker.replace_known_containers(vec![failed.clone()]);
    assert_eq!(exit_code(&worker), None);
    worker.replace_known_containers(Vec::new());
    assert_eq!(exit_code(&worker), None, "a discarded start is no run");

    let waiting = Waiting { reason: "RunContainerError".to_owned(), message: String::new() };
    let error = StartError { waiting, retry: None, container: Some(Box::new(failed.clone())) };
    worker.handle_operation_result(OperationResult::Start {
        name: "main".to_owned(),
        result: Err(error),
    });
    assert_eq!(exit_code(&worker), Some(137));

    worker.busy.insert("main".to_owned());
    worker.replace_known_containers(vec![failed]);
    assert_eq!(exit_code(&worker), Some(137), "the next start keeps the earlier exit");
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_cluster_restore_cancels_the_termination_of_a_pod() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let mut worker = new_worker(&fixture, &tasks);
    let alive = worker.model.pod.clone();
    let mut terminating = (*alive).clone();
    terminating.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    terminating.metadata.deletion_grace_period_seconds = Some(1);
    worker.handle_event(Event::Pod(CacheEntry { object: Arc::new(terminating), at: 7 })).await;
    worker.handle_event(Event::Gone).await;
    worker.handle_event(Event::Pod(CacheEntry { object: alive.clone(), at: 6 })).await;
    assert_eq!(
        (worker.termination_reason(), worker.grace),
        (Some(TerminationReason::Deleted), 1),
        "a stale update is ignored"
    );
    worker.handle_event(Event::Pod(CacheEntry { object: alive, at: 8 })).await;
    assert_eq!((worker.termination_reason(), worker.grace), (None, 30));
    assert!(!worker.cancel_starts.is_cancelled());
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_retry_time_that_has_passed_does_not_make_the_worker_spin() {
    let (fixture, tasks) = (Fixture::new(), Tasks::new());
    let mut worker = new_worker(&fixture, &tasks);
    worker.busy.insert("main".to_owned());
    (worker.write_retry_at, worker.renew_at) =
        (Some(Timestamp::UNIX_EPOCH), Some(Timestamp::UNIX_EPOCH));
    worker.handle_event(Event::Gone).await;
    assert_eq!(worker.sync(), None);
    tasks.shutdown().await;
}
