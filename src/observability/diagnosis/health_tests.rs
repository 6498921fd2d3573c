//! The health of an application, its main workload, and what else the server says about it.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::health::{Gaps, Judge};
use super::inventory::{Inventory, Kind};
use super::path::facts::INGRESS;
use super::{listing, path, sites, workloads};
use crate::model::finding::{Application, Finding, Health, Subject};

const LONG_AGO: &str = "2026-01-01T00:00:00Z";
const NOW: &str = "2026-01-01T01:00:00Z";

fn object(kind: Kind, name: &str, spec: Value) -> Value {
    let labels = json!({"stack.clusterd.io/name": "shop", "stack.clusterd.io/service": name});
    json!({"kind": kind.name, "spec": spec, "metadata": {"name": name, "namespace": "shop",
        "uid": name, "creationTimestamp": LONG_AGO, "labels": labels}})
}

fn deployment(name: &str, image: &str) -> Value {
    let template =
        json!({"metadata": {"labels": {"run": name}}, "spec": {"containers": [{"image": image}]}});
    let mut deployment =
        object(Kind::DEPLOYMENT, name, json!({"replicas": 1, "template": template}));
    deployment["status"] = json!({"readyReplicas": 1});
    deployment
}

fn inventory(kinds: &[Kind], objects: &[Value]) -> Inventory {
    Inventory::of(NOW.parse::<Timestamp>().unwrap(), kinds, objects)
}

/// A stack with a site and a database.
struct Shop {
    web: Value,
    db: Value,
    service: Value,
    ingress: Value,
    others: Vec<Value>,
    kinds: Vec<Kind>,
    findings: Vec<Finding>,
    gaps: Gaps,
}

impl Shop {
    fn new() -> Self {
        let backend = json!({"defaultBackend": {"service": {"name": "web"}}});
        Self {
            web: deployment("web", "shop:1"),
            db: deployment("a", "library/postgres:17"),
            service: object(Kind::SERVICE, "web", json!({"selector": {"run": "web"}})),
            ingress: object(INGRESS, "web", backend),
            others: Vec::new(),
            kinds: [workloads::KINDS, path::KINDS].concat(),
            findings: Vec::new(),
            gaps: Gaps::default(),
        }
    }

    fn application(&self) -> Application {
        let own = [&self.web, &self.db, &self.service, &self.ingress].into_iter();
        let inventory = inventory(&self.kinds, &Vec::from_iter(own.chain(&self.others).cloned()));

        let judge = Judge::new(&inventory, &self.findings, &self.gaps);
        listing::list(&inventory, None, &judge).applications.remove(0)
    }

    fn health(&self) -> Health {
        self.application().health
    }

    fn main(&self) -> Option<String> {
        self.application().main_workload.map(|main| main.name)
    }

    fn claims(&self) -> Vec<String> {
        let objects = self.application().objects.into_iter();
        objects.filter(|object| object.kind == Kind::CLAIM.name).map(|claim| claim.name).collect()
    }
}

fn failure(kind: Kind, name: &str, reason: &str) -> Finding {
    Finding::broken(reason, "It fails.").about(kind.subject("shop", name))
}

#[test]
fn an_application_whose_site_has_no_pod_is_never_healthy() {
    let mut shop = Shop::new();
    assert_eq!(shop.health(), Health::Healthy);

    shop.web["status"] = json!({});
    assert_eq!(shop.health(), Health::Starting);
    shop.web["spec"]["replicas"] = json!(0);
    assert_eq!(shop.health(), Health::Stopped);

    let mut shop = Shop::new();
    shop.service["spec"]["selector"]["run"] = json!("typo");
    shop.service["metadata"]["creationTimestamp"] = json!(NOW);
    assert_eq!(shop.health(), Health::Starting);

    shop.service = Value::Null;
    shop.ingress["metadata"]["creationTimestamp"] = json!(NOW);
    assert_eq!(shop.health(), Health::Starting);
}

#[test]
fn a_stack_is_stopped_if_its_site_or_all_its_services_are() {
    let stop = |workload: &mut Value| {
        workload["metadata"]["annotations"] = json!({"clusterd.io/stopped": "true"});
        workload["status"] = json!({});
    };

    let mut shop = Shop::new();
    stop(&mut shop.web);
    assert_eq!(shop.health(), Health::Stopped);

    shop.ingress = Value::Null;
    assert_eq!(shop.health(), Health::Healthy, "a stopped worker");
    stop(&mut shop.db);
    assert_eq!(shop.health(), Health::Stopped);
}

#[test]
fn health_that_was_not_determined_is_unknown() {
    for gaps in [
        Gaps { is_general: true, ..Gaps::default() },
        Gaps { has_unchecked_routes: true, ..Gaps::default() },
        Gaps { namespaces: ["shop".to_owned()].into(), ..Gaps::default() },
    ] {
        assert_eq!(Shop { gaps, ..Shop::new() }.health(), Health::Unknown);
    }

    let elsewhere = Gaps {
        has_unchecked_routes: true,
        namespaces: ["blog".to_owned()].into(),
        ..Gaps::default()
    };
    let mut shop = Shop { gaps: elsewhere, ingress: Value::Null, ..Shop::new() };
    assert_eq!(shop.health(), Health::Healthy);
    shop.kinds.retain(|kind| *kind != INGRESS);
    assert_eq!(shop.health(), Health::Unknown, "the caller may not list routes");
}

