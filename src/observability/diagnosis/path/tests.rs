//! Each test makes mistakes in a healthy site, and reads the reasons that the rules give.

use serde_json::{Value, json};

use super::*;
use crate::model::request_path::Socket;
use crate::object::ingress::CONTROLLER_NAME;
use crate::observability::diagnosis::analysis;
use crate::observability::diagnosis::inquiry::Network;

const LONG_AGO: &str = "2026-01-01T00:00:00Z";
const NOW: &str = "2026-01-01T01:00:00Z";
const NONE: [&str; 0] = [];

struct Site {
    ingress: Value,
    service: Value,
    pod: Value,
    others: Vec<Value>,
    /// The Ingress as the nodes' table has it, or null.
    served: Value,
    /// Replaces the table that has only `served`.
    table: Option<Value>,
    traffic: Value,
    nodes: &'static [&'static str],
    socket: Option<&'static str>,
    is_stuck: bool,
}

fn object(kind: Kind, name: &str, spec: Value, status: Value) -> Value {
    let metadata = json!({"name": name, "namespace": kind.scope("shop"), "uid": kind.name,
        "creationTimestamp": LONG_AGO, "labels": {"app": "web"}});
    json!({"apiVersion": kind.api_version, "kind": kind.name, "metadata": metadata,
        "spec": spec, "status": status})
}

