//! Tests of the rule with which a stack's policy admits the clients of published ports.

use super::*;

#[test]
fn a_port_of_a_stack_is_open_to_other_pods_only_where_it_is_published() {
    let Some(cluster) = PolicyHosts::new() else { return };
    let server = cluster.pod(0, "x/server");
    let clients = [cluster.pod(0, "y/near"), cluster.pod(1, "y/far")];
    cluster.lan.service(json!({}), &[(server.ipv4(), &cluster.hosts[0])]);

    let annotations = json!({"stack.clusterd.io/own-networks": "x_default"});
    let ports = json!([{"port": 8080}, {"port": 5353, "protocol": "UDP"}]);
    let policy = json!({
        "metadata": {"namespace": "x", "name": "server", "annotations": annotations},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{"ports": ports}]}});
    cluster.lan.server.put(&NetworkPolicy::gvr(), policy);

    let mut cases = Vec::new();
    for Pod { space, .. } in &clients {
        let direct = [server.tcp(8080), server.udp(5353), format!("tcp {SERVICE}:80")];
        cases.extend(direct.map(|target| (space, target, false)));

        for Host { address, .. } in &cluster.hosts {
            let published = [format!("tcp {address}:30080"), format!("udp {address}:30053")];
            cases.extend(published.map(|target| (space, target, true)));
        }
    }
    expect(&cases);

    // These are the hop limits that would pass for that of a published port.
    for limit in 207..=210 {
        for client in &clients {
            let path = "/proc/sys/net/ipv4/ip_default_ttl";
            client.space.run(move || std::fs::write(path, limit.to_string()).unwrap());
        }
        expect(&cases);
    }
}
