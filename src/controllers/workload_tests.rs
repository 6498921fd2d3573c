//! Tests of the workload controllers against the fake API server, for what their planners cannot show: the
//! order of writes, writes that fail, and caches that lag.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Event, Node, Pod, ReplicationController};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::common::completion_indexes::INDEX;
use super::cronjob::CronJobController;
use super::daemonset::DaemonSetController;
use super::deployment::DeploymentController;
use super::job::JobController;
use super::replicas::ReplicasController;
use super::statefulset::StatefulSetController;
use crate::client::fake::FakeServer;
use crate::client::{
    Client, DeleteOptions, List, ListOptions, PatchKind, SharedClient, Target, Watch, WriteOptions,
};
use crate::object::status::Result;
use crate::object::{Status, meta};
use crate::reconcile::{Controller, Executor, Informers, Object, Recorder, driver};
use crate::stdx::clock::TokioClock;
use crate::stdx::tasks::Tasks;

/// A client whose watches deliver each change of a pod late.
struct LaggingPods {
    server: SharedClient,
    lag: Duration,
}

#[async_trait]
impl Client for LaggingPods {
    async fn get(&self, target: &Target) -> Result<Value> {
        self.server.get(target).await
    }

    async fn list(&self, target: &Target, options: &ListOptions) -> Result<List> {
        self.server.list(target, options).await
    }

    async fn watch(&self, target: &Target, options: &ListOptions) -> Result<Watch> {
        let watch = self.server.watch(target, options).await?;
        if target.gvr != Pod::gvr() || self.lag.is_zero() {
            return Ok(watch);
        }

        let lag = self.lag;
        let late = watch.then(move |event| async move {
            sleep(lag).await;
            event
        });
        Ok(late.boxed())
    }

    async fn create(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        self.server.create(target, body, options).await
    }

    async fn update(&self, target: &Target, body: Value, options: &WriteOptions) -> Result<Value> {
        self.server.update(target, body, options).await
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchKind,
        body: Value,
        options: &WriteOptions,
    ) -> Result<Value> {
        self.server.patch(target, kind, body, options).await
    }

    async fn delete(&self, target: &Target, options: &DeleteOptions) -> Result<Value> {
        self.server.delete(target, options).await
    }

    async fn delete_collection(
        &self,
        target: &Target,
        options: &DeleteOptions,
        list_options: &ListOptions,
    ) -> Result<()> {
        self.server.delete_collection(target, options, list_options).await
    }
}

/// The workload controllers, without a scheduler or a kubelet. Pods name the node "n" themselves.
struct Cluster {
    server: FakeServer,
    tasks: Tasks,
    controllers: Vec<Arc<dyn Controller>>,
}

impl Cluster {
    fn start() -> Self {
        Self::with_lag(Duration::ZERO)
    }

    fn with_lag(lag: Duration) -> Self {
        let clock = TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap());
        let tasks = Tasks::new();
        let server = FakeServer::new(clock.clone());
        server.put(&Node::gvr(), json!({"metadata": {"name": "n"}}));

        let informers =
            Informers::new(Arc::new(LaggingPods { server: server.client(), lag }), &tasks);
        let controllers: Vec<Arc<dyn Controller>> = vec![
            Arc::new(DeploymentController::new(&informers, clock.clone())),
            Arc::new(ReplicasController::<ReplicaSet>::new(&informers, clock.clone())),
            Arc::new(ReplicasController::<ReplicationController>::new(&informers, clock.clone())),
            Arc::new(StatefulSetController::new(&informers, clock.clone())),
            Arc::new(DaemonSetController::new(&informers, clock.clone())),
            Arc::new(JobController::new(&informers, clock.clone())),
            Arc::new(CronJobController::new(&informers, clock.clone())),
        ];