impl Site {
    fn new() -> Self {
        let ingress = json!({"ingressClassName": "clusterd", "rules": [{"host": "shop.test"}]});
        let address = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        let service = json!({"selector": {"app": "web"},
            "ports": [{"port": 80, "targetPort": 8080, "protocol": "TCP"}]});
        let pod = json!({"nodeName": "a", "containers": [{"name": "web"}]});
        let running = json!({"phase": "Running", "podIPs": [{"ip": "10.42.0.2"}],
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": LONG_AGO}]});
        let class = json!({"controller": CONTROLLER_NAME});
        let backend = json!({"namespace": "shop", "service": "web", "port": "80",
            "protocol": "TCP"});

        Self {
            ingress: object(INGRESS, "web", ingress, address),
            service: object(Kind::SERVICE, "web", service, json!({})),
            pod: object(Kind::POD, "web", pod, running),
            others: vec![object(facts::INGRESS_CLASS, "clusterd", class, json!({}))],
            served: json!({"id": {"kind": "Ingress", "namespace": "shop", "name": "web"},
                "rules": ["shop.test/"], "ports": [80], "backends": [backend]}),
            table: None,
            traffic: json!({}),
            nodes: &["a", "b"],
            socket: Some("0.0.0.0:8080"),
            is_stuck: false,
        }
    }

    fn add(&mut self, kind: Kind, spec: Value) {
        self.others.push(object(kind, &format!("other{}", self.others.len()), spec, json!({})));
    }

    fn ask(&self, purpose: Purpose, question: &Question) -> Explanation {
        let mut objects = vec![self.ingress.clone(), self.service.clone(), self.pod.clone()];
        objects.extend(self.others.clone());
        let kinds = [KINDS, workloads::KINDS].concat();
        let inventory = Inventory::of(NOW.parse().unwrap(), &kinds, &objects);
        let mut facts = Facts::new(Arc::new(inventory), &Network::for_tests(), purpose);

        let table = json!({"objects": [self.served], "matched": {"served": self.served}});
        let table = self.table.clone().unwrap_or(table);
        facts.table = Some(serde_json::from_value(table).unwrap_or_default());
        for node in self.nodes {
            let traffic = serde_json::from_value(self.traffic.clone()).unwrap();
            facts.traffic.insert((*node).to_owned(), traffic);
        }
        if let Some(address) = self.socket {
            let socket = Socket {
                is_udp: false,
                address: address.parse().unwrap(),
                is_stuck: self.is_stuck,
            };
            facts.sockets.insert("Pod".to_owned(), [socket].into());
        }

        let database =
            Socket { is_udp: false, address: "0.0.0.0:3306".parse().unwrap(), is_stuck: false };
        facts.sockets.insert("database".to_owned(), [database].into());
        follow(&facts, question).into_explanation()
    }

    fn status(&self) -> Vec<String> {
        let findings = self.ask(Purpose::Status, &Question::Status).findings;
        findings.into_iter().map(|it| it.reason).collect()
    }

    fn why(&self, url: &str) -> Vec<String> {
        let findings = self.ask(Purpose::Why, &Question::Url(urls::parse(url).unwrap())).findings;
        findings.into_iter().map(|it| it.reason).collect()
    }

    #[track_caller]
    fn assert_cause(&self, reason: &str) {
        assert_eq!(self.status().first().map(String::as_str), Some(reason));
        assert_eq!(self.why("http://shop.test"), [reason]);
    }
}

#[test]
fn each_mistake_in_a_service_is_named() {
    for (pointer, value, reason) in [
        ("/spec/selector/app", json!("wbe"), "SelectorMatchesNothing"),
        ("/spec/ports/0/targetPort", json!(80), "WrongTargetPort"),
        ("/spec/ports/0/targetPort", json!("http"), "TargetPortNameNotFound"),
        ("/spec/ports/0/port", json!(81), "ServicePortNotFound"),
        ("/spec/ports/0/protocol", json!("UDP"), "ServicePortNotFound"),
        ("/metadata/namespace", json!("other"), "ServiceNotFound"),
    ] {
        let mut site = Site::new();
        *site.service.pointer_mut(pointer).unwrap() = value;

        site.assert_cause(reason);
        assert_eq!(site.why("web.shop.svc.cluster.local"), [reason]);
    }
}

#[test]
fn a_socket_on_loopback_fails_unless_the_pod_has_just_started() {
    let mut site = Site { socket: Some("127.0.0.1:8080"), ..Site::new() };
    site.assert_cause("ListensOnLoopback");

    site.pod["status"]["conditions"][0]["lastTransitionTime"] = json!(NOW);
    assert_eq!(site.status(), NONE);
}

#[test]
fn spare_ports_silent_nodes_and_idle_workloads_are_healthy() {
    let mut site = Site::new();
    let spare = json!({"port": 443, "targetPort": "https", "protocol": "TCP"});
    site.service["spec"]["ports"].as_array_mut().unwrap().push(spare);
    site.add(Kind::SERVICE, json!({"clusterIP": "None", "selector": {"app": "etcd"}}));
    assert_eq!(site.status(), NONE);

    site.socket = None;
    assert_eq!(site.status(), NONE);

    let template = site.pod.take();
    site.add(Kind::DEPLOYMENT, json!({"replicas": 0, "template": template}));
    assert_eq!(site.status(), NONE);
    assert_eq!(site.why("shop.test"), ["ScaledToZero"]);

    let spec = json!({"scaleTargetRef": {"kind": "Deployment", "name": "other2"}});
    let status = json!({"conditions": [{"type": "ScaledToZero", "status": "True"}]});
    site.others.push(object(Kind::AUTOSCALER, "web", spec, status));
    assert_eq!(site.why("shop.test"), NONE);
}

#[test]
fn a_site_at_zero_is_broken_while_the_rest_of_its_application_runs() {
    let mut site = Site::new();
    let template = site.pod.take();
    site.add(Kind::DEPLOYMENT, json!({"replicas": 0, "template": template}));
    site.add(Kind::STATEFUL_SET, json!({"replicas": 1}));
    assert_eq!(site.status(), ["ScaledToZero", "BackendUnavailable"]);
    assert_eq!(site.why("shop.test"), ["ScaledToZero"]);

    let ingress = site.ingress.take();
    assert_eq!(site.status(), NONE, "nothing publishes it");
    site.service["spec"]["type"] = json!("NodePort");
    assert_eq!(site.status(), ["ScaledToZero"]);

    site.ingress = ingress;
    site.others[1]["metadata"]["annotations"] = json!({"clusterd.io/stopped": "true"});
    assert_eq!(site.status(), NONE, "its user has stopped it");
}

#[test]
fn a_missing_service_names_the_deployment_of_its_name() {
    let mut site = Site { service: Value::Null, ..Site::new() };
    site.others.push(object(Kind::DEPLOYMENT, "web", json!({}), json!({})));

    let question = Question::Object(INGRESS, INGRESS.subject("shop", "web"));
    let finding = site.ask(Purpose::Why, &question).findings.remove(0);
    assert_eq!(finding.reason, "ServiceNotFound");
    assert_eq!(finding.affects, [Kind::DEPLOYMENT.subject("shop", "web")]);
    assert_eq!(finding.command, "clusterd ctl expose deployment/web -n shop --port PORT");
}

#[test]
fn failed_requests_count_for_a_new_route_and_for_the_pod_behind_it() {
    let mut site = Site::new();
    site.ingress["metadata"]["creationTimestamp"] = json!(NOW);
    site.traffic = json!({"failing": [{"route": site.served["id"], "rule": "shop.test/",
        "percent": 100, "status": 500, "endpoint": "10.42.0.2:8080"}]});
    assert_eq!(site.status(), ["ServerErrors"]);

    let objects = vec![Kind::POD.subject("shop", "web")];
    let selection = Selection::Around { namespace: "shop".to_owned(), objects: objects.clone() };
    let application = site.ask(Purpose::Application, &Question::Application(selection));

    let own = analysis::in_front_of(&objects, application.clone());
    assert_eq!(own.findings[0].reason, "ServerErrors");
    assert_eq!(own.steps.len(), 1, "{own:?}");
    let other = analysis::in_front_of(&[Kind::POD.subject("shop", "db")], application);
    assert_eq!(other, Explanation::default());
}

#[test]
fn a_program_that_accepts_no_connection_fails_with_or_without_a_route() {
    let mut site = Site { is_stuck: true, ..Site::new() };
    site.assert_cause("NotAccepting");
    site.ingress = Value::Null;
    assert_eq!(site.status(), ["NotAccepting"]);

    site.pod["status"]["conditions"][0]["lastTransitionTime"] = json!(NOW);
    assert_eq!(site.status(), NONE, "it may still be starting");
}

#[test]
fn one_broken_path_only_degrades_a_site() {
    let mut site = Site::new();
    site.traffic = json!({"failing": [{"route": site.served["id"], "rule": "shop.test/",
        "percent": 100, "status": 500, "endpoint": "10.42.0.2:8080", "is_one_path": true}]});

    let finding = site.ask(Purpose::Status, &Question::Status).findings.remove(0);
    assert_eq!(finding.severity, Severity::Degraded);
    assert!(finding.summary.contains("one path below shop.test/"), "{finding:?}");
}

#[test]
fn each_backend_of_a_shared_route_has_its_own_finding() {
    let mut site = Site::new();
    let mut service = site.service.clone();
    service["metadata"]["name"] = json!("blog");
    service["spec"]["selector"]["app"] = json!("blog");
    let mut pod = site.pod.clone();
    pod["metadata"]["name"] = json!("blog");
    pod["metadata"]["labels"]["app"] = json!("blog");
    pod["status"]["podIPs"][0]["ip"] = json!("10.42.0.3");
    site.others.extend([service, pod]);

    let mut backend = site.served["backends"][0].clone();
    backend["service"] = json!("blog");
    site.served["backends"].as_array_mut().unwrap().push(backend);
    let failing = |rule: &str, endpoint: &str| {
        json!({"route": site.served["id"], "rule": rule, "percent": 100, "status": 500,
            "endpoint": endpoint})
    };
    site.traffic = json!({"failing": [failing("shop.test/", "10.42.0.2:8080"),
        failing("blog.test/", "10.42.0.3:8080")]});
    assert_eq!(site.status(), ["ServerErrors", "ServerErrors"]);

    site.service = Value::Null;
    assert_eq!(site.status(), ["ServiceNotFound", "ServerErrors"]);
}

#[test]
fn a_class_is_wrong_only_if_it_does_not_exist() {
    let mut site = Site { served: Value::Null, ..Site::new() };
    site.ingress["status"] = json!({});
    site.ingress["spec"]["ingressClassName"] = json!("other1");
    site.assert_cause("UnknownIngressClass");

    site.add(facts::INGRESS_CLASS, json!({"controller": "example.com/other"}));
    assert_eq!(site.status(), NONE);
    assert_eq!(site.why("shop.test"), NONE);
}

#[test]
fn a_policy_blocks_only_the_ingress_of_other_nodes() {
    let mut site = Site { nodes: &["a"], ..Site::new() };
    site.add(POLICY, json!({"policyTypes": ["Ingress"]}));
    assert_eq!(site.status(), NONE);
    assert_eq!(site.why("web.shop"), ["PolicyBlocksPort"]);

    site.nodes = &["a", "b"];
    site.assert_cause("PolicyBlocksIngress");

    let peer = json!({"namespaceSelector": {},
        "podSelector": {"matchLabels": {"k8s-app": "clusterd-routes"}}});
    site.add(POLICY, json!({"policyTypes": ["Ingress"], "ingress": [{"from": [peer]}]}));
    assert_eq!(site.status(), NONE);
}

#[test]
fn dns_needs_a_rule_for_udp() {
    let mut site = Site::new();
    let mut spec = json!({"policyTypes": ["Egress"], "egress": [{"ports": [{"port": 53}]}]});
    site.add(POLICY, spec.clone());
    site.assert_cause("PolicyBlocksDns");

    let policy = Question::Object(POLICY, POLICY.subject("shop", "other1"));
    assert_eq!(site.ask(Purpose::Why, &policy).findings[0].reason, "PolicyBlocksDns");

    let pods = Question::Pods(vec![Kind::POD.subject("shop", "web")]);
    assert_eq!(site.ask(Purpose::Status, &pods).findings[0].reason, "PolicyBlocksDns");

    spec["egress"][0]["ports"][0]["protocol"] = json!("UDP");
    site.add(POLICY, spec);
    assert_eq!(site.status(), NONE);
}

#[test]
fn failed_requests_count_while_their_process_is_behind_the_route() {
    let failing = |endpoint: &str, started: &str| {
        let mut site = Site::new();
        site.pod["status"]["containerStatuses"] =
            json!([{"state": {"running": {"startedAt": started}}}]);
        site.traffic = json!({"failing": [{"route": site.served["id"], "rule": "shop.test/",
            "percent": 100, "status": 502, "endpoint": endpoint, "last_error_age": 30}]});
        site.status()
    };

    assert_eq!(failing("10.42.0.2:8080", LONG_AGO), ["ServerErrors"]);
    assert_eq!(failing("10.42.0.9:8080", LONG_AGO), NONE, "the pod was replaced");
    assert_eq!(failing("10.42.0.2:80", LONG_AGO), NONE, "the targetPort was corrected");
    assert_eq!(failing("10.42.0.2:8080", NOW), NONE, "the container has started again");
}

#[test]
fn dropped_requests_confirm_only_a_port_that_is_usual_for_https() {
    for (port, expected) in [(8443, Some("BackendNeedsTls")), (8080, None)] {
        let mut site = Site::new();
        site.socket = None;
        site.service["spec"]["ports"][0]["targetPort"] = json!(port);
        site.traffic = json!({"failing": [{"route": site.served["id"], "rule": "shop.test/", "percent": 100,
            "status": 502, "endpoint": format!("10.42.0.2:{port}"), "failure": "the backend closed the connection",
            "failure_kind": "Dropped"}]});

        let finding = site.ask(Purpose::Status, &Question::Status).findings.remove(0);
        assert_eq!(finding.reason, "BackendFailing");
        assert_eq!(finding.cause.as_deref(), expected);
    }
}

#[test]
fn a_workload_its_service_and_its_route_lead_to_the_redirect_loop() {
    let mut site = Site::new();
    site.traffic = json!({"looping": [{"route": site.served["id"], "rule": "shop.test/",
        "percent": 100, "status": 301, "endpoint": "10.42.0.2:8080"}]});
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    site.others.push(object(Kind::NODE, "a", json!({}), status));
    site.assert_cause("RedirectLoop");

    for kind in [Kind::POD, Kind::SERVICE, INGRESS] {
        let objects = vec![kind.subject("shop", "web")];
        let question =
            Question::Application(Selection::Around { namespace: "shop".to_owned(), objects });

        let findings = site.ask(Purpose::Application, &question).findings;
        let [finding] = &findings[..] else { panic!("{findings:?}") };
        assert_eq!(finding.reason, "RedirectLoop");
        assert_eq!(finding.affects, [Kind::POD.subject("shop", "web")]);
    }
}

#[test]
fn failed_requests_come_after_a_blocked_tunnel() {
    let mut site = Site::new();
    site.traffic = json!({"failing": [{"route": site.served["id"], "rule": "shop.test/",
        "percent": 100, "status": 500, "endpoint": "10.42.0.2:8080"}]});
    site.assert_cause("ServerErrors");

    site.traffic["failing"][0]["failure"] = json!("connecting to the backend timed out");
    site.traffic["failing"][0]["failure_kind"] = json!("Other");
    let status = json!({"conditions": [{"type": "Ready", "status": "True"},
        {"type": "PodNetworkUnavailable", "status": "True", "reason": "TunnelBlocked"}]});
    site.others.push(object(Kind::NODE, "a", json!({}), status));
    assert_eq!(site.why("shop.test"), ["TunnelBlocked", "BackendFailing"]);
}

#[test]
fn a_missing_certificate_is_no_fault_while_it_is_ordered() {
    let mut site = Site::new();
    site.served["certificates"] = json!([{"host": "a", "secret": "tls", "fault": "Missing"}]);
    assert_eq!(site.status(), ["SecretNotFound"]);

    for (error, expected) in [("", vec![]), ("no such host", vec!["NotIssued"])] {
        let order = json!({"secret": "tls", "error": error}).to_string();
        site.ingress["metadata"]["annotations"] =
            json!({"kubernetes.io/tls-acme": "true", "acme.clusterd.io/tls": order});
        assert_eq!(site.status(), expected);
    }
}

#[test]
fn a_route_outside_the_inventory_looks_like_no_route() {
    let question = Question::Url(urls::parse("shop.test").unwrap());
    let hidden = Site { ingress: Value::Null, ..Site::new() };
    let absent = Site { ingress: Value::Null, served: Value::Null, ..Site::new() };

    assert_eq!(hidden.ask(Purpose::Why, &question), absent.ask(Purpose::Why, &question));
    assert_eq!(hidden.why("shop.test"), ["NoRoute"]);
}

#[test]
fn malformed_urls_are_refused() {
    for text in ["", "http://", "ftp://a.test", "http://a.test:99999", "http://a b"] {
        assert!(urls::parse(text).is_err(), "{text}");
    }
    assert_eq!(urls::parse("HTTPS://user:x@A.test.:8443?q#f").unwrap().host, "a.test");
    assert_eq!(urls::parse(" http://a.test/cart \n").unwrap().path, "/cart");
}

#[test]
fn a_pod_that_has_answered_its_probe_gets_no_grace() {
    let mut site = Site { socket: Some("0.0.0.0:80"), ..Site::new() };
    site.pod["status"]["conditions"][0]["lastTransitionTime"] = json!(NOW);
    assert_eq!(site.status(), NONE);

    site.pod["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 80}});
    site.assert_cause("WrongTargetPort");
}

#[test]
fn the_selector_is_blamed_if_another_workload_serves_the_port() {
    let mut site = Site::new();
    let mut database = site.pod.clone();
    database["metadata"]["name"] = json!("database");
    database["metadata"]["uid"] = json!("database");
    site.others.push(database);

    site.assert_cause("SelectorTooWide");
}

#[test]
fn a_service_for_all_ports_is_checked_at_the_port_of_the_url() {
    let mut site = Site { ingress: Value::Null, served: Value::Null, ..Site::new() };
    site.service["metadata"]["annotations"] = json!({"clusterd.io/all-ports": "true"});
    site.service["spec"]["ports"] = json!([{"port": 9, "targetPort": 9, "protocol": "TCP"}]);

    assert_eq!(site.status(), NONE);
    assert_eq!(site.why("web.shop.svc:8080"), NONE);
    assert_eq!(site.why("web.shop.svc:81"), ["NothingListens"]);
}

#[test]
fn only_why_reports_a_rule_that_always_answers_404() {
    let mut site = Site::new();
    site.traffic = json!({"not_found": [{"route": site.served["id"], "rule": "shop.test/"}]});

    assert_eq!(site.status(), NONE);
    assert_eq!(site.why("shop.test"), ["OnlyNotFound"]);
}

#[test]
fn a_node_port_needs_its_number_and_a_rule_for_outside_clients() {
    let mut site = Site { ingress: Value::Null, served: Value::Null, ..Site::new() };
    site.service["spec"]["type"] = json!("NodePort");
    site.service["spec"]["ports"][0]["nodePort"] = json!(30080);
    let rule = json!({"from": [{"podSelector": {}}]});
    site.add(POLICY, json!({"policyTypes": ["Ingress"], "ingress": [rule]}));
    assert_eq!(site.why("192.0.2.1:30080"), ["PolicyAdmitsOnlyPods"]);

    let status = json!({"addresses": [{"address": "192.0.2.1"}]});
    site.others.push(object(Kind::NODE, "a", json!({}), status));
    let question = Question::Url(urls::parse("192.0.2.1").unwrap());
    assert!(site.ask(Purpose::Why, &question).findings[0].evidence[0].contains("30080"));
}

#[test]
fn a_route_for_all_hosts_is_not_blamed_for_another_routes_host() {
    let mut site = Site::new();
    site.add(INGRESS, json!({}));
    site.served["certificates"] = json!([{"host": "a", "secret": "tls", "fault": "Missing"}]);
    let mut other = site.served.clone();
    other["id"]["name"] = json!("other1");
    let question = Question::Url(urls::parse("https://shop.test").unwrap());

    for matched in [Value::Null, json!({"served": site.served, "has_valid_certificate": false})] {
        site.table = Some(json!({"objects": [other, site.served], "matched": matched}));
        let findings = site.ask(Purpose::Why, &question).findings;
        assert_eq!(findings[0].subject, Some(INGRESS.subject("shop", "web")));
    }
}

#[test]
fn only_why_mentions_a_rewrite_that_drops_the_path() {
    let mut site = Site::new();
    site.ingress["spec"]["rules"][0]["http"] = json!({"paths": [{"path": "/a/(.*)"}]});

    for (target, expected) in [("/", "RewriteDropsPath"), ("/$2", "RewriteDropsPath"), ("/$1", "")]
    {
        site.ingress["metadata"]["annotations"] =
            json!({"nginx.ingress.kubernetes.io/rewrite-target": target});
        assert_eq!(site.why("shop.test").concat(), expected);
        assert_eq!(site.status(), NONE);
    }
}

#[test]
fn passed_steps_say_where_requests_go() {
    let mut site = Site::new();
    site.service["spec"]["clusterIP"] = json!("10.43.0.2");

    for (url, expected) in [
        ("shop.test", "It sends shop.test/ to Service web:80."),
        ("web.shop.svc", "web.shop.svc.cluster.local is 10.43.0.2, and answers no ping."),
        ("shop.test", "at 192.0.2.1. DNS or your hosts file must lead shop.test there"),
        ("web.shop.svc", "80/TCP to 8080"),
        ("web.shop.svc", "only inside the cluster"),
    ] {
        let steps = site.ask(Purpose::Why, &Question::Url(urls::parse(url).unwrap())).steps;
        assert!(steps.iter().any(|it| it.detail.contains(expected)), "{steps:?}");
    }
}

#[test]
fn each_kind_of_host_takes_its_own_port() {
    let mut site = Site::new();
    site.served["rules"] = json!([]);
    site.table = Some(json!({"objects": [site.served]}));
    site.service["spec"]["clusterIPs"] = json!(["10.43.0.2"]);
    site.service["spec"]["ports"][0]["nodePort"] = json!(30080);
    site.pod["metadata"]["name"] = json!("one");
    site.pod["status"]["podIPs"] = json!([{"ip": "10.42.0.5"}]);
    site.pod["spec"]["containers"][0]["ports"] =
        json!([{"containerPort": 8080, "hostPort": 81, "protocol": "TCP"}]);
    let status = json!({"addresses": [{"address": "192.0.2.1"}]});
    site.others.push(object(Kind::NODE, "a", json!({}), status));

    for (url, reason, detail) in [
        ("10.42.0.5:8080", "", "is the Pod one"),
        ("10.42.0.5:30080", "NothingListens", "30080 is a nodePort"),
        ("10.42.0.5", "NothingListens", "80 is a port"),
        ("10.42.0.6:30080", "", "no pod that you may list"),
        ("10.43.0.2:30080", "ServicePortNotFound", "30080 is a nodePort"),
        ("10.43.0.2:30080", "ServicePortNotFound", "ctl get service/web"),
        ("192.0.2.1:30080", "", "is a node"),
        ("192.0.2.1:81", "", "a hostPort"),
        ("192.0.2.1:8080", "NoRoute", "8080 is a targetPort"),
        ("https://192.0.2.1", "HostNameNeeded", "SNI"),
        ("one.test:30080", "", "only if one.test leads to a node"),
        ("web", "", "write web.shop.svc"),
        ("one.shop.svc.cluster.local", "PodNameNotInDns", "one is a pod"),
        ("one.web.shop.svc", "PodNameNotInDns", "one is a pod"),
    ] {
        let answer = site.ask(Purpose::Why, &Question::Url(urls::parse(url).unwrap()));
        assert_eq!(site.why(url).concat(), reason, "{url}");
        assert!(format!("{answer:?}").contains(detail), "{answer:?}");
    }

    site.pod["spec"]["hostname"] = json!("one");
    site.pod["spec"]["subdomain"] = json!("web");
    assert_eq!(site.why("one.web.shop.svc"), NONE);
}
