//! Tests of the addresses that a Service gets without a pool.

use super::*;
use crate::model::floating::Settings;
use crate::model::ownership::ReservationKey;
use crate::object::ingress::NODE_PORTS_ANNOTATION;

fn service(name: &str, port: i32, more: Value) -> Arc<Service> {
    let mut spec = json!({"type": "LoadBalancer", "ports": [{"port": port}]});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let meta = json!({"name": name, "namespace": "ns"});
    Arc::new(serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap())
}

fn node(name: &str, address: &str, ready: &str, more: Value) -> Node {
    let mut meta = json!({"name": name});
    meta.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    serde_json::from_value(json!({"metadata": meta, "status": {
        "addresses": [{"type": "InternalIP", "address": address}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
        "conditions": [{"type": "Ready", "status": ready}]}}))
    .unwrap()
}

fn planned_addresses(
    service: &Service,
    others: &[Arc<Service>],
) -> std::result::Result<String, String> {
    planned_with_pods_on(&["b"], service, others)
}

fn planned_with_pods_on(
    serving: &[&str],
    service: &Service,
    others: &[Arc<Service>],
) -> std::result::Result<String, String> {
    let labels = json!({"labels": {EXCLUDED: ""}});
    let nodes = [
        node("a", "192.168.0.1", "True", json!({"annotations": {NODE_PORTS_ANNOTATION: "81,82"}})),
        node("b", "192.168.0.2", "True", json!({})),
        node("beside-a", "192.168.0.1", "True", json!({})),
        node("c", "192.168.0.3", "Unknown", json!({})),
        node("d", "192.168.0.4", "True", labels),
        node("e", "2001:DB8::5", "True", json!({})),
    ];
    let nodes = nodes.map(Arc::new);
    let family = ip_families(service).primary();
    let hosts = ingress_nodes(&nodes, family);
    let serving = serving.iter().map(|name| (*name).to_owned()).collect();
    let ingress_ports = &ports_taken_by_ingress(service, &[80].into(), &nodes);
    let others: Vec<_> = others.iter().map(|other| Rival::of(other)).collect();
    let input = PlanInput {
        service,
        family,
        own: &Frontends::of(service),
        others: &others,
        hosts: &hosts,
        serving,
        api_port: 6443,
        ingress_ports,
    };
    plan(&input).map(|addresses| addresses.join(" ")).map_err(|refusal| refusal.to_string())
}

#[test]
fn ingress_has_ready_nodes_and_honors_the_local_policy() {
    let plain = service("web", 80, json!({}));
    assert_eq!(
        planned_addresses(&plain, std::slice::from_ref(&plain)).unwrap(),
        "192.168.0.1 192.168.0.2"
    );
    let local = service("web", 80, json!({"externalTrafficPolicy": "Local"}));
    assert_eq!(planned_addresses(&local, &[]).unwrap(), "192.168.0.2");
    assert_eq!(planned_with_pods_on(&[], &local, &[]).unwrap(), "192.168.0.1 192.168.0.2");
    let requested =
        |ip: &str| planned_addresses(&service("web", 80, json!({"loadBalancerIP": ip})), &[]);
    assert_eq!(requested("192.168.0.1").unwrap(), "192.168.0.1");
    assert!(requested("8.8.8.8").unwrap_err().contains("not the address of a node"));
    assert!(!is_managed(&service("web", 80, json!({"loadBalancerClass": "example.org/lb"}))));
}

#[test]
fn a_port_has_one_owner() {
    let first = service("a", 80, json!({}));
    let second = service("b", 80, json!({}));
    let all = [first.clone(), second.clone()];
    assert!(planned_addresses(&first, &all).is_ok());
    assert!(
        planned_addresses(&second, &all)
            .unwrap_err()
            .contains("80/TCP is taken by the Service ns/a")
    );
    // The ingress has port 81 on one node.
    assert_eq!(planned_addresses(&service("c", 81, json!({})), &[]).unwrap(), "192.168.0.2");
    assert!(planned_addresses(&service("c", 6443, json!({})), &[]).is_err());
    assert!(planned_addresses(&service("c", 10250, json!({})), &[]).is_err());
    assert!(planned_addresses(&service("c", 22, json!({})), &[]).is_err());
    assert!(planned_addresses(&service("c", 8472, json!({})), &[]).is_ok());
    let tunnel = service("c", 8472, json!({"ports": [{"port": 8472, "protocol": "UDP"}]}));
    assert!(
        planned_addresses(&tunnel, &[]).unwrap_err().contains("8472/UDP is reserved by the nodes")
    );
    let git_server = service("c", 22, json!({"ports": [{"port": 22}, {"port": 443}]}));
    assert!(planned_addresses(&git_server, &[]).is_ok());
}

#[test]
fn ports_and_requested_addresses_concern_only_their_family() {
    let older = [service("a", 80, json!({}))];
    let planned = |families: &[&str], requested: &str| {
        let more = json!({"ipFamilies": families, "loadBalancerIP": requested});
        planned_addresses(&service("b", 80, more), &older)
    };

    assert_eq!(planned(&["IPv6"], "").unwrap(), "2001:db8::5");
    assert_eq!(planned(&["IPv6"], "2001:db8:0::5").unwrap(), "2001:db8::5");
    assert_eq!(planned(&["IPv6", "IPv4"], "192.168.0.1").unwrap(), "2001:db8::5");
    assert!(planned(&["IPv6"], "192.168.0.1").unwrap_err().contains("ipFamilies"));
}

#[test]
fn a_port_stays_with_the_service_that_is_served_at_it() {
    let older = service("a", 80, json!({}));
    let mut served = service("b", 80, json!({})).to_value();
    served["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.168.0.1"}]}});
    let all = [older.clone(), serde_json::from_value(served).unwrap()];
    assert!(planned_addresses(&all[0], &all).is_err());
    assert!(planned_addresses(&all[1], &all).is_ok());

    let mut external =
        service("c", 80, json!({"type": "ClusterIP", "externalIPs": ["192.168.0.1"]}));
    Arc::make_mut(&mut external).metadata.namespace = Some("other".to_owned());
    assert_eq!(planned_addresses(&older, &[external]).unwrap(), "192.168.0.2");
}

