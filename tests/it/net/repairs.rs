//! Tests that a node restores what other programs change on its host.

use std::collections::BTreeSet;

use clusterd::net::options::PodNetworkBackend;
use clusterd::object::Gvr;
use serde_json::json;

use super::dual_stack::{Pod, wait_for_routes};
use super::lan::{Families, Host, Lan, until};

/// The messages of the events about repairs.
fn repairs(lan: &Lan) -> String {
    let events = lan.server.all(&Gvr::new("", "v1", "events"));
    let repairs = events.iter().filter(|event| event["reason"] == "HostNetworkRepaired");
    repairs.map(|event| event["message"].to_string()).collect()
}

fn routes_and_neighbours(host: &Host) -> BTreeSet<String> {
    let commands = ["ip route show table all proto 201", "ip neigh show nud permanent"];
    let output = commands.map(|command| host.space.command(command)).join("\n");
    output.lines().map(|line| line.trim().to_owned()).collect()
}

#[test]
fn links_addresses_routes_and_neighbours_are_restored() {
    let Some(lan) = Lan::with_families(PodNetworkBackend::Vxlan, Families::V4V6) else { return };
    let added = json!({"metadata": {"name": "added"}, "spec": {"cidrs": ["10.44.0.0/24"]}});
    lan.server.put(&Gvr::new("networking.k8s.io", "v1", "servicecidrs"), added);

    let host = lan.host(1);
    let other = lan.host(2);
    let local = Pod::start(&host, "local");
    let remote = Pod::start(&other, "remote");

    remote.reach(&local);
    until(true, || host.space.command("ip route").contains("10.44.0.0/24"));
    until(false, || host.space.command("ip route show table all").contains("linkdown"));
    let intact = routes_and_neighbours(&host);

    for damage in [
        "ip route flush proto 201",
        "ip -6 route flush proto 201",
        "ip route del unreachable 10.42.0.0/16",
        "ip route replace 10.43.0.0/16 dev up0",
        "ip link del clusterd0",
        "ip link set cld0a2a0102 down",
        "ip link del cld0a2a0102",
        "ip address flush dev cld0a2a0102",
        "ip neigh del 10.42.1.2 dev cld0a2a0102",
        "ip -6 neigh flush dev clusterd-vxlan nud permanent",
        "bridge fdb del 06:58:c0:a8:07:02 dev clusterd-vxlan",
        "ip link del clusterd-vxlan",
    ] {
        println!("{damage}");
        host.space.command(damage);
        until(intact.clone(), || routes_and_neighbours(&host));
        remote.reach(&local);
    }

    for part in ["local pods", "Services", "pod range", "other nodes", "clusterd0"] {
        until(true, || repairs(&lan).contains(part));
    }
}

#[test]
fn forwarding_is_restored_and_ordinary_changes_are_no_repairs() {
    let Some(lan) = Lan::with_families(PodNetworkBackend::Vxlan, Families::V6V4) else { return };
    let mut host = lan.host(1);
    let _kept = Pod::start(&host, "kept");
    host.stop();
    host.start(&lan);

    lan.register(2);
    lan.register(3);
    wait_for_routes(&host, 4);
    lan.delete_node(&host, "node-3");
    wait_for_routes(&host, 2);

    let _detached = Pod::start(&host, "detached");
    host.detach("detached");
    drop(host.pod_ips("ended", &[]));

    host.space.set_sysctl("ipv6/conf/all/forwarding", 0);
    until(true, || repairs(&lan).contains("Restored net.ipv6.conf.all.forwarding=1 after"));
    assert_eq!(host.space.sysctl("ipv6/conf/all/forwarding"), 1);
    assert_eq!(repairs(&lan).matches("Restored").count(), 1, "{}", repairs(&lan));

    host.space.set_sysctl("ipv4/ip_forward", 0);
    until(1, || host.space.sysctl("ipv4/ip_forward"));
}

#[test]
fn running_pods_follow_the_mtu_and_keep_their_own_routes() {
    let Some(lan) = Lan::new(PodNetworkBackend::Vxlan) else { return };
    let host = lan.host(1);
    let (pod, _) = host.pod("pod", &[]);
    pod.command("ip route del default");

    host.space.command("ip link set up0 mtu 1400");
    until(true, || repairs(&lan).contains("MTU"));
    assert!(pod.command("ip link show eth0").contains("mtu 1350 "));
    assert!(!pod.command("ip route").contains("default"));
}

#[test]
fn direct_routes_return_with_the_address_of_the_node() {
    let Some(lan) = Lan::new(PodNetworkBackend::HostGw) else { return };
    lan.register(2);
    let host = lan.host(1);
    wait_for_routes(&host, 1);

    host.space.command("ip address del 192.168.7.1/24 dev up0");
    wait_for_routes(&host, 0);
    host.space.command("ip address add 192.168.7.1/24 dev up0");
    wait_for_routes(&host, 1);
}
