//! Sends writes through the plug-in, and asks the route table and the Service proxy who gets the traffic.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Method};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::Ingress;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

use super::services::{NODES, PODS, SLICES};
use super::stored::{INGRESS_CLASSES, INGRESSES, Resource, Scope};
use super::*;
use crate::api::admission::tests::request;
use crate::api::objects::StoreObjects;
use crate::api::storage;
use crate::ingress::node::try_translation;
use crate::ingress::reservations::{host_key, named_hosts};
use crate::ingress::table::{HostMatch, Listener, RouteRequest, Router, Source};
use crate::model::floating::{CONFIG_MAP, NAMESPACE};
use crate::model::ownership::Record;
use crate::model::ownership::services::{Frontends, is_managed, port};
use crate::model::ownership::sharing::SHARED_WITH;
use crate::net::proxy::planner::{self, Frontend, NodeInfo, Protocol, ReservedPorts, ServiceState};
use crate::object::ingress::CONTROLLER_NAME;
use crate::reconcile::Object;
use crate::stdx::clock::{Clock, ManualClock};
use crate::stdx::net::ip::Family;
use crate::stdx::tasks::Tasks;
use crate::store::{Config, Keyspace, Op, Txn};

const SHOP: &str = "shop.test";
const SHOP_ADDRESS: &str = "192.0.2.1";
const INGRESS_ADDRESS: &str = "192.0.2.2";
const POOL_ADDRESS: &str = "192.0.2.3";
const NODE_ADDRESS: &str = "192.0.2.5";
const FREE_ADDRESS: &str = "192.0.2.4";

struct Cluster {
    plugin: Ownership,
    store: Store,
    clock: Arc<ManualClock>,
    _tasks: Tasks,
    _directory: tempfile::TempDir,
}

impl Cluster {
    async fn new() -> Self {
        let _directory = tempfile::tempdir().unwrap();
        let _tasks = Tasks::new();
        let store = Store::open(Config::new(_directory.path()), &_tasks).await.unwrap();
        let clock = ManualClock::at("2026-01-01T00:00:00Z".parse().unwrap());
        let objects = Arc::new(StoreObjects::new(store.clone()));
        let plugin = Ownership::new(objects, store.clone(), clock.clone());
        let cluster = Self { plugin, store, clock, _tasks, _directory };

        let class = json!({"spec": {"controller": CONTROLLER_NAME}});
        cluster.write(INGRESS_CLASSES, "/clusterd", class).await;
        let flags = json!({"version": 1, "ingress": [INGRESS_ADDRESS], "pool": [POOL_ADDRESS]});
        let maps = Resource { name: "configmaps", group: "" };
        let map = json!({"data": {"master": flags.to_string()}});
        cluster.write(maps, &format!("{NAMESPACE}/{CONFIG_MAP}"), map).await;
        cluster
    }

    /// Returns a cluster with the node "n" and no pool.
    async fn with_node() -> Self {
        let cluster = Self::new().await;
        let maps = Resource { name: "configmaps", group: "" };
        cluster.write(maps, &format!("{NAMESPACE}/{CONFIG_MAP}"), json!({})).await;

        let addresses = json!([{"type": "InternalIP", "address": NODE_ADDRESS}]);
        cluster.write(NODES, "/n", json!({})).await;
        cluster.write(NODES, "/n", json!({"status": {"addresses": addresses}})).await;
        cluster
    }

    /// Writes a Service's status as the load balancer does.
    async fn publish(&self, key: &str, addresses: &[&str]) {
        let ingress: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let object = json!({"status": {"loadBalancer": {"ingress": ingress}}});
        let user = "system:serviceaccount:kube-system:service-controller";
        self.write_as(user, SERVICES, key, object).await;
    }

    async fn write(&self, resource: Resource, key: &str, object: Value) {
        self.write_as("tenant", resource, key, object).await;
    }

    /// Writes an Ingress that lets all namespaces join its hosts.
    async fn write_shared(&self, key: &str, mut ingress: Value) {
        ingress["metadata"]["annotations"][SHARED_WITH] = "*".into();
        self.write(INGRESSES, key, ingress).await;
    }

