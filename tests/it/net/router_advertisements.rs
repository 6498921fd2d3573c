//! Tests that a host keeps following its IPv6 routers while it forwards, and follows no container.
//!
//! The routers are namespaces that have no other link, so the default routes lead nowhere.

use std::net::SocketAddrV6;

use clusterd::net::options::PodNetworkBackend;
use socket2::{Domain, Protocol, Socket, Type};

use super::lan::{Families, Host, Lan, until};
use super::namespace::Namespace;
use crate::support::process::{CLUSTERD, test_command};

const LIFETIME_SECONDS: u16 = 1800;

/// Sends a router advertisement from `fe80::99` on the namespace's `eth0`.
fn advertise(router: &Namespace, lifetime_seconds: u16) {
    router.command("ip addr replace fe80::99/64 dev eth0 nodad");
    let link = router.command("ip -o link show eth0");
    let index: u32 = link.split(':').next().unwrap().parse().unwrap();
    let address = |text: &str| SocketAddrV6::new(text.parse().unwrap(), 0, 0, index);

    let socket =
        router.run(|| Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6)).unwrap());
    socket.bind(&address("fe80::99").into()).unwrap();
    socket.set_multicast_hops_v6(255).unwrap();
    socket.set_multicast_loop_v6(false).unwrap();

    let [high, low] = lifetime_seconds.to_be_bytes();
    let message = [134, 0, 0, 0, 64, 0, high, low, 0, 0, 0, 0, 0, 0, 0, 0];
    socket.send_to(&message, &address("ff02::1").into()).unwrap();
}

/// Returns a namespace at the other end of the host's new link `name`.
fn plug(host: &Host, name: &str) -> Namespace {
    let other = Namespace::new().unwrap();
    let id = other.thread_id();
    host.space.command(&format!("ip link add {name} up type veth peer name eth0 netns {id}"));
    other.command("ip link set eth0 up");
    other
}

fn has_default_route(host: &Host, link: &str) -> bool {
    !host.space.command(&format!("ip -6 route show default dev {link}")).is_empty()
}

/// Advertises until the host has learned the default route, or with a lifetime of 0 has dropped it.
fn assert_followed(host: &Host, link: &str, router: &Namespace, lifetime_seconds: u16) {
    until(lifetime_seconds > 0, || {
        advertise(router, lifetime_seconds);
        has_default_route(host, link)
    });
}

/// Advertises until the host has received an advertisement on `link`, and checks that it has no effect.
fn assert_ignored(host: &Host, link: &str, sender: &Namespace) {
    until(true, || {
        advertise(sender, LIFETIME_SECONDS);
        let counters = host.space.command(&format!("cat /proc/net/dev_snmp6/{link}"));
        let mut lines = counters.lines();
        lines.find_map(|line| line.strip_prefix("Icmp6InRouterAdvertisements")).unwrap().trim()
            != "0"
    });
    assert!(!has_default_route(host, link), "{link}");
}

#[test]
fn forwarding_keeps_learned_routes_and_later_links_learn_too() {
    let Some(lan) = Lan::with_families(PodNetworkBackend::Vxlan, Families::V6) else { return };
    let mut host = lan.stopped_host(1);
    let router = plug(&host, "wan");
    assert_followed(&host, "wan", &router, LIFETIME_SECONDS);

    host.start(&lan);
    assert_eq!(host.space.sysctl("ipv6/conf/all/forwarding"), 1);
    assert!(has_default_route(&host, "wan"));
    assert_followed(&host, "wan", &router, 0);
    assert_followed(&host, "eth1", &plug(&host, "eth1"), LIFETIME_SECONDS);

    // A bridge on the uplink, made while the process is down.
    host.stop();
    let router = plug(&host, "eth2");
    host.space.command("ip link add br0 up type bridge");
    host.space.command("ip link set eth2 master br0");
    host.start(&lan);
    assert_followed(&host, "br0", &router, LIFETIME_SECONDS);
}

#[test]
fn containers_and_static_links_give_the_host_no_route() {
    let Some(lan) = Lan::with_families(PodNetworkBackend::Vxlan, Families::V6) else { return };
    let mut host = lan.stopped_host(1);
    let router = plug(&host, "eth0");
    host.space.set_sysctl("ipv6/conf/eth0/accept_ra", 0);

    let bridges = ["docker0", "cni0"];
    let containers = bridges.map(|bridge| {
        let container = plug(&host, &format!("p-{bridge}"));
        host.space.command(&format!("ip link add {bridge} up type bridge"));
        host.space.command(&format!("ip link set p-{bridge} master {bridge}"));
        container
    });

    host.start(&lan);
    assert_ignored(&host, "eth0", &router);
    for (bridge, container) in bridges.iter().zip(&containers) {
        assert_ignored(&host, bridge, container);
    }

    // A pod is ignored even with this default, and without our rules.
    host.space.set_sysctl("ipv6/conf/default/accept_ra", 2);
    let (pod, _) = host.pod_ips("pod", &[]);
    host.stop();
    host.space.command("nft flush ruleset");
    assert_ignored(&host, "cldfd4300000002", &pod);
    assert_eq!(host.space.sysctl("ipv6/conf/cldfd4300000002/accept_redirects"), 0);
}

#[test]
fn a_router_and_an_ipv4_cluster_keep_their_settings() {
    for (families, forwarding) in [(Families::V6, 1), (Families::V4, 0)] {
        let Some(mut lan) = Lan::with_families(PodNetworkBackend::Vxlan, Families::V4V6) else {
            return;
        };
        lan.families = families;
        let mut host = lan.stopped_host(1);
        let _router = plug(&host, "eth0");
        host.space.set_sysctl("ipv6/conf/all/forwarding", forwarding);

        host.start(&lan);
        let _pod = host.pod_ips("pod", &[]);
        assert_eq!(host.space.sysctl("ipv6/conf/eth0/accept_ra"), 1);
        assert_eq!(host.space.sysctl("ipv6/conf/all/forwarding"), forwarding);
    }
}

/// Returns what `clusterd check` reports about a running dual-stack node on this host.
fn check_dual_stack(host: &Namespace) -> String {
    // The lock of the store makes `check` take the host for a running master.
    let data = tempfile::tempdir().unwrap();
    let state = data.path().join("store/state");
    std::fs::create_dir_all(&state).unwrap();
    let lock = std::fs::File::create(state.join("LOCK")).unwrap();
    rustix::fs::fcntl_lock(&lock, rustix::fs::FlockOperation::LockExclusive).unwrap();

    let output = host.run(move || {
        test_command(&*CLUSTERD)
            .args(["check", "--docker-host=unix:///nonexistent"])
            .arg("--cluster-cidr=10.42.0.0/16,fd00:42::/56")
            .arg("--service-cidr=10.43.0.0/16,fd00:43::/112")
            .arg("--data-dir")
            .arg(data.path())
            .output()
            .unwrap()
    });
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn check_advises_ipv6_forwarding_only_once_the_node_uses_ipv6() {
    for (families, expected) in [
        (Families::V4, "IPv6 forwarding is disabled; the node enables it at startup"),
        (Families::V4V6, "IPv6 forwarding is disabled on a running node"),
    ] {
        let Some(mut lan) = Lan::with_families(PodNetworkBackend::Vxlan, Families::V4V6) else {
            return;
        };
        lan.families = families;

        // The host keeps its routes, and no longer repairs the setting.
        let mut host = lan.host(1);
        host.stop();
        host.space.set_sysctl("ipv6/conf/all/forwarding", 0);

        let report = check_dual_stack(&host.space);
        assert!(report.contains(expected), "{report}");
    }
}
