//! Tests of added ServiceCIDRs: their routes on a node, and their life cycle on a real server.

use clusterd::net::options::PodNetworkBackend;
use clusterd::object::Gvr;
use serde_json::json;

use super::lan::{Host, Lan, until};
use super::namespace::command;
use super::podnet::{fetch, serve};
use super::proxy::assert_refused;
use crate::support::lan::{self as masters};
use crate::support::wait::{eventually, text};

fn routed_ranges(host: &Host) -> Vec<String> {
    let routes = host.space.run(|| command("ip route show proto 201 dev clusterd0"));
    routes.lines().filter_map(|line| Some(line.split(' ').next()?.to_owned())).collect()
}

#[test]
fn added_ranges_are_routed_unless_the_host_uses_them() {
    let Some(lan) = Lan::new(PodNetworkBackend::Vxlan) else { return };
    let put = |name: &str, range: &str| {
        let cidr = json!({"metadata": {"name": name}, "spec": {"cidrs": [range]}});
        lan.server.put(&Gvr::new("networking.k8s.io", "v1", "servicecidrs"), cidr);
    };
    for (name, range) in [
        ("kubernetes", "10.43.0.0/16"),
        ("inside", "10.43.7.0/24"),
        ("lan", "192.168.7.128/25"),
        ("pods", "10.42.200.0/24"),
        ("everything", "0.0.0.0/0"),
    ] {
        put(name, range);
    }
    let (mut first, second) = (lan.host(1), lan.host(2));
    let ((client, _), (server, address)) = (first.pod("client", &[]), second.pod("server", &[]));
    serve(&server, "0.0.0.0:8080", "web");
    put("added", "10.44.0.0/24");
    lan.service(json!({"clusterIP": "10.44.0.5"}), &[(address, &second)]);
    until(["10.43.0.0/16", "10.44.0.0/24"].map(String::from).to_vec(), || routed_ranges(&first));
    until(Some("web to 10.42.1.1".to_owned()), || fetch(&first.space, "10.44.0.5:80").ok());
    assert!(fetch(&client, "10.44.0.5:80").unwrap().starts_with("web to 10.42.1."));
    assert_refused(fetch(&client, "10.44.0.6:80"));
    first.stop();
    put("added", "10.45.0.0/24");
    first.start(&lan);
    until(["10.43.0.0/16", "10.45.0.0/24"].map(String::from).to_vec(), || routed_ranges(&first));
}

#[test]
fn a_deleted_range_stays_while_a_service_uses_it() {
    let Some(lan) = masters::Lan::start(1) else { return };
    let master = &lan.masters[0];
    let readiness = |name: &str| {
        let cidr = master.json(&format!("get servicecidr {name}"));
        let ready = &cidr["status"]["conditions"][0];
        json!([
            cidr["metadata"]["finalizers"][0],
            ready["status"],
            ready["reason"] == "Terminating"
        ])
    };
    let wait_for = |name: &str, status: &str| {
        let expected =
            json!(["networking.k8s.io/service-cidr-finalizer", status, status == "False"]);
        eventually(&format!("Ready of {name} is {status}"), || {
            (readiness(name) == expected).then_some(())
        });
    };
    let create = |object: serde_json::Value| {
        std::fs::write(master.path("object.json"), object.to_string()).unwrap();
        text(&master.run(&format!("ctl create -f {}", master.path("object.json").display())))
    };
    let add_range = |name: &str, range: &str| {
        let output = create(json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
            "metadata": {"name": name}, "spec": {"cidrs": [range]}}));
        assert!(output.contains("created") && !output.contains("Warning"), "{output}");
        wait_for(name, "True");
    };
    let add_service = |name: &str, address: &str| {
        create(json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"clusterIP": address, "ports": [{"port": 80}]}}))
    };
    wait_for("kubernetes", "True");
    for (name, range, address) in
        [("a", "10.44.0.0/24", "10.44.0.5"), ("b", "10.45.0.0/24", "10.45.0.5")]
    {
        add_range(name, range);
        assert!(add_service(name, address).contains("created"));
        master.must(&format!("ctl delete servicecidr {name} --wait=false"));
        wait_for(name, "False");
    }
    assert!(add_service("late", "10.44.0.6").contains("does not match the current range"));
    master.must("ctl delete service a");
    add_range("wider", "10.45.0.0/16");
    eventually("both ranges are gone", || {
        (master.json("get servicecidrs")["items"].as_array()?.len() == 2).then_some(())
    });
    assert_eq!(master.json("get service b")["spec"]["clusterIP"], "10.45.0.5");
}

#[test]
fn only_the_subresource_writes_the_status_of_a_range() {
    let Some(lan) = masters::Lan::start(1) else { return };
    let master = &lan.masters[0];
    let condition = json!({"type": "Forged", "status": "True", "reason": "Test", "message": "",
        "lastTransitionTime": "2030-01-01T00:00:00Z"});
    let mut range = json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
        "metadata": {"name": "added"}, "spec": {"cidrs": ["10.44.0.0/24"]},
        "status": {"conditions": [condition]}});

    for (step, verb) in [("first", "create"), ("second", "apply --server-side")] {
        range["metadata"]["labels"] = json!({step: "done"});
        let path = master.path("range.json");
        std::fs::write(&path, range.to_string()).unwrap();
        master.must(&format!("ctl {verb} -f {}", path.display()));

        let stored = master.json("get servicecidr added");
        assert_eq!(stored["metadata"]["labels"][step], "done");
        assert!(!stored.to_string().contains("Forged"), "{stored}");
    }
}