    /// Creates or replaces "NAMESPACE/NAME". An object with a status is sent to that subresource.
    async fn write_as(&self, user: &str, resource: Resource, key: &str, mut object: Value) {
        self.clock.advance(Duration::from_millis(400));
        let (namespace, name) = key.split_once('/').unwrap();
        let old: Option<Value> = self.plugin.reader.stored.get(resource, namespace, name);

        let is_status = old.is_some() && object["status"].is_object();
        let kept = if is_status { "spec" } else { "status" };
        object[kept] = old.as_ref().map(|old| old[kept].clone()).unwrap_or_default();
        if resource == SERVICES && object["spec"]["type"] != "LoadBalancer" {
            object["status"] = Value::Null;
        }
        let created = old.as_ref().map(|old| old["metadata"]["creationTimestamp"].clone());
        let created = created.unwrap_or(self.clock.now().to_string().into());
        object["metadata"]["creationTimestamp"] = created;
        object["metadata"]["namespace"] = namespace.into();
        object["metadata"]["name"] = name.into();

        let mut request = request(resource.name, resource.group, namespace, object);
        Arc::make_mut(&mut request.attributes.user).name = user.to_owned();
        request.old = old.map(Arc::new);
        request.attributes.subresource = if is_status { "status" } else { "" }.to_owned();
        self.plugin.admit(&mut request).await.unwrap();

        let key = storage::key(resource.name, resource.group, namespace, name);
        let put = Op::put(key, serde_json::to_vec(&request.object).unwrap());
        self.store.txn(Txn::new(Keyspace::Kubernetes).then(put)).await.unwrap();
    }

    /// Makes an Ingress one that release 0.2.0 has written.
    async fn erase_record(&self, namespace: &str, name: &str) {
        let mut object: Value = self.plugin.reader.stored.get(INGRESSES, namespace, name).unwrap();
        meta::remove(&mut object, &ANNOTATION);

        let key = storage::key(INGRESSES.name, INGRESSES.group, namespace, name);
        let put = Op::put(key, serde_json::to_vec(&object).unwrap());
        self.store.txn(Txn::new(Keyspace::Kubernetes).then(put)).await.unwrap();
    }

    fn all<T: serde::de::DeserializeOwned>(&self, resource: Resource) -> Vec<Arc<T>> {
        let mut all = Vec::new();
        self.plugin.reader.stored.scan(resource, Scope::All, &mut |text| {
            all.push(Arc::new(serde_json::from_str(text).unwrap()));
        });
        all
    }

    fn served_ingresses(&self) -> Vec<Arc<Ingress>> {
        let mut ingresses = self.all::<Ingress>(INGRESSES);
        ingresses.retain(|it| it.spec.as_ref().unwrap().ingress_class_name != Some("other".into()));
        ingresses
    }

    /// Returns the namespace that gets a path of the shop's host.
    async fn owner_of(&self, path: &str) -> String {
        let router = Router::default();
        for ingress in &self.served_ingresses() {
            let routes = try_translation(ingress, |it| it.routes).await.ok();
            let source = Source::new("Ingress", ingress.namespace(), ingress.name());
            router.update(vec![(source, routes)]);
        }
        let request = RouteRequest {
            listener: Listener::HTTP,
            host: SHOP,
            path,
            query: None,
            method: &Method::GET,
            headers: &HeaderMap::new(),
            origin: Default::default(),
        };
        router.table().find(&request).unwrap().route.source.namespace.to_string()
    }

    /// Returns the namespaces that get the shop's page and its certificate.
    async fn shop_owners(&self) -> [String; 2] {
        let of_page = self.owner_of("/app").await;

        let mut ingresses = self.served_ingresses();
        let key = host_key(&HostMatch::ingress(SHOP));
        ingresses.retain(|ingress| named_hosts(ingress).contains(SHOP));
        let first = ingresses.iter().min_by_key(|it| Record::of(&it.metadata).since(&key));
        [of_page, first.unwrap().namespace().to_owned()]
    }

    /// Returns the namespace of each Service for which a node has a rule at port 80 of an address.
    fn served_at(&self, address: &str) -> Vec<String> {
        let node = NodeInfo { name: "n".into(), dns: [10, 43, 0, 10].into() };
        let address = address.parse().unwrap();
        let key = planner::dispatch_key(&Frontend { address, protocol: Protocol::Tcp, port: 80 });

        let mut services = self.all::<Service>(SERVICES);
        services.retain(|service| {
            let state = ServiceState { service: service.clone(), slices: Vec::new() };
            planner::plan(&state, &node, None, &ReservedPorts::default(), &Default::default())
                .keys()
                .any(|it| it.1 == key)
        });
        services.iter().map(|service| service.namespace().to_owned()).collect()
    }
}

