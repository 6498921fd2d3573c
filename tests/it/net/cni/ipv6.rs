//! The reference plug-ins in an IPv6 cluster and in one with both families.

use std::net::TcpStream;

use serde_json::json;

use super::server::{NODE_IPV6, Server, with_server};
use super::{check_other_source_is_dropped, check_policy, connects, service, until};
use crate::net::namespace::{command, has_ipv6};
use crate::net::podnet::{fetch, serve};
use crate::support::cluster::NODE_IP;

const SERVICE: &str = "[fd00:43::101]:80";

#[test]
fn a_bridge_carries_both_families() {
    if !has_ipv6() {
        return;
    }

    with_server("dual", |server| {
        server.set(&[
            ("node-ip", &format!("{NODE_IPV6},{NODE_IP}")),
            ("cluster-cidr", "fd00:42::/56,10.42.0.0/16"),
            ("service-cidr", "fd00:43::/112,10.43.0.0/16"),
        ]);
        let plugins = json!([{"type": "bridge", "isGateway": true, "ipMasq": true},
            {"type": "portmap", "capabilities": {"portMappings": true}}]);
        server.configure_with_routes(plugins, json!([{"dst": "fd00::/16"}, {"dst": "10.0.0.0/8"}]));

        check_traffic(server, &[format!("{NODE_IP}:8081"), format!("[{NODE_IPV6}]:8081")]);
    });
}

#[test]
fn ptp_carries_only_ipv6() {
    if !has_ipv6() {
        return;
    }

    with_server("ipv6", |server| {
        command("ip -4 address flush dev out");
        server.set(&[
            ("node-ip", NODE_IPV6),
            ("cluster-cidr", "fd00:42::/56"),
            ("service-cidr", "fd00:43::/112"),
        ]);
        server.configure_with_routes(json!([{"type": "ptp"}]), json!([{"dst": "fd00::/16"}]));

        check_traffic(server, &[format!("[{NODE_IPV6}]:8081")]);
    });
}

/// `host_ports` has an entry for each family.
fn check_traffic(server: &mut Server, host_ports: &[String]) {
    command(&format!("ip address add {NODE_IPV6}/64 dev out nodad"));
    command("ip6tables -P FORWARD DROP");
    server.start("");
    server.wait_for_output("get nodes -o yaml", "podCIDR:");

    let mut web = server.pod("web");
    web["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 8081}]);
    for object in [web, server.pod("client"), service("web", "fd00:43::101")] {
        server.create(&object);
    }

    let web = server.wait_for_pod("web");
    let client = server.wait_for_pod("client");
    assert_eq!(server.allocated(), 2 * host_ports.len());

    serve(&web.space, "[::]:80", "web");
    let targets = [host_ports, &[SERVICE.to_owned(), format!("[{}]:80", web.address)]].concat();
    for target in &targets {
        until(target, || connects(&client, target));
    }
    server.wait_for_output("exec client -- /sample get http://web:8080/", "web");
    assert_eq!(fetch(&client.space, SERVICE).unwrap(), format!("web to {}", client.address));
    TcpStream::connect(SERVICE).expect("the host reaches a Service");

    // Neighbour discovery has to pass the policy.
    client.space.run(|| command("ip -6 neighbour flush all"));
    check_policy(server, &client, &targets);
    check_other_source_is_dropped(&client, &web, "fd00:42::200");

    server.uninstall();
    assert_eq!(server.allocated(), 0);
    assert!(!command("nft list tables").contains("clusterd"));
}
