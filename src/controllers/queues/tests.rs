//! The queue and Job controllers together, on the fake API server and in simulated time.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::*;
use crate::client::fake::FakeServer;
use crate::client::{DeleteOptions, PatchKind, Target, WriteOptions};
use crate::controllers::job::JobController;
use crate::object::queue::{GANG_SIZE, QUEUE_LABEL};
use crate::object::{Gvr, meta};
use crate::reconcile::Object;
use crate::stdx::clock::TokioClock;

struct Cluster {
    server: FakeServer,
    clock: SharedClock,
    tasks: Tasks,
}

impl Cluster {
    /// Has the queues "a" and "b", and the node "n" with 4 CPUs.
    fn start() -> Self {
        let clock = TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap());
        let cluster = Self { server: FakeServer::new(clock.clone()), clock, tasks: Tasks::new() };
        let status = json!({"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "100"}});
        cluster.server.put(&Node::gvr(), json!({"metadata": {"name": "n"}, "status": status}));
        cluster.put_queue("a", json!({}));
        cluster.put_queue("b", json!({}));
        cluster.start_controllers();
        cluster
    }

    fn start_controllers(&self) {
        let (client, clock, tasks) = (self.server.client(), &self.clock, &self.tasks);
        let informers = Informers::new(client.clone(), tasks);
        let recorder = Recorder::new(client.clone(), clock.clone(), tasks, "test", "");
        let executor = Executor::new(client, informers.clone(), recorder);
        let queues = QueueController::new(&informers, informers.of(), clock.clone());
        driver::start(tasks, Arc::new(queues), executor.clone());
        driver::start(tasks, Arc::new(JobController::new(&informers, clock.clone())), executor);
    }

    fn put_queue(&self, name: &str, spec: Value) {
        self.server.put(&Queue::gvr(), json!({"metadata": {"name": name}, "spec": spec}));
    }

    fn submit(&self, name: &str, queue: &str, pods: usize, resources: Value) {
        let labels = json!({"job": name});
        let container = json!({"name": "c", "image": "i", "resources": resources});
        let spec = json!({"parallelism": pods, "completions": pods, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}}});
        let metadata = json!({"namespace": "ns", "name": name, "labels": {QUEUE_LABEL: queue}});
        self.server.put(&Job::gvr(), json!({"metadata": metadata, "spec": spec}));
    }

    fn get(&self, resource: &Gvr, name: &str) -> Value {
        self.server.all(resource).into_iter().find(|it| meta::name(it) == name).unwrap()
    }

    /// The reason of a Job's Admitted condition, or "".
    fn reason(&self, job: &str) -> String {
        let job = Job::from_value(self.get(&Job::gvr(), job)).unwrap();
        admission::condition(&job).and_then(|it| it.reason.clone()).unwrap_or_default()
    }

    fn pods(&self, job: &str) -> Vec<Value> {
        let mut pods = self.server.all(&Pod::gvr());
        pods.retain(|pod| pod["metadata"]["labels"]["job"] == job && !meta::is_deleting(pod));
        pods
    }

    async fn run_pods(&self, job: &str, phase: &str) {
        for mut pod in self.pods(job) {
            pod["spec"]["nodeName"] = "n".into();
            pod["status"]["phase"] = phase.into();
            self.server.put(&Pod::gvr(), pod);
        }
        wait(3).await;
    }

    async fn patch_job(&self, job: &str, body: Value) {
        let (target, options) = (Target::object(&Job::gvr(), "ns", job), WriteOptions::default());
        self.server.client().patch(&target, PatchKind::Merge, body, &options).await.unwrap();
        wait(3).await;
    }
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

fn cpus(count: u32) -> Value {
    json!({"requests": {"cpu": count.to_string()}})
}