fn ingress(host: &str, path: &str, path_type: &str) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = [json!({"path": path, "pathType": path_type, "backend": backend})];
    json!({"spec": {"ingressClassName": "clusterd",
        "rules": [{"host": host, "http": {"paths": paths}}]}})
}

fn with_matcher(path: &str, matcher: &str) -> Value {
    let mut object = ingress(SHOP, path, "ImplementationSpecific");
    let name = "traefik.ingress.kubernetes.io/router.pathmatcher";
    object["metadata"]["annotations"][name] = matcher.into();
    object
}

fn prefix_for_traefik(path: &str) -> Value {
    let mut object = with_matcher(path, "PathPrefix");
    object["spec"] = ingress(SHOP, path, "Prefix")["spec"].clone();
    object
}

fn service(kind: &str, address: &str, port: u16) -> Value {
    json!({"spec": {"type": kind, "externalIPs": [address], "ports": [{"port": port}]}})
}

fn pick<'a>(random: &mut StdRng, choices: &[&'a str]) -> &'a str {
    choices.choose(random).unwrap()
}

fn any_ingress(random: &mut StdRng) -> Value {
    let host = pick(random, &[SHOP, "own.test", "www.shop.test", "*.test"]);
    let path = pick(random, &["/", "/app", "/app/", "/%61pp", "/APP(/|$)(.*)", "/(.{999}){999}"]);
    let path_type = pick(random, &["Exact", "Prefix", "ImplementationSpecific"]);
    let mut object = ingress(host, path, path_type);

    let options = [("use-regex", "true"), ("server-alias", SHOP), ("from-to-www-redirect", "true")];
    let (name, value) = *options.choose(random).unwrap();
    object["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{name}")] = value.into();
    match random.random_range(0..7) {
        0 => object["spec"]["ingressClassName"] = "other".into(),
        1 => object["spec"]["tls"] = json!([{"hosts": [SHOP], "secretName": "tls"}]),
        2 => object["spec"]["rules"] = json!([{"host": SHOP}]),
        3 => object["status"] = json!({}),
        4 => object = with_matcher(pick(random, &["/.*", "/a", "/app/x|app"]), "PathRegexp"),
        _ => {}
    }
    object
}

fn any_service(random: &mut StdRng) -> Value {
    let address = pick(random, &[SHOP_ADDRESS, INGRESS_ADDRESS, POOL_ADDRESS, FREE_ADDRESS]);
    let kind = pick(random, &["ClusterIP", "LoadBalancer"]);

    let mut object = service(kind, address, random.random_range(80..82));
    if random.random_ratio(1, 4) {
        object["status"] = json!({"loadBalancer": {"ingress": [{"ip": address}]}});
    }
    object
}

