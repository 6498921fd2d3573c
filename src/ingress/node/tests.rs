//! Tests of the node's controller against a fake API server.

use std::time::Duration;

use http::{HeaderMap, Method};
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use serde_json::{Value, json};

use super::*;
use crate::client::fake::FakeServer;
use crate::ingress::proxy::ServiceEndpoints;
use crate::ingress::table::{Endpoints, Listener, Route, RouteRequest};
use crate::object::ingress::{CLASS_NAME, CONTROLLER_NAME};
use crate::reconcile::Object;
use crate::stdx::clock::SystemClock;

struct Fixture {
    server: FakeServer,
    router: Arc<Router>,
    service_endpoints: ServiceEndpoints,
    tasks: Tasks,
}

impl Fixture {
    fn start() -> Self {
        let (clock, tasks) = (SystemClock::shared(), Tasks::new());
        let (server, router) = (FakeServer::new(clock.clone()), Arc::new(Router::default()));
        server.put(&Node::gvr(), json!({"metadata": {"name": "node"}}));
        let class =
            json!({"metadata": {"name": CLASS_NAME}, "spec": {"controller": CONTROLLER_NAME}});
        server.put(&IngressClass::gvr(), class);
        let context = NodeContext {
            node_name: "node".to_owned(),
            node_ips: "192.0.2.1".parse().unwrap(),
            families: DualStack::first_of_each(Family::ALL).unwrap(),
            cluster_domain: "cluster.local".to_owned(),
            ca_pem: String::new(),
            informers: Informers::new(server.client(), &tasks),
            clock,
        };
        let service_endpoints = endpoints::start(&router, &context, &tasks);
        controller::start(&router, &context, &tasks);
        Self { server, router, service_endpoints, tasks }
    }

    fn put<T: Object>(&self, name: &str, mut object: Value) {
        object["metadata"]["name"] = name.into();
        object["metadata"]["namespace"] = "default".into();
        self.server.put(&T::gvr(), object);
    }

    fn find(&self, host: &str, path: &str) -> Option<(Arc<Route>, Option<Arc<Route>>)> {
        let (listener, method, headers) = (Listener::HTTP, &Method::GET, &HeaderMap::new());
        let origin = crate::ingress::table::Origin::default();
        let request = RouteRequest { listener, host, path, query: None, method, headers, origin };
        self.router.table().find(&request).map(|it| (it.route.clone(), it.canary.cloned()))
    }

    /// Returns the name of the Service that gets a request, or "".
    fn service(&self, host: &str, path: &str) -> String {
        let backend = self.find(host, path).and_then(|it| it.0.choose_backend()?.backend.clone());
        backend.map(|backend| backend.service.name.to_string()).unwrap_or_default()
    }

    fn endpoints(&self, host: &str) -> Option<Arc<Endpoints>> {
        let backend = self.find(host, "/")?.0.choose_backend()?.backend.clone()?;
        Some(Arc::clone(&backend.endpoints()))
    }

    async fn wait_for_addresses(&self, host: &str, expected: &[&str]) {
        let expected: Vec<std::net::SocketAddr> =
            expected.iter().map(|address| address.parse().unwrap()).collect();
        wait_until(|| self.endpoints(host).is_some_and(|it| it.addresses == expected)).await;
    }
}

async fn wait_until(is_met: impl Fn() -> bool) {
    let poll = async {
        while !is_met() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), poll).await.expect("the condition is met");
}

fn backend(service: &str) -> Value {
    json!({"service": {"name": service, "port": {"number": 80}}})
}

fn ingress(host: &str, path: &str, service: &str) -> Value {
    let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend(service)}]);
    let rules = json!([{"host": host, "http": {"paths": paths}}]);
    json!({"spec": {"ingressClassName": CLASS_NAME, "rules": rules}})
}

