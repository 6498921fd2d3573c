//! Tests the leader's ingress controllers against the in-memory API server, in simulated time.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, Node, Pod, Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use serde_json::{Value, json};

use super::*;
use crate::client::fake::FakeServer;
use crate::client::{DeleteOptions, PatchKind, Target, WriteOptions};
use crate::object::ingress::{
    NGINX_CLASS_ANNOTATION, NODE_PORTS_ANNOTATION, PORTS_IN_USE_ANNOTATION, SERVING_LABEL,
};
use crate::reconcile::Object;
use crate::stdx::clock::TokioClock;

const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";

struct Cluster {
    server: FakeServer,
    clock: SharedClock,
    tasks: Tasks,
}

impl Cluster {
    /// Creates a cluster with the nodes `n1` and `n2`, and without controllers.
    fn new() -> Self {
        let clock = TokioClock::from("2026-01-01T00:00:00Z".parse().unwrap());
        let cluster = Self { server: FakeServer::new(clock.clone()), clock, tasks: Tasks::new() };
        for number in [1, 2] {
            cluster.put::<Node>(json!({
                "metadata": {"name": format!("n{number}"),
                    "annotations": {NODE_PORTS_ANNOTATION: "80,443"}},
                "status": {"conditions": [{"type": "Ready", "status": "True"}],
                    "addresses": [{"type": "InternalIP", "address": format!("10.0.0.{number}")}]},
            }));
        }
        cluster
    }

    async fn start(&mut self, is_enabled: bool) {
        std::mem::take(&mut self.tasks).shutdown().await;
        let client = self.server.client();
        let informers = Informers::new(client.clone(), &self.tasks);
        let clock = self.clock.clone();
        start(&ControlContext { informers, client, clock, is_enabled, acme: None }, &self.tasks);
        settle().await;
    }

    fn put<T: Object>(&self, mut object: Value) {
        (object["apiVersion"], object["kind"]) = (T::API_VERSION.into(), T::KIND.into());
        self.server.put(&T::gvr(), object);
    }

    /// Returns the first object of a kind, or null.
    fn first<T: Object>(&self) -> Value {
        self.server.all(&T::gvr()).into_iter().next().unwrap_or_default()
    }

    async fn delete<T: Object>(&self, namespace: &str, name: &str) {
        let target = Target::object(&T::gvr(), namespace, name);
        self.server.client().delete(&target, &DeleteOptions::default()).await.unwrap();
        settle().await;
    }

    async fn label_node(&self, name: &str, value: &str) {
        let (target, options) = (Target::object(&Node::gvr(), "", name), WriteOptions::default());
        let patch = json!({"metadata": {"labels": {SERVING_LABEL: value}}});
        self.server.client().patch(&target, PatchKind::Merge, patch, &options).await.unwrap();
        settle().await;
    }

    fn addresses(&self) -> Value {
        self.first::<Ingress>()["status"]["loadBalancer"]["ingress"].clone()
    }

    fn class_annotation(&self, key: &str) -> Value {
        self.first::<IngressClass>()["metadata"]["annotations"][key].clone()
    }

    fn event_reasons(&self) -> Vec<String> {
        let events = self.server.all(&Event::gvr());
        events.iter().map(|event| event["reason"].as_str().unwrap().to_owned()).collect()
    }
}

async fn settle() {
    tokio::time::sleep(Duration::from_secs(10)).await;
}

fn ingress(name: &str, class: Option<&str>) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": {
        "ingressClassName": class,
        "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}},
        "tls": [{"hosts": ["example.test"], "secretName": format!("{name}-tls")}],
    }})
}

#[tokio::test(start_paused = true)]
async fn the_class_takes_no_ingress_from_an_existing_controller() {
    for (existing, is_default, serves_nginx) in [
        (None, "true", "true"),
        (Some(None), "false", "true"),
        (Some(Some("nginx")), "true", "false"),
    ] {
        let mut cluster = Cluster::new();
        existing.into_iter().for_each(|class| cluster.put::<Ingress>(ingress("old", class)));
        cluster.start(true).await;
        assert_eq!(cluster.class_annotation(IS_DEFAULT), is_default);
        assert_eq!(cluster.class_annotation(NGINX_CLASS_ANNOTATION), serves_nginx);
        assert_eq!((cluster.addresses(), cluster.first::<Role>()), (Value::Null, Value::Null));
    }
    let mut cluster = Cluster::new();
    let other = json!({"metadata": {"name": "traefik"}, "spec": {"controller": "traefik.io/x"}});
    cluster.put::<IngressClass>(other);
    cluster.start(true).await;
    assert_eq!(cluster.class_annotation(IS_DEFAULT), "false");
}