#[tokio::test(start_paused = true)]
async fn a_job_has_no_pods_until_it_is_admitted_and_a_restart_changes_nothing() {
    let mut cluster = Cluster::start();
    cluster.submit("first", "a", 3, cpus(1));
    cluster.submit("second", "b", 3, cpus(1));
    cluster.submit("third", "typo", 1, cpus(1));
    wait(3).await;
    assert_eq!(["first", "second", "third"].map(|job| cluster.pods(job).len()), [3, 0, 0]);
    assert_eq!(cluster.pods("first")[0]["metadata"]["annotations"][GANG_SIZE], "3");
    assert_eq!(cluster.reason("third"), "QueueNotFound");

    let first = cluster.get(&Job::gvr(), "first");
    let mut conditions = first["status"]["conditions"].as_array().unwrap().iter();
    let record = conditions.find(|condition| condition["type"] == "clusterd.io/Grant").unwrap();
    let grant: Value = serde_json::from_str(meta::text(record, &["message"])).unwrap();
    assert_eq!(grant, json!({"queue": "a", "pods": 3, "avoidedNodes": ""}));

    cluster.run_pods("first", "Running").await;
    let [a, b] = ["a", "b"].map(|name| cluster.get(&Queue::gvr(), name)["status"].clone());
    assert_eq!((&a["sharePercent"], &a["usage"]["cpu"]), (&json!(75), &json!("3")));
    assert_eq!(b["nextJob"], "ns/second");
    assert_eq!(b["message"], "Waiting for room on the nodes for 3 pods with cpu=1");

    std::mem::take(&mut cluster.tasks).shutdown().await;
    let revision = cluster.server.revision();
    cluster.start_controllers();
    wait(3600).await;
    assert_eq!(cluster.server.revision(), revision);
    cluster.run_pods("first", "Succeeded").await;
    assert_eq!(cluster.pods("second").len(), 3);
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_preempted_job_counts_no_failure_and_its_successor_waits_for_its_pods() {
    let cluster = Cluster::start();
    cluster.put_queue("b", json!({"guarantee": {"cpu": 2}}));
    cluster.submit("borrower", "a", 2, cpus(2));
    wait(3).await;
    cluster.run_pods("borrower", "Running").await;
    cluster.submit("owner", "b", 1, cpus(2));
    wait(3).await;
    assert_eq!([cluster.reason("borrower"), cluster.reason("owner")], ["Preempted", "Reclaiming"]);
    assert_eq!((cluster.pods("borrower").len(), cluster.pods("owner").len()), (0, 0));
    for mut pod in cluster.server.all(&Pod::gvr()) {
        pod["status"]["phase"] = "Failed".into();
        cluster.server.put(&Pod::gvr(), pod);
    }
    wait(3).await;
    assert_eq!(cluster.pods("owner").len(), 1);
    let status = &cluster.get(&Job::gvr(), "borrower")["status"];
    assert!(status["failed"].is_null() && status["startTime"].is_null(), "{status}");
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_admitted_job_cannot_grow_past_the_limit() {
    let cluster = Cluster::start();
    cluster.put_queue("a", json!({"limit": {"cpu": "2"}}));
    cluster.submit("job", "a", 2, cpus(1));
    wait(3).await;
    cluster.patch_job("job", json!({"spec": {"parallelism": 3, "completions": 3}})).await;
    assert_eq!((cluster.reason("job").as_str(), cluster.pods("job").len()), ("ExceedsLimit", 0));
    cluster.patch_job("job", json!({"metadata": {"labels": {QUEUE_LABEL: "b"}}})).await;
    assert_eq!(cluster.pods("job").len(), 3);
    cluster.patch_job("job", json!({"spec": {"suspend": true}})).await;
    assert_eq!(cluster.get(&Queue::gvr(), "b")["status"]["admittedJobs"], 0);
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_job_that_has_shrunk_cannot_take_its_room_back() {
    let cluster = Cluster::start();
    cluster.submit("job", "a", 4, cpus(1));
    wait(3).await;
    cluster.patch_job("job", json!({"spec": {"parallelism": 1}})).await;
    assert_eq!((cluster.reason("job").as_str(), cluster.pods("job").len()), ("Admitted", 1));
    cluster.put_queue("a", json!({"limit": {"cpu": "2"}}));
    cluster.patch_job("job", json!({"spec": {"parallelism": 4}})).await;
    assert_eq!((cluster.reason("job").as_str(), cluster.pods("job").len()), ("ExceedsLimit", 0));
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_pods_of_a_deleted_job_do_not_cost_the_next_job_its_turn() {
    let cluster = Cluster::start();
    for (name, count) in [("first", 2), ("large", 4), ("small", 1)] {
        cluster.submit(name, "a", 1, cpus(count));
    }
    wait(3).await;
    cluster.run_pods("first", "Running").await;
    let target = Target::object(&Job::gvr(), "ns", "first");
    cluster.server.client().delete(&target, &DeleteOptions::default()).await.unwrap();
    wait(3).await;
    assert_eq!((cluster.reason("large").as_str(), cluster.pods("small").len()), ("Reclaiming", 0));
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_smaller_job_waits_a_few_seconds_for_a_larger_one_to_get_its_node() {
    let cluster = Cluster::start();
    cluster.submit("large", "a", 1, cpus(3));
    cluster.submit("small", "a", 1, cpus(1));
    wait(3).await;
    assert_eq!(["large", "small"].map(|job| cluster.pods(job).len()), [1, 0]);
    wait(6).await;
    assert_eq!(cluster.pods("small").len(), 1);
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_job_whose_pods_get_no_node_gives_its_room_back_and_is_tried_again() {
    let cluster = Cluster::start();
    cluster.submit("stuck", "a", 4, cpus(1));
    cluster.submit("sufferer", "a", 1, cpus(1));
    wait(125).await;
    assert_eq!(cluster.reason("stuck"), "PodsNotScheduled");
    assert_eq!((cluster.pods("stuck").len(), cluster.pods("sufferer").len()), (0, 1));
    cluster.run_pods("sufferer", "Succeeded").await;
    wait(120).await;
    assert_eq!(cluster.pods("stuck").len(), 4);
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn later_pods_are_kept_off_a_node_with_reserved_room() {
    let cluster = Cluster::start();
    let status = json!({"allocatable": {"cpu": "1", "memory": "8Gi", "pods": "100"}});
    cluster.server.put(&Node::gvr(), json!({"metadata": {"name": "small"}, "status": status}));
    cluster.submit("first", "a", 1, cpus(2));
    wait(3).await;
    cluster.run_pods("first", "Running").await;
    cluster.submit("large", "b", 1, cpus(4));
    cluster.submit("later", "a", 1, cpus(1));
    wait(3).await;
    let affinity = &cluster.pods("later")[0]["spec"]["affinity"]["nodeAffinity"];
    assert_eq!(
        affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"],
        json!([{"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["n"]}]}])
    );
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn limits_and_limit_ranges_count_as_requests() {
    let cluster = Cluster::start();
    let limits = json!([{"type": "Container", "defaultRequest": {"cpu": "2", "memory": "1Gi"}}]);
    let metadata = json!({"namespace": "ns", "name": "defaults"});
    cluster.submit("job", "a", 1, json!({"limits": {"cpu": "500m"}}));
    wait(3).await;
    cluster
        .server
        .put(&LimitRange::gvr(), json!({"metadata": metadata, "spec": {"limits": limits}}));
    wait(3).await;
    let usage = &cluster.get(&Queue::gvr(), "a")["status"]["usage"];
    assert_eq!(*usage, json!({"cpu": "500m", "memory": "1Gi", "pods": "1"}));
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_admission_writes_to_no_job_further_back() {
    let cluster = Cluster::start();
    for number in 0..200 {
        cluster.submit(&format!("job{number:03}"), "a", 1, cpus(4));
    }
    wait(5).await;
    cluster.server.take_log();
    cluster.run_pods("job000", "Succeeded").await;
    wait(5).await;
    let log = cluster.server.take_log();
    let written =
        log.iter().filter(|it| it.target.gvr == Job::gvr()).map(|it| it.target.name.as_str());
    assert_eq!(written.max(), Some("job002"));
    assert_eq!(cluster.get(&Queue::gvr(), "a")["status"]["waitingJobs"], 198);
    cluster.tasks.shutdown().await;
}