#[tokio::test]
async fn endpoints_change_without_a_new_route() {
    let node = Fixture::start();
    node.put::<Ingress>("web", ingress("web", "/", "web"));
    wait_until(|| node.endpoints("web").is_some_and(|it| !it.service_exists)).await;

    let ports =
        json!([{"name": "dns", "port": 80, "protocol": "UDP"}, {"name": "http", "port": 80}]);
    node.put::<Service>("web", json!({"spec": {"clusterIP": "10.43.0.9", "ports": ports}}));
    let put_slice = |is_first_ready: bool| {
        let endpoint = |ip: &str, conditions| json!({"addresses": [ip], "conditions": conditions});
        let endpoints = [
            endpoint("10.42.0.1", json!({"ready": is_first_ready})),
            endpoint("10.42.0.2", json!({"ready": false, "serving": true, "terminating": true})),
            endpoint("10.42.0.3", json!({"ready": false, "serving": false, "terminating": true})),
        ];
        let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "endpoints": endpoints,
            "ports": [{"name": "dns", "port": 53}, {"name": "http", "port": 8080}]});
        node.put::<EndpointSlice>("web-1", slice);
    };
    put_slice(true);
    node.wait_for_addresses("web", &["10.42.0.1:8080"]).await;

    // A new Service has its routes translated again, and a later Ingress shows that this is done.
    node.put::<Ingress>("younger", ingress("younger", "/", "web"));
    wait_until(|| node.find("younger", "/").is_some()).await;
    let route = node.find("web", "/").unwrap().0;

    put_slice(false);
    node.wait_for_addresses("web", &["10.42.0.2:8080"]).await;
    assert!(Arc::ptr_eq(&route, &node.find("web", "/").unwrap().0));

    let external_name = |name| json!({"spec": {"type": "ExternalName", "externalName": name}});
    node.put::<Ingress>("alias", ingress("alias", "/", "alias"));
    node.put::<Service>("alias", external_name("web.default.svc.cluster.local"));
    node.wait_for_addresses("alias", &["10.43.0.9:80"]).await;
    node.tasks.shutdown().await;
}

#[test]
fn external_names_resolve_to_one_family_of_the_cluster_and_not_to_the_host() {
    let found = ["127.0.0.2", "::1", "169.254.0.1", "2001:db8::1", "192.0.2.1"];
    let found: Vec<IpAddr> = found.iter().map(|address| address.parse().unwrap()).collect();

    let ipv4 = DualStack::single(Family::V4);
    assert_eq!(endpoints::choose_external_addresses(found.clone(), ipv4), [found[4]]);

    let both = DualStack::first_of_each(Family::ALL).unwrap();
    assert_eq!(endpoints::choose_external_addresses(found.clone(), both), [found[3]]);
}

#[tokio::test]
async fn the_guard_sees_the_endpoints_behind_every_ipv6_address_of_a_service() {
    let node = Fixture::start();
    let spec = json!({"clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9", "fd00:43::9"],
        "externalIPs": ["2001:DB8:0::9"], "ports": [{"port": 80}]});
    node.put::<Service>("web", json!({"spec": spec}));
    node.put::<EndpointSlice>("four", slice("web", "", "IPv4", "192.0.2.1"));
    node.put::<EndpointSlice>("six", slice("web", "", "IPv6", "2001:db8::1"));
    node.put::<Ingress>("web", ingress("web", "/", "web"));
    node.wait_for_addresses("web", &["192.0.2.1:8080", "[2001:db8::1]:8080"]).await;

    for address in ["[fd00:43::9]:80", "[2001:db8::9]:80"] {
        let behind = (node.service_endpoints)(address.parse().unwrap());
        assert_eq!(format!("{behind:?}"), "[[2001:db8::1]:8080]", "{address}");
    }
    node.tasks.shutdown().await;
}