#[test]
fn the_cause_on_the_way_of_visitors_comes_first() {
    let mut shop = Shop::new();
    shop.findings = vec![
        failure(Kind::DEPLOYMENT, "a", "ContainerExits"),
        failure(INGRESS, "web", path::BACKEND_UNAVAILABLE),
        failure(Kind::SERVICE, "web", "SelectorMatchesNothing"),
        failure(Kind::DEPLOYMENT, "stranger", "ContainerExits"),
        Finding::risk("OneReplica", "It has one.").about(Kind::DEPLOYMENT.subject("shop", "web")),
    ];

    let application = shop.application();
    assert_eq!(application.health, Health::Broken);
    assert_eq!(application.problems, [2, 0, 1]);
}

#[test]
fn a_failure_behind_a_shared_route_concerns_only_its_own_application() {
    let rule = |host: &str, service: &str| {
        let path = json!({"path": "/", "backend": {"service": {"name": service}}});
        json!({"host": host, "http": {"paths": [path]}})
    };
    let mut shop = Shop::new();
    shop.ingress["spec"] = json!({"rules": [rule("shop.test", "web"), rule("wiki.test", "wiki")]});
    let mut wiki = deployment("wiki", "wiki:1");
    wiki["metadata"]["labels"] = json!({});
    shop.others = vec![wiki, object(Kind::SERVICE, "wiki", json!({"selector": {"run": "wiki"}}))];

    let routes = inventory(path::KINDS, &[shop.ingress.clone()]);
    let behind = |host: &str| sites::services_of(&routes.all(INGRESS)[0], &[host].into());
    for (affects, expected) in [
        (vec![Kind::DEPLOYMENT.subject("shop", "wiki")], Health::Healthy),
        (behind("wiki.test"), Health::Healthy),
        (vec![Kind::DEPLOYMENT.subject("shop", "web")], Health::Broken),
        (behind("shop.test"), Health::Broken),
        (behind("*.test"), Health::Broken),
        (vec![Kind::NODE.subject("", "a")], Health::Broken),
    ] {
        shop.findings = vec![Finding { affects, ..failure(INGRESS, "web", "ServerErrors") }];
        assert_eq!(shop.health(), expected, "{:?}", shop.findings);
    }

    shop.service = Value::Null;
    assert_eq!(shop.application().sites.len(), 1, "the neighbour's site is not its own");
}

#[test]
fn the_database_does_not_stand_for_the_application() {
    let mut shop = Shop::new();
    assert_eq!(shop.main().as_deref(), Some("web"));

    let web = shop.web.take();
    assert_eq!(shop.main(), None, "it has been deleted");

    let unpublished = Shop { web, service: Value::Null, ingress: Value::Null, ..Shop::new() };
    assert_eq!(unpublished.main().as_deref(), Some("web"));
}

#[test]
fn a_stopped_stateful_set_keeps_its_pvcs_and_their_restored_copies() {
    let mut shop = Shop::new();
    let spec = json!({"replicas": 0, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
    shop.db = object(Kind::STATEFUL_SET, "db", spec);
    for name in ["data-db-0", "data-db-1", "data-db-old-0", "yesterday"] {
        shop.others.push(object(Kind::CLAIM, name, json!({})));
    }
    assert_eq!(shop.claims(), ["data-db-0", "data-db-1"]);

    shop.others[3]["metadata"]["annotations"] = json!({"volume.clusterd.io/copy-of": "data-db-0"});
    assert_eq!(shop.claims(), ["data-db-0", "data-db-1", "yesterday"]);
}

#[test]
fn published_ports_and_configuration_are_listed() {
    let mut shop = Shop::new();
    shop.service["spec"]["ports"] = json!([{"port": 8088, "protocol": "TCP"}]);
    assert_eq!(shop.application().ports, []);

    shop.service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    shop.db["spec"]["template"]["spec"]["containers"][0] = json!({
        "ports": [{"hostPort": 5432, "hostIP": "127.0.0.1", "protocol": "TCP"}],
        "envFrom": [{"secretRef": {"name": "login"}}, {"configMapRef": {"name": "tuning"}}]});

    let Application { ports, configuration, .. } = shop.application();
    assert_eq!(
        json!(ports),
        json!([{"port": 5432, "protocol": "TCP", "address": "127.0.0.1"},
            {"port": 8088, "protocol": "TCP", "address": "192.0.2.1"}])
    );
    let names = Vec::from_iter(configuration.iter().map(Subject::to_string));
    assert_eq!(names, ["ConfigMap tuning", "Secret login"]);
}

#[test]
fn a_job_is_not_told_to_wait_for_a_queue_that_does_not_exist() {
    let mut job = object(Kind::JOB, "train", json!({}));
    job["status"] =
        json!({"conditions": [{"type": "Admitted", "status": "False", "reason": "QueueNotFound"}]});
    let inventory = inventory(workloads::KINDS, &[job]);

    let finding = workloads::remark(&inventory, &inventory.all(Kind::JOB)[0]).unwrap();
    assert!(finding.advice.starts_with("Create the queue"), "{finding:?}");
}
