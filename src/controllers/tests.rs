//! Tests that count the work of all controllers together, so that it cannot grow with the cluster.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Endpoints, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::*;
use crate::client::fake::FakeServer;
use crate::client::{DeleteOptions, Target};
use crate::object::{Gvr, meta};
use crate::reconcile::counters::{Counter, take};
use crate::reconcile::{Informers, Object};
use crate::stdx::clock::{SharedClock, TokioClock};
use crate::stdx::net::ip::DualStack;

pub(super) fn context_for(
    server: &FakeServer,
    clock: SharedClock,
    tasks: &Tasks,
) -> ManagerContext {
    let users = server.clone();
    ManagerContext {
        informers: Informers::new(server.client(), tasks),
        client_for: Arc::new(move |user| users.client_as(user)),
        clock,
        kinds: Arc::new(Vec::new),
        root_ca: String::new(),
        servers: ApiServers {
            service_ip: "10.43.0.1".parse().unwrap(),
            addresses: tokio::sync::watch::channel(Vec::new()).1,
            port: 6443,
        },
        pod_cidrs: DualStack::single(PodCidrPool {
            cluster: "10.42.0.0/16".parse().unwrap(),
            node_prefix_length: 24,
        }),
        sign: Arc::new(|_, _, _| Err("this test has no CA".to_owned())),
    }
}

struct Cluster {
    server: FakeServer,
    tasks: Tasks,
}

impl Cluster {
    /// Starts the controllers, with the node "n".
    fn start() -> Self {
        // The controllers' timestamps and deadlines must not depend on how long the test really takes.
        let clock = TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap());
        let tasks = Tasks::new();
        let server = FakeServer::new(clock.clone());
        let context = context_for(&server, clock, &tasks);
        run(&context, OptionalControllers::default(), ControllerOptions::default(), &tasks);