#[tokio::test(start_paused = true)]
async fn addresses_and_secret_grants_follow_the_serving_nodes() {
    let mut cluster = Cluster::new();
    cluster.start(true).await;
    cluster.put::<Ingress>(ingress("a", None));
    cluster.put::<Ingress>(ingress("b", Some("other")));
    settle().await;
    assert_eq!(cluster.addresses(), json!([{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]));
    assert_eq!(cluster.first::<Role>()["rules"][0]["resourceNames"], json!(["a-tls"]));
    assert_eq!(cluster.first::<RoleBinding>()["subjects"][0]["name"], "system:nodes");
    assert_eq!(cluster.event_reasons(), ["SecretNotFound", "ServiceNotFound"]);

    cluster.server.take_log();
    tokio::time::sleep(Duration::from_secs(30 * 60)).await;
    assert_eq!(cluster.server.take_log().len(), 0);

    cluster.label_node("n2", "true").await;
    assert_eq!(cluster.addresses(), json!([{"ip": "10.0.0.2"}]));
    let subjects = cluster.first::<RoleBinding>()["subjects"].clone();
    assert_eq!((&subjects[0]["name"], &subjects[1]), (&json!("system:node:n2"), &Value::Null));

    cluster.delete::<IngressClass>("", "clusterd").await;
    assert_eq!(cluster.class_annotation(IS_DEFAULT), "true");

    cluster.start(false).await;
    let left = [cluster.first::<IngressClass>(), cluster.first::<Role>()];
    assert_eq!((left, cluster.first::<RoleBinding>()), ([Value::Null, Value::Null], Value::Null));
}

#[tokio::test(start_paused = true)]
async fn a_port_stays_with_its_first_user() {
    let mut cluster = Cluster::new();
    let service = json!({"metadata": {"name": "old", "namespace": "default"},
        "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}}});
    cluster.put::<Service>(service.clone());
    cluster.start(true).await;
    cluster.put::<Ingress>(ingress("a", None));
    settle().await;
    assert_eq!(cluster.class_annotation(PORTS_IN_USE_ANNOTATION), "443");
    assert_eq!(cluster.addresses(), json!([{"ip": "10.0.0.2"}]));
    assert!(cluster.event_reasons().contains(&"PortConflict".to_owned()));

    cluster.delete::<Service>("default", "old").await;
    cluster.put::<Service>(json!({"metadata": service["metadata"], "spec": service["spec"]}));
    cluster.put::<Pod>(json!({"metadata": {"name": "p", "namespace": "default"},
        "spec": {"nodeName": "n2",
            "containers": [{"name": "c", "ports": [{"containerPort": 1, "hostPort": 443}]}]}}));
    settle().await;
    assert_eq!(cluster.class_annotation(PORTS_IN_USE_ANNOTATION), "80,443");
    assert_eq!(cluster.addresses(), json!([{"ip": "10.0.0.1"}]));

    cluster.delete::<Ingress>("default", "a").await;
    assert_eq!(cluster.class_annotation(PORTS_IN_USE_ANNOTATION), Value::Null);
}

#[tokio::test(start_paused = true)]
async fn a_secret_that_is_still_invalid_after_a_write_is_reported_again() {
    let mut cluster = Cluster::new();
    cluster.start(true).await;
    cluster.put::<Ingress>(ingress("a", None));

    for (count, content) in [(1, "YQ=="), (2, "Yg==")] {
        cluster.put::<Secret>(json!({"metadata": {"name": "a-tls", "namespace": "default"},
            "data": {"tls.crt": content, "tls.key": content}}));
        settle().await;

        let events = cluster.server.all(&Event::gvr());
        let event = events.iter().find(|event| event["reason"] == "InvalidCertificate");
        assert_eq!(event.unwrap()["count"], count);
    }
}

#[test]
fn ipv6_addresses_are_published_only_where_the_ingress_listens_on_them() {
    for (addresses, pod_cidr, expected) in [
        (["10.0.0.1", "fd00::1"], "10.42.0.0/24", "10.0.0.1"),
        (["10.0.0.1", "fd00::1"], "fd00:42::/64", "10.0.0.1 fd00::1"),
        (["fd00::1", "10.0.0.1"], "10.42.0.0/24", "fd00::1 10.0.0.1"),
    ] {
        let addresses = addresses.map(|address| json!({"type": "InternalIP", "address": address}));
        let node = json!({"metadata": {"annotations": {NODE_PORTS_ANNOTATION: "80,443"}},
            "spec": {"podCIDRs": [pod_cidr]}, "status": {"addresses": addresses}});
        let node = ServingNode::from_node(&serde_json::from_value(node).unwrap()).unwrap();

        assert_eq!(nodes::published_addresses(&[node]).join(" "), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_route_creates_a_service_that_keeps_the_addresses_of_pods() {
    use k8s_openapi::api::discovery::v1::EndpointSlice;

    use crate::object::ingress::{ADDRESS_FOR_PODS_ANNOTATION, POD_GATEWAY};

    let mut cluster = Cluster::new();
    cluster.start(true).await;
    assert!(cluster.first::<Service>().is_null());

    cluster.put::<Ingress>(ingress("web", Some("clusterd")));
    for (announced, address, policy) in
        [(POD_GATEWAY, "10.42.7.1", "Cluster"), ("10.0.0.1", "10.0.0.1", "Local")]
    {
        let mut node = cluster.first::<Node>();
        node["spec"] = json!({"podCIDRs": ["10.42.7.0/24"]});
        node["metadata"]["annotations"][ADDRESS_FOR_PODS_ANNOTATION] = json!(announced);
        cluster.put::<Node>(node);
        settle().await;

        assert_eq!(cluster.first::<Service>()["spec"]["internalTrafficPolicy"], policy);
        assert_eq!(cluster.first::<EndpointSlice>()["endpoints"][0]["addresses"][0], address);
    }

    cluster.start(false).await;
    assert!(cluster.first::<Service>().is_null() && cluster.first::<EndpointSlice>().is_null());
}
