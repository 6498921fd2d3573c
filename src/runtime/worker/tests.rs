//! What a worker concludes from what it is told. It does not run here: nothing is carried out.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use super::*;
use crate::runtime::engine::State;
use crate::runtime::pod::model::tests::model;
use crate::runtime::tests::Rig;
use crate::stdx::tasks::Tasks;

/// The only container of the pod.
fn running() -> Container {
    let labels = [(labels::CONTAINER, "main"), (labels::ATTEMPT, "0")];
    Container {
        id: "main-0".to_owned(),
        labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        image_id: String::new(),
        created_at: Timestamp::UNIX_EPOCH,
        state: State::Running { pid: 1, started_at: Timestamp::UNIX_EPOCH },
    }
}

fn worker(rig: &Rig, tasks: &Tasks) -> Worker {
    let pod = model(json!({"containers": [{"name": "main"}]})).pod;
    Worker::new(rig.host(tasks), Seen::changed(pod), Some(vec![running()])).1
}

#[tokio::test]
async fn a_container_that_could_not_be_killed_is_not_tried_again_at_once() {
    let (rig, tasks) = (Rig::new(), Tasks::new());
    let mut worker = worker(&rig, &tasks);
    worker.busy.insert("main".to_owned());
    worker.take_done(Done::Kill { name: "main".to_owned(), container: None });
    assert!(worker.busy.is_empty() && worker.held.contains_key("main"));
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_container_that_runs_after_all_waits_for_nothing() {
    let (rig, tasks) = (Rig::new(), Tasks::new());
    let mut worker = worker(&rig, &tasks);
    let waiting = Waiting { reason: "CrashLoopBackOff".to_owned(), message: String::new() };
    worker.waiting.insert("main".to_owned(), waiting);
    worker.busy.insert("main".to_owned());
    worker.observe(vec![running()]);
    assert!(worker.waiting.contains_key("main"), "its start may still fail");
    worker.busy.clear();
    worker.observe(vec![running()]);
    assert!(worker.waiting.is_empty());
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_pod_that_was_ending_lives_on_when_the_cluster_is_restored() {
    let (rig, tasks) = (Rig::new(), Tasks::new());
    let mut worker = worker(&rig, &tasks);
    let alive = worker.model.pod.clone();
    let mut ending = (*alive).clone();
    ending.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    ending.metadata.deletion_grace_period_seconds = Some(1);
    worker.take(Event::Pod(Seen { object: Arc::new(ending), at: 7 })).await;
    worker.take(Event::Gone).await;
    worker.take(Event::Pod(Seen { object: alive.clone(), at: 6 })).await;
    assert_eq!((worker.end(), worker.grace), (Some(End::Deleted), 1), "that was older");
    worker.take(Event::Pod(Seen { object: alive, at: 8 })).await;
    assert_eq!((worker.end(), worker.grace), (None, 30));
    assert!(!worker.starts.is_cancelled());
    tasks.shutdown().await;
}

#[tokio::test]
async fn a_retry_time_that_has_passed_does_not_make_the_worker_spin() {
    let (rig, tasks) = (Rig::new(), Tasks::new());
    let mut worker = worker(&rig, &tasks);
    worker.busy.insert("main".to_owned());
    (worker.write_held, worker.renew) = (Some(Timestamp::UNIX_EPOCH), Some(Timestamp::UNIX_EPOCH));
    worker.take(Event::Gone).await;
    assert_eq!(worker.step(), None);
    tasks.shutdown().await;
}