        let cluster = Self { server, tasks };
        cluster.put_node("n");
        cluster
    }

    fn put<T: Object>(&self, name: &str, spec: Value) {
        let metadata = json!({"namespace": "ns", "name": name, "generation": 1});
        self.server.put(&T::gvr(), json!({"metadata": metadata, "spec": spec}));
    }

    fn put_node(&self, name: &str) {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        self.server.put(&Node::gvr(), json!({"metadata": {"name": name}, "status": status}));
    }

    /// Adds a workload and a Service for its pods.
    fn put_application<T: Object>(&self, name: &str, replicas: usize) {
        let labels = json!({"all": "same", "app": name});
        let template = json!({"metadata": {"labels": labels},
            "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let selector = json!({"matchLabels": labels});
        self.put::<T>(
            name,
            json!({"replicas": replicas, "selector": selector, "template": template}),
        );
        self.put::<Service>(name, json!({"selector": labels, "clusterIP": "None"}));
    }

    fn make_ready(&self, mut pod: Value, number: usize) {
        pod["spec"]["nodeName"] = "n".into();
        let address = format!("10.42.{}.{}", number / 250, number % 250);
        pod["status"] = json!({"phase": "Running", "podIP": address,
            "conditions": [{"type": "Ready", "status": "True"}]});
        self.server.put(&Pod::gvr(), pod);
    }

    /// Returns how many cached objects the controllers visit in response to `change`.
    async fn visits(&self, change: impl FnOnce()) -> usize {
        take(Counter::ObjectsVisited);
        change();
        sleep(Duration::from_millis(10)).await;
        take(Counter::ObjectsVisited)
    }
}

#[tokio::test(start_paused = true)]
async fn a_hub_runs_only_its_share_and_leaves_the_status_alone() {
    use crate::object::federation::workload::{HUB_COPY, HubCopy, hub_status};

    let cluster = Cluster::start();
    for gvr in [Deployment::gvr(), StatefulSet::gvr(), DaemonSet::gvr(), Job::gvr()] {
        let labels = json!({"app": gvr.resource});
        let spec = |replicas: i32| {
            let template = json!({"metadata": {"labels": labels},
                "spec": {"containers": [{"name": "c", "image": "i"}]}});
            json!({"replicas": replicas, "parallelism": replicas, "podManagementPolicy": "Parallel",
                "selector": {"matchLabels": labels}, "template": template})
        };
        let metadata = json!({"namespace": "ns", "name": gvr.resource, "generation": 1});
        cluster.server.put(&gvr, json!({"metadata": metadata, "spec": spec(0)}));
        let mut object = cluster.server.all(&gvr).remove(0);
        object["spec"] = spec(6);
        // Undecided, excluded, one replica, and excluded again.
        let shares = [(Value::Null, 0), (Value::Null, 0), (spec(1), 1), (Value::Null, 0)];
        for (generation, (spec, wanted)) in (0..).zip(shares) {
            let copy = HubCopy { generation, spec, ..HubCopy::default() };
            meta::set(&mut object, &["metadata", "annotations", HUB_COPY], copy.encode());
            cluster.server.put(&gvr, object);
            sleep(Duration::from_secs(5)).await;
            let mut pods = cluster.server.all(&Pod::gvr());
            pods.retain(|pod| pod["metadata"]["labels"]["app"] == labels["app"]);
            pods.retain(|pod| !meta::is_deleting(pod));
            assert_eq!(pods.len(), wanted, "{} in step {generation}", gvr.resource);
            object = cluster.server.all(&gvr).remove(0);
            assert!(object["status"].is_null(), "{object}");
            assert!(wanted == 0 || hub_status(&object) != json!({}), "{object}");
        }
    }
    cluster.tasks.shutdown().await;
}

/// Returns the visits that various changes cause, beside `others` applications in the same namespace.
async fn visits_beside(others: usize) -> Vec<usize> {
    let cluster = Cluster::start();
    for number in 0..others {
        cluster.put_application::<Deployment>(&format!("other{number}"), 3);
    }
    cluster.put_application::<Deployment>("x-deployment", 2);
    cluster.put_application::<StatefulSet>("x-statefulset", 1);
    cluster.put_application::<DaemonSet>("x-daemonset", 1);
    cluster.put_application::<Job>("x-job", 1);
    let selector = json!({"matchLabels": {"app": "x-deployment"}});
    cluster.put::<PodDisruptionBudget>("budget", json!({"minAvailable": 1, "selector": selector}));
    // Periodic reconciles start at multiples of five seconds.
    sleep(Duration::from_secs(16)).await;
    let mut pods = cluster.server.all(&Pod::gvr());
    pods.retain(|pod| meta::name(pod).starts_with("x-"));
    assert_eq!(pods.len(), 5);
    let mut visits = Vec::new();
    for (number, pod) in pods.into_iter().enumerate() {
        visits.push(cluster.visits(|| cluster.make_ready(pod, number)).await);
    }
    visits.push(cluster.visits(|| cluster.put::<Pod>("orphan", json!({"containers": []}))).await);
    visits.push(cluster.visits(|| cluster.put_node("new")).await);
    take(Counter::ObjectsDecoded);
    assert_eq!(cluster.visits(|| cluster.put::<Lease>("n", json!({}))).await, 0);
    assert_eq!(take(Counter::ObjectsDecoded), 1);
    assert_eq!((take(Counter::WholePodsDecoded), take(Counter::PodMetadataCopied)), (0, 0));
    cluster.tasks.shutdown().await;
    visits
}

#[tokio::test(start_paused = true)]
async fn a_change_visits_no_unrelated_objects() {
    const OTHERS: usize = 50;
    let (alone, crowded) = (visits_beside(0).await, visits_beside(OTHERS).await);
    // The number of passes may vary with the order of events. One scan would add at least `OTHERS`.
    let is_flat = alone.iter().zip(&crowded).all(|(alone, crowded)| *crowded < alone + OTHERS);
    assert!(is_flat && alone[0] > 0, "{alone:?} {crowded:?}");
}

#[tokio::test(start_paused = true)]
async fn writes_are_batched_under_load_and_immediate_afterwards() {
    const PODS: usize = 600;
    let cluster = Cluster::start();
    for number in 0..20 {
        cluster.put_application::<Deployment>(&format!("web{number}"), PODS / 20);
    }
    sleep(Duration::from_millis(1500)).await;
    let pods = cluster.server.all(&Pod::gvr());
    assert_eq!(pods.len(), PODS);
    cluster.server.take_log();
    take(Counter::ObjectsDecoded);
    for (number, pod) in pods.iter().enumerate() {
        cluster.make_ready(pod.clone(), number);
        sleep(Duration::from_millis(1)).await;
    }
    sleep(Duration::from_secs(5)).await;
    let log = cluster.server.take_log();
    let writes = |gvr: Gvr| log.iter().filter(|request| request.target.gvr == gvr).count();
    let counts = [ReplicaSet::gvr(), Deployment::gvr(), EndpointSlice::gvr(), Endpoints::gvr()];
    let counts = counts.map(writes);
    assert!(counts.iter().all(|count| (20..PODS / 2).contains(count)), "{counts:?}");
    assert!(take(Counter::ObjectsDecoded) <= PODS + log.len(), "one decode per revision");
    assert_eq!(take(Counter::PodMetadataCopied), 0);
    let ready = || {
        let deployments = cluster.server.all(&Deployment::gvr());
        deployments.iter().map(|it| it["status"]["readyReplicas"].as_u64().unwrap()).sum::<u64>()
    };
    assert_eq!(ready(), PODS as u64);
    let mut unready = cluster.server.all(&Pod::gvr()).remove(0);
    unready["status"]["conditions"] = json!([]);
    cluster.server.put(&Pod::gvr(), unready);
    sleep(Duration::from_millis(1)).await;
    assert_eq!((ready(), cluster.server.take_log().len()), (PODS as u64 - 1, 4));
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn under_load_a_quickly_replaced_pod_changes_no_status() {
    let cluster = Cluster::start();
    cluster.put_application::<Deployment>("quick", 1);
    cluster.put_application::<Deployment>("slow", 1);
    sleep(Duration::from_secs(1)).await;
    let pod_of = |app: &str| {
        let mut pods = cluster.server.all(&Pod::gvr()).into_iter();
        pods.find(|pod| meta::name(pod).starts_with(app)).unwrap()
    };
    cluster.make_ready(pod_of("quick"), 1);
    cluster.make_ready(pod_of("slow"), 2);
    sleep(Duration::from_secs(1)).await;
    cluster.put_application::<Deployment>("load", 600);
    sleep(Duration::from_millis(100)).await;
    for app in ["quick", "slow"] {
        let target = Target::object(&Pod::gvr(), "ns", meta::name(&pod_of(app)));
        let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
        cluster.server.client().delete(&target, &options).await.unwrap();
    }
    cluster.server.take_log();
    sleep(Duration::from_millis(100)).await;
    cluster.make_ready(pod_of("quick"), 3);
    sleep(Duration::from_millis(1100)).await;
    let log = cluster.server.take_log();
    let writes = |app: &str| {
        let of_workloads = log.iter().filter(|request| request.target.gvr.group == "apps");
        of_workloads.filter(|request| request.target.name.starts_with(app)).count()
    };
    assert_eq!((writes("quick"), writes("slow")), (0, 2));
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn endpoints_are_reconciled_after_foreign_updates_but_not_after_own_ones() {
    let cluster = Cluster::start();
    cluster.put::<Service>("web", json!({"selector": {"app": "web"}, "clusterIP": "None"}));
    sleep(Duration::from_secs(1)).await;
    let pod = json!({"metadata": {"namespace": "ns", "name": "p", "labels": {"app": "web"}}});
    take(Counter::EncodedObjectsDecoded);
    cluster.make_ready(pod, 1);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(take(Counter::EncodedObjectsDecoded), 2, "once in each controller");
    for (gvr, field) in [(Endpoints::gvr(), "subsets"), (EndpointSlice::gvr(), "endpoints")] {
        let read = || cluster.server.all(&gvr).into_iter().find(|it| meta::namespace(it) == "ns");
        let mut object = read().unwrap();
        let expected = std::mem::replace(&mut object[field], json!([]));
        cluster.server.put(&gvr, object);
        sleep(Duration::from_secs(1)).await;
        assert_eq!((&read().unwrap()[field], expected.as_array().unwrap().len()), (&expected, 1));
    }
    cluster.tasks.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_workload_cannot_multiply_a_large_template_and_others_go_on() {
    use k8s_openapi::api::apps::v1::ReplicaSet;
    use k8s_openapi::api::core::v1::Event;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    let mut random = StdRng::seed_from_u64(1);
    for gvr in [ReplicaSet::gvr(), StatefulSet::gvr(), Job::gvr()] {
        let cluster = Cluster::start();
        let replicas = random.random_range(1000..=i32::MAX);
        let padding = "x".repeat(random.random_range(400_000..1_000_000));

        let labels = json!({"app": "big"});
        let template = json!({"metadata": {"labels": labels},
            "spec": {"containers": [{"name": "c", "args": [padding]}]}});
        let spec = json!({"replicas": replicas, "parallelism": replicas, "template": template,
            "podManagementPolicy": "Parallel", "selector": {"matchLabels": labels}});
        let metadata = json!({"namespace": "ns", "name": "big", "generation": 1});
        cluster.server.put(&gvr, json!({"metadata": metadata, "spec": spec}));
        sleep(Duration::from_millis(50)).await;

        let created = cluster.server.all(&Pod::gvr()).len();
        assert!((5..=10).contains(&created), "{created} pods of {}", gvr.resource);
        let events = cluster.server.all(&Event::gvr());
        let is_refusal = |event: &Value| meta::text(event, &["message"]).contains("40 MiB");
        assert!(events.iter().any(|it| is_refusal(it) && it["involvedObject"]["name"] == "big"));

        cluster.put_application::<Deployment>("small", 1);
        sleep(Duration::from_millis(50)).await;
        assert_eq!(cluster.server.all(&Pod::gvr()).len(), created + 1);
        cluster.tasks.shutdown().await;
    }
}