#[tokio::test]
async fn default_backends_and_canaries_do_not_take_other_requests() {
    let node = Fixture::start();
    let mut with_rules = ingress("a", "/api", "api");
    with_rules["spec"]["defaultBackend"] = backend("default-of-a");
    node.put::<Ingress>("a", with_rules);
    wait_until(|| node.service("other", "/") == "default-of-a").await;
    let mut canary = ingress("a", "/api/", "canary");
    canary["metadata"]["annotations"] = json!({"nginx.ingress.kubernetes.io/canary": "true",
        "nginx.ingress.kubernetes.io/canary-weight": "50"});
    node.put::<Ingress>("canary", canary);
    let spec = json!({"ingressClassName": CLASS_NAME, "defaultBackend": backend("default")});
    node.put::<Ingress>("without-rules", json!({"spec": spec}));
    wait_until(|| node.service("other", "/") == "default").await;
    assert_eq!([node.service("a", "/api"), node.service("a", "/")], ["api", "default-of-a"]);
    assert_eq!(&*node.find("a", "/api").unwrap().1.unwrap().source.name, "canary");
    assert!(node.find("a", "/").unwrap().1.is_none());
    node.tasks.shutdown().await;
}

#[tokio::test]
async fn a_secret_is_loaded_only_while_a_served_ingress_names_it() {
    let node = Fixture::start();
    let mut web = ingress("web", "/", "web");
    web["spec"]["tls"] = json!([{"secretName": "tls"}]);
    node.put::<Ingress>("web", web.clone());
    wait_until(|| {
        node.find("web", "/").is_some_and(|it| node.router.table().has_tls_host("web", &it.0))
    })
    .await;
    let loaded = || node.router.references().secrets().first()?.data()?.get("key").cloned();
    for (encoded, value) in [("YQ==", b"a"), ("Yg==", b"b")] {
        node.put::<Secret>("tls", json!({"data": {"key": encoded}}));
        wait_until(|| loaded() == Some(value.to_vec())).await;
    }
    web["spec"]["ingressClassName"] = "other".into();
    node.put::<Ingress>("web", web);
    wait_until(|| node.router.references().secrets().is_empty()).await;
    wait_until(|| node.router.listeners().borrow().is_empty()).await;
    node.tasks.shutdown().await;
}

fn slice(service: &str, manager: &str, address_type: &str, address: &str) -> Value {
    let labels = json!({"kubernetes.io/service-name": service,
        "endpointslice.kubernetes.io/managed-by": manager});
    json!({"metadata": {"labels": labels}, "addressType": address_type,
        "ports": [{"port": 8080}], "endpoints": [{"addresses": [address]}]})
}

#[tokio::test]
async fn only_the_selected_pods_of_the_own_namespace_are_trusted() {
    const CONTROLLER: &str = "endpointslice-controller.k8s.io";
    let node = Fixture::start();
    let spec = json!({"clusterIP": "10.43.0.9", "ports": [{"port": 80}], "selector": {"a": "b"}});
    let foreign = json!({"metadata": {"namespace": "other", "name": "web"}, "spec": spec});
    node.server.put(&Service::gvr(), foreign);
    node.put::<Service>("web", json!({"spec": spec}));
    node.put::<EndpointSlice>("pods", slice("web", CONTROLLER, "IPv4", "10.42.0.1"));
    node.put::<Ingress>("web", ingress("web", "/", "web"));
    node.wait_for_addresses("web", &["10.42.0.1:8080"]).await;
    assert!(!node.endpoints("web").unwrap().is_chosen_by_tenant);

    for (namespace, expected) in [("default", false), ("other", true)] {
        let spec = json!({"type": "ExternalName", "externalName": format!("web.{namespace}.svc")});
        node.put::<Service>(namespace, json!({"spec": spec}));
        node.put::<Ingress>(namespace, ingress(namespace, "/", namespace));
        node.wait_for_addresses(namespace, &["10.43.0.9:80"]).await;
        assert_eq!(node.endpoints(namespace).unwrap().is_chosen_by_tenant, expected);
    }

    node.put::<EndpointSlice>("name", slice("web", "", "FQDN", "10.42.0.3"));
    node.put::<EndpointSlice>("loopback", slice("web", "", "IPv4", "127.0.0.1"));
    node.put::<EndpointSlice>("written", slice("web", "", "IPv4", "10.42.0.2"));
    node.wait_for_addresses("web", &["10.42.0.1:8080", "10.42.0.2:8080"]).await;
    assert!(node.endpoints("web").unwrap().is_chosen_by_tenant);
    assert_eq!((node.service_endpoints)("10.43.0.9:80".parse().unwrap()).len(), 3);
    node.tasks.shutdown().await;
}