        for controller in &controllers {
            let recorder =
                Recorder::new(server.client(), clock.clone(), &tasks, controller.name(), "");
            let executor = Executor::new(server.client(), informers.clone(), recorder);
            driver::start(&tasks, controller.clone(), executor);
        }
        Self { server, tasks, controllers }
    }

    /// Creates the workload "w". `more` is added to a spec with a selector and a pod template.
    async fn create<T: Object>(&self, more: Value) {
        let labels = json!({"app": "w"});
        let pod = json!({"nodeName": "n", "containers": [{"name": "c", "image": "i"}]});
        let mut spec = json!({"selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod}});
        for (field, value) in more.as_object().unwrap() {
            spec[field] = value.clone();
        }

        let body = json!({"metadata": {"name": "w"}, "spec": spec});
        let target = Target::all(&T::gvr(), "ns");
        self.server.client().create(&target, body, &WriteOptions::default()).await.unwrap();
        settle().await;
    }

    async fn patch<T: Object>(&self, body: Value) {
        let target = Target::object(&T::gvr(), "ns", "w");
        let options = WriteOptions::default();
        self.server.client().patch(&target, PatchKind::Merge, body, &options).await.unwrap();
        settle().await;
    }

    fn status<T: Object>(&self) -> Value {
        self.server.all(&T::gvr())[0]["status"].clone()
    }

    fn pods(&self) -> Vec<Value> {
        self.server.all(&Pod::gvr())
    }

    /// Ends the Job's pod with this completion index.
    async fn end_index(&self, index: &str, phase: &str) {
        let mut pods = self.pods().into_iter();
        let mut pod = pods.find(|pod| pod["metadata"]["annotations"][INDEX] == index).unwrap();
        pod["status"]["phase"] = phase.into();
        self.server.put(&Pod::gvr(), pod);
        settle().await;
    }

    /// Does what a kubelet does with terminating pods: they fail, and then it confirms their deletion.
    async fn stop_terminating_pods(&self) {
        for mut pod in self.pods().into_iter().filter(meta::is_deleting) {
            let target = Target::object(&Pod::gvr(), "ns", meta::name(&pod));
            pod["status"]["phase"] = "Failed".into();
            self.server.put(&Pod::gvr(), pod);
            self.server.client().delete(&target, &DeleteOptions::default()).await.unwrap();
        }
        settle().await;
    }

    /// Refuses the writes with this verb to objects of one kind, until the gate is cleared.
    fn refuse<T: Object>(&self, verb: &'static str) {
        let gvr = T::gvr();
        self.server.set_gate(move |request, _| {
            let is_refused = request.verb == verb && request.target.gvr == gvr;
            is_refused.then(|| Status::unavailable("refused by the test"))
        });
    }
}

/// Lets the controllers do all that they can. The time is simulated, and long enough for a retry.
async fn settle() {
    sleep(Duration::from_secs(70)).await;
}

fn has_condition(status: &Value, kind: &str) -> bool {
    super::common::conditions::is_true(status, kind)
}

/// A Job of three indexes that fails as a whole with its first failed index.
fn strict_job() -> Value {
    json!({"completionMode": "Indexed", "completions": 3, "parallelism": 3,
        "backoffLimitPerIndex": 0, "maxFailedIndexes": 0})
}

/// The writes that may fail while a Job finishes.
const FAULTS: [fn(&Cluster); 4] = [
    |_| {},
    |cluster| cluster.refuse::<Job>("update"),
    |cluster| cluster.refuse::<Pod>("patch"),
    |cluster| cluster.refuse::<Pod>("delete"),
];

/// Ends index 0 of a Job during a fault, lets the Job finish, and returns its status.
async fn finish_job(spec: Value, phase: &str, fault: fn(&Cluster)) -> Value {
    let cluster = Cluster::start();
    cluster.create::<Job>(spec).await;

    fault(&cluster);
    cluster.end_index("0", phase).await;
    cluster.server.clear_gate();
    settle().await;
    cluster.stop_terminating_pods().await;

    assert_eq!(cluster.pods().len(), 1);
    let status = cluster.status::<Job>();
    cluster.tasks.shutdown().await;
    status
}

#[tokio::test(start_paused = true)]
async fn a_job_that_meets_its_success_policy_has_no_failed_pods() {
    for fault in FAULTS {
        let mut spec = strict_job();
        spec["successPolicy"] = json!({"rules": [{"succeededIndexes": "0"}]});
        let status = finish_job(spec, "Succeeded", fault).await;

        assert!(has_condition(&status, "Complete"), "{status}");
        assert_eq!(status["succeeded"], 1);
        assert!(status["failed"].is_null(), "{status}");
        assert_eq!(status["failedIndexes"], "");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_job_lists_only_the_indexes_that_failed_by_themselves() {
    for fault in FAULTS {
        let status = finish_job(strict_job(), "Failed", fault).await;

        assert!(has_condition(&status, "Failed"), "{status}");
        assert_eq!(status["failedIndexes"], "0");
        // As upstream, the pods that a failing Job deletes count as failed.
        assert_eq!(status["failed"], 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_suspension_fails_no_pod_even_if_finalizers_cannot_be_removed_at_first() {
    let cluster = Cluster::start();
    cluster.create::<Job>(strict_job()).await;

    cluster.refuse::<Pod>("patch");
    cluster.patch::<Job>(json!({"spec": {"suspend": true}})).await;
    cluster.server.clear_gate();
    settle().await;
    cluster.stop_terminating_pods().await;

    let status = cluster.status::<Job>();
    assert!(cluster.pods().is_empty() && has_condition(&status, "Suspended"), "{status}");
    assert!(status["failed"].is_null() && status["startTime"].is_null(), "{status}");
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_job_with_another_manager_is_left_alone() {
    for (manager, pods) in [("example.com/other", 0), ("kubernetes.io/job-controller", 1)] {
        let cluster = Cluster::start();
        cluster.create::<Job>(json!({"managedBy": manager})).await;

        assert_eq!(cluster.pods().len(), pods);
        assert_eq!(cluster.status::<Job>().is_null(), pods == 0);
        cluster.tasks.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn deployments_and_replica_sets_count_their_terminating_pods() {
    let cluster = Cluster::start();
    let counts = || {
        [cluster.status::<Deployment>(), cluster.status::<ReplicaSet>()]
            .map(|status| status["terminatingReplicas"].as_i64())
    };

    cluster.create::<Deployment>(json!({"replicas": 3})).await;
    assert_eq!(counts(), [Some(0); 2]);

    cluster.patch::<Deployment>(json!({"spec": {"replicas": 1}})).await;
    assert_eq!(counts(), [Some(2); 2]);

    let mut ended = cluster.pods().into_iter().find(meta::is_deleting).unwrap();
    ended["status"]["phase"] = "Succeeded".into();
    cluster.server.put(&Pod::gvr(), ended);
    settle().await;
    assert_eq!(counts(), [Some(1); 2]);

    cluster.stop_terminating_pods().await;
    assert_eq!(counts(), [Some(0); 2]);
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_cronjob_that_cannot_be_scheduled_keeps_getting_a_warning() {
    for (schedule, zone, reason) in [
        ("0 3 31 4 *", "UTC", Some("InvalidSchedule")),
        ("0 3 * * *", "Europe/Atlantis", Some("UnknownTimeZone")),
        ("0 3 29 2 *", "UTC", None),
    ] {
        let cluster = Cluster::start();
        let spec = json!({"schedule": schedule, "timeZone": zone, "jobTemplate": {}});
        cluster.create::<CronJob>(spec).await;

        let events = || cluster.server.all(&Event::gvr());
        let first = events();
        assert_eq!(first.first().and_then(|event| event["reason"].as_str()), reason);
        assert!(first.iter().all(|event| event["type"] == "Warning"));

        // Events expire after an hour.
        sleep(Duration::from_secs(50 * 60)).await;
        assert_eq!(events() != first, reason.is_some());
        cluster.tasks.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stateful_set_names_itself_in_its_pods_and_a_negative_limit_keeps_its_history() {
    let cluster = Cluster::start();
    cluster.create::<StatefulSet>(json!({"revisionHistoryLimit": -1})).await;
    assert_eq!(cluster.pods()[0]["metadata"]["generateName"], "w-");

    for version in ["2", "3", "4"] {
        let template = json!({"metadata": {"annotations": {"version": version}}});
        cluster.patch::<StatefulSet>(json!({"spec": {"template": template}})).await;
    }
    assert_eq!(cluster.server.all(&ControllerRevision::gvr()).len(), 4);
    cluster.tasks.shutdown().await;
}

/// Returns how many pods a workload asks for while its controller sees each of them 20 seconds late.
async fn creations_with_a_lagging_cache<T: Object>() -> usize {
    let cluster = Cluster::with_lag(Duration::from_secs(20));
    settle().await;
    cluster.create::<T>(json!({})).await;

    let log = cluster.server.take_log();
    cluster.tasks.shutdown().await;
    log.iter()
        .filter(|request| request.verb == "create" && request.target.gvr == Pod::gvr())
        .count()
}

#[tokio::test(start_paused = true)]
async fn no_controller_acts_again_before_its_cache_has_its_own_writes() {
    assert_eq!(creations_with_a_lagging_cache::<ReplicaSet>().await, 1);
    assert_eq!(creations_with_a_lagging_cache::<StatefulSet>().await, 1);
    assert_eq!(creations_with_a_lagging_cache::<DaemonSet>().await, 1);
    assert_eq!(creations_with_a_lagging_cache::<Job>().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_refused_pod_is_tried_alone_before_others_follow() {
    let cluster = Cluster::start();
    cluster.refuse::<Pod>("create");
    cluster.create::<ReplicaSet>(json!({"replicas": 400})).await;

    // A retry that sent a whole burst would make thousands of requests.
    let log = cluster.server.take_log();
    let attempts = log.iter().filter(|request| request.target.gvr == Pod::gvr()).count();
    assert!((1..30).contains(&attempts), "{attempts}");
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_daemon_set_creates_at_most_250_pods_before_it_writes_its_status() {
    let cluster = Cluster::start();
    for number in 1..300 {
        cluster.server.put(&Node::gvr(), json!({"metadata": {"name": format!("n{number}")}}));
    }
    let template = json!({"metadata": {"labels": {"app": "w"}}, "spec": {"containers": []}});
    cluster.create::<DaemonSet>(json!({"template": template})).await;

    let log = cluster.server.take_log();
    let first = log.iter().take_while(|request| request.target.subresource != "status");
    assert_eq!(first.filter(|request| request.target.gvr == Pod::gvr()).count(), 250);
    assert_eq!(cluster.pods().len(), 300);
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn each_controller_has_five_workers() {
    let cluster = Cluster::start();
    for controller in &cluster.controllers {
        assert_eq!(controller.workers(), 5, "{}", controller.name());
    }
    cluster.tasks.shutdown().await;
}