#[tokio::test]
async fn no_sequence_of_edits_takes_what_another_namespace_has() {
    for seed in 0..4 {
        let random = &mut StdRng::seed_from_u64(seed);
        let cluster = Cluster::new().await;

        // The rival's objects are older, and their names sort first.
        cluster.write(INGRESSES, "rival/a", ingress("own.test", "/", "Prefix")).await;
        cluster.write(SERVICES, "rival/a", service("LoadBalancer", FREE_ADDRESS, 81)).await;
        cluster.write(INGRESSES, "shop/web", ingress(SHOP, "/app", "Prefix")).await;
        let mut shop = service("LoadBalancer", SHOP_ADDRESS, 80);
        cluster.write(SERVICES, "shop/web", shop.clone()).await;
        shop["status"] = json!({"loadBalancer": {"ingress": [{"ip": SHOP_ADDRESS}]}});
        cluster.write(SERVICES, "shop/web", shop).await;

        for _ in 0..40 {
            let key = pick(random, &["rival/a", "rival/a", "rival/b"]);
            for (kind, mut object) in
                [(INGRESSES, any_ingress(random)), (SERVICES, any_service(random))]
            {
                let forged = pick(random, &["", r#"{"inherited":1,"unlisted":1}"#]);
                meta::set(&mut object, &ANNOTATION, forged);
                cluster.write(kind, key, object).await;
            }

            assert_eq!(cluster.shop_owners().await, ["shop", "shop"], "seed {seed}");
            assert_eq!(cluster.served_at(SHOP_ADDRESS), ["shop"], "seed {seed}");
            assert!(cluster.served_at(INGRESS_ADDRESS).is_empty(), "seed {seed}");
            assert!(cluster.served_at(POOL_ADDRESS).is_empty(), "seed {seed}");

            let web = port(None, 80);
            let services = cluster.all::<Service>(SERVICES);
            let balancers = services.iter().filter(|it| is_managed(it)).map(|it| Frontends::of(it));
            let balancers: Vec<_> = balancers.filter(|it| it.ports.contains(&web)).collect();
            let first = balancers.iter().min_by_key(|it| it.rank(Family::V4, &web)).unwrap();
            assert_eq!(first.service.namespace, "shop", "seed {seed}");
        }
    }
}

#[tokio::test]
async fn every_address_of_a_host_has_the_protection_of_its_first() {
    const SECOND_ADDRESS: &str = "198.51.100.5";
    const API_ADDRESS: &str = "198.51.100.6";
    let cluster = Cluster::with_node().await;
    let is_served = async |address: &str, number: u16| {
        cluster.write(SERVICES, "rival/a", service("ClusterIP", address, number)).await;
        let stored = cluster.plugin.reader.stored.get(SERVICES, "rival", "a").unwrap();
        Frontends::of(&stored).first_withheld().is_none()
    };
    assert!(is_served(SECOND_ADDRESS, 22).await);

    let annotations = json!({crate::model::host_addresses::ANNOTATION: SECOND_ADDRESS});
    cluster.write(NODES, "/n", json!({"metadata": {"annotations": annotations}})).await;
    cluster
        .write(
            SLICES,
            "default/kubernetes",
            json!({"addressType": "IPv4", "endpoints": [], "ports": [{"port": 6443}]}),
        )
        .await;
    let flags = json!({"version": 1, "api": [API_ADDRESS]}).to_string();
    let maps = Resource { name: "configmaps", group: "" };
    cluster.write(maps, &format!("{NAMESPACE}/{CONFIG_MAP}"), json!({"data": {"m": flags}})).await;
    let node_port =
        json!({"spec": {"type": "NodePort", "ports": [{"port": 1, "nodePort": 30080}]}});
    cluster.write(SERVICES, "shop/web", node_port).await;

    assert!(!is_served(SECOND_ADDRESS, 22).await, "the host takes its port back");
    assert!(is_served(SECOND_ADDRESS, 2222).await);
    for number in [22, 6443, 30080] {
        assert!(!is_served(SECOND_ADDRESS, number).await, "{number}");
    }
    assert!(!is_served(API_ADDRESS, 30080).await);
}

#[tokio::test]
async fn a_confined_namespace_gets_no_route_on_the_host_of_another() {
    let cluster = Cluster::new().await;
    let namespaces = Resource { name: "namespaces", group: "" };
    let labels = json!({"labels": {crate::model::confinement::LABEL: "true"}});
    cluster.write(namespaces, "/tenant", json!({"metadata": labels})).await;
    cluster.write(INGRESSES, "shop/web", ingress("www.shop.test", "/", "Prefix")).await;
    let is_admitted = async |resource: Resource, namespace: &str, mut object: Value| {
        object["metadata"]["name"] = "login".into();
        let request = request(resource.name, resource.group, namespace, object);
        cluster.plugin.validate(&request).await.is_ok()
    };

    let annotated = |name: &str, value: &str| {
        let mut object = ingress(SHOP, "/login", "Prefix");
        object["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{name}")] =
            value.into();
        object
    };
    let http_routes = Resource { name: "httproutes", group: crate::ingress::gateway::GROUP };
    let rule = |rule: &str| json!({"spec": {"routes": [{"match": rule, "services": []}]}});
    let login = ingress("www.shop.test", "/login", "Prefix");
    for (resource, object) in [
        (INGRESSES, login.clone()),
        (INGRESSES, ingress("*.shop.test", "/login", "Prefix")),
        (INGRESSES, ingress("", "/login", "Prefix")),
        (INGRESSES, annotated("server-alias", "www.shop.test")),
        (INGRESSES, annotated("from-to-www-redirect", "true")),
        (http_routes, json!({"spec": {"hostnames": ["www.shop.test"]}})),
        (http_routes, json!({"spec": {}})),
        (stored::INGRESS_ROUTES, rule("Host(`own.test`) || Host(`WWW.shop.test`)")),
        (stored::INGRESS_ROUTES, rule("HostRegexp(`.+`) && PathPrefix(`/login`)")),
    ] {
        assert!(is_admitted(resource, "other", object.clone()).await, "{object}");
        assert!(!is_admitted(resource, "tenant", object.clone()).await, "{object}");
    }
    assert!(is_admitted(INGRESSES, "tenant", ingress("own.test", "/", "Prefix")).await);

    let mut shared = ingress("www.shop.test", "/", "Prefix");
    shared["metadata"]["annotations"]["clusterd.io/shared-with"] = "tenant".into();
    cluster.write(INGRESSES, "shop/web", shared).await;
    assert!(is_admitted(INGRESSES, "tenant", login).await);
}

#[tokio::test]
async fn a_namespace_keeps_a_path_through_another_name_and_spelling_until_it_gives_it_up() {
    let cluster = Cluster::new().await;
    let elsewhere = ingress("own.test", "/", "Prefix");
    for key in ["shop/old", "rival/waiting", "shop/new"] {
        cluster.write(INGRESSES, key, ingress(SHOP, "/app", "Prefix")).await;
    }

    cluster.write(INGRESSES, "shop/old", elsewhere.clone()).await;
    cluster.write(INGRESSES, "shop/new", ingress(SHOP, "/app", "Exact")).await;
    assert_eq!(cluster.shop_owners().await, ["shop", "shop"]);

    cluster.write(INGRESSES, "shop/new", elsewhere).await;
    cluster.write(INGRESSES, "shop/old", ingress(SHOP, "/app", "Prefix")).await;
    assert_eq!(cluster.shop_owners().await, ["rival", "rival"]);
}

#[tokio::test]
async fn an_external_ip_is_shared_by_port_and_passes_on_when_it_is_free() {
    let cluster = Cluster::new().await;
    for (key, port, owner) in [("b/s", 80, "b"), ("a/s", 80, "b"), ("b/s", 80, "b")] {
        cluster.write(SERVICES, key, service("ClusterIP", FREE_ADDRESS, port)).await;
        assert_eq!(cluster.served_at(FREE_ADDRESS), [owner]);
    }

    cluster.write(SERVICES, "b/s", service("ClusterIP", FREE_ADDRESS, 81)).await;
    cluster.write(SERVICES, "a/s", json!({"status": {}})).await;
    assert_eq!(cluster.served_at(FREE_ADDRESS), ["a"]);
}

fn load_balancer() -> Value {
    json!({"spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}})
}

fn pod_with_host_port(node: &str) -> Value {
    let ports = json!([{"containerPort": 8080, "hostPort": 80}]);
    json!({"spec": {"nodeName": node, "containers": [{"name": "web", "ports": ports}]}})
}

#[tokio::test]
async fn a_new_load_balancer_waits_for_a_node_port() {
    let cluster = Cluster::with_node().await;
    let node_port = json!({"spec": {"type": "NodePort", "ports": [{"port": 1, "nodePort": 80}]}});
    cluster.write(SERVICES, "a/s", node_port).await;
    cluster.write(SERVICES, "b/s", load_balancer()).await;
    cluster.publish("b/s", &[NODE_ADDRESS]).await;
    assert!(cluster.served_at(NODE_ADDRESS).is_empty());

    cluster.write(SERVICES, "a/s", json!({"spec": {"type": "ClusterIP"}})).await;
    cluster.publish("b/s", &[NODE_ADDRESS]).await;
    assert_eq!(cluster.served_at(NODE_ADDRESS), ["b"]);
}

#[tokio::test]
async fn a_pod_holds_a_host_port_on_its_node_until_it_ends() {
    let cluster = Cluster::with_node().await;
    cluster.write(PODS, "a/here", pod_with_host_port("n")).await;
    cluster.write(PODS, "a/elsewhere", pod_with_host_port("other")).await;
    cluster.write(SERVICES, "b/s", service("ClusterIP", NODE_ADDRESS, 80)).await;
    assert!(cluster.served_at(NODE_ADDRESS).is_empty());

    cluster.write(PODS, "a/here", json!({"status": {"phase": "Succeeded"}})).await;
    cluster.publish("b/s", &[]).await;
    assert_eq!(cluster.served_at(NODE_ADDRESS), ["b"]);
}

#[tokio::test]
async fn a_load_balancer_keeps_its_port_while_it_has_no_address() {
    let cluster = Cluster::with_node().await;
    cluster.write(SERVICES, "a/s", load_balancer()).await;
    cluster.publish("a/s", &[NODE_ADDRESS]).await;
    cluster.write(SERVICES, "b/s", service("ClusterIP", NODE_ADDRESS, 80)).await;

    cluster.publish("a/s", &[]).await;
    cluster.publish("b/s", &[]).await;
    cluster.write(PODS, "b/later", pod_with_host_port("n")).await;
    assert!(cluster.served_at(NODE_ADDRESS).is_empty());

    cluster.publish("a/s", &[NODE_ADDRESS]).await;
    assert_eq!(cluster.served_at(NODE_ADDRESS), ["a"]);
}

#[tokio::test]
async fn an_ingress_keeps_what_it_matches_as_traefik_reads_it() {
    let cluster = Cluster::new().await;
    cluster.write_shared("shop/app", with_matcher("/app/[0-9]", "PathRegexp")).await;
    cluster.write_shared("shop/admin", prefix_for_traefik("/admin")).await;
    for (key, path) in [("rival/root", "/"), ("rival/same", "/app"), ("rival/longer", "/app/7")] {
        cluster.write_shared(key, ingress(SHOP, path, "Prefix")).await;
    }
    cluster.write_shared("shop/app", with_matcher("/app/[0-9]+|/other", "PathRegexp")).await;

    for path in ["/app/1", "/admin.php"] {
        assert_eq!(cluster.owner_of(path).await, "shop", "{path}");
    }
    for path in ["/app/x", "/app/7", "/other"] {
        assert_eq!(cluster.owner_of(path).await, "rival", "{path}");
    }
}

#[tokio::test]
async fn an_old_ingress_takes_nothing_by_a_new_matcher_or_expression() {
    for old in [with_matcher("/.*", "PathPrefix"), with_matcher("/(own)", "PathRegexp")] {
        let cluster = Cluster::new().await;
        cluster.write_shared("rival/old", old).await;
        cluster.write_shared("shop/web", ingress(SHOP, "/", "Prefix")).await;

        cluster.write_shared("rival/old", with_matcher("/.*", "PathRegexp")).await;
        assert_eq!(cluster.owner_of("/app").await, "shop");
    }
}

#[tokio::test]
async fn an_upgrade_gives_an_ingress_no_requests_of_another_namespace() {
    for mut old in [with_matcher("/a.*", "PathRegexp"), prefix_for_traefik("/a")] {
        let cluster = Cluster::new().await;
        cluster.write_shared("rival/old", old.clone()).await;
        cluster.erase_record("rival", "old").await;

        for host in ["*.test", SHOP] {
            cluster.write_shared("shop/web", ingress(host, "/", "Prefix")).await;
            assert_eq!(cluster.owner_of("/app").await, "shop", "{host}");
        }

        old["metadata"]["annotations"]["edited"] = "true".into();
        for key in ["rival/copy", "rival/old"] {
            cluster.write_shared(key, old.clone()).await;
            assert_eq!(cluster.owner_of("/app").await, "shop", "{key}");
        }
    }
}

#[tokio::test]
async fn only_a_host_that_another_namespace_names_needs_a_search() {
    let cluster = Cluster::new().await;
    let stored = &cluster.plugin.reader.stored;
    let mut index = mentions::Mentions::default();
    let hosts = [SHOP.to_owned()];

    cluster.write(INGRESSES, "shop/web", ingress(SHOP, "/", "Prefix")).await;
    cluster.write(INGRESSES, "rival/web", ingress("own.test", "/", "Prefix")).await;
    assert!(!index.may_be_contested(stored, "shop", &hosts));
    assert!(index.may_be_contested(stored, "rival", &hosts));

    cluster.write(INGRESSES, "rival/web", ingress(SHOP, "/", "Prefix")).await;
    assert!(index.may_be_contested(stored, "shop", &hosts));
}