#[test]
fn the_later_of_a_node_port_and_an_external_ip_is_reported() {
    let more = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]});
    let mut node_port = service("a", 80, more);
    Arc::make_mut(&mut node_port).metadata.namespace = Some("other".to_owned());
    let external = [service("b", 30080, json!({"externalIPs": ["192.168.0.1"]}))];
    let nodes = vec![Arc::new(node("a", "192.168.0.1", "True", json!({})))];
    assert!(is_node_port(&node_port));
    assert!(conflicts::check_node_ports(&node_port, &external, &nodes).is_some());
    assert!(conflicts::check_node_ports(&node_port, &external, &[]).is_none());

    let mut own = Frontends::of(&external[0]);
    own.record.withhold(ReservationKey::new(&["frontend", "192.168.0.1", "30080/TCP"]));
    let snapshot = conflicts::Snapshot {
        services: vec![node_port],
        pods: Vec::new(),
        nodes,
        settings: Settings::default(),
        listeners: BTreeSet::new(),
        api_port: 6443,
    };
    let changes = conflicts::plan(&external[0], &own, &snapshot);
    let [Change::Event { message, .. }, Change::Patch { .. }] = changes.as_slice() else {
        panic!("expected an event and a retry");
    };
    assert!(message.contains("belongs to a Service of another namespace;"), "{message}");
}

#[test]
fn an_external_ip_that_is_served_at_a_port_of_the_host_is_written_again() {
    let annotations = json!({crate::model::host_addresses::ANNOTATION: "192.0.2.9"});
    let node = node("a", "192.168.0.1", "True", json!({"annotations": annotations}));
    let snapshot = conflicts::Snapshot {
        services: Vec::new(),
        pods: Vec::new(),
        nodes: vec![Arc::new(node)],
        settings: Settings::default(),
        listeners: BTreeSet::new(),
        api_port: 6443,
    };
    let planned = |port: i32| {
        let git = service("git", port, json!({"externalIPs": ["192.0.2.9"]}));
        conflicts::plan(&git, &Frontends::of(&git), &snapshot)
    };

    assert!(matches!(planned(22).as_slice(), [Change::Event { .. }, Change::Patch { .. }]));
    assert!(planned(2222).is_empty());
}
