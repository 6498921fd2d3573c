//! Tests of pod links and of routes between hosts in IPv6 and dual-stack clusters.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use clusterd::net::options::PodNetworkBackend;
use clusterd::net::{inventory, uninstall};

use super::hosts::{echo, transfer};
use super::lan::{Families, Host, Lan, until};
use super::namespace::Namespace;
use super::podnet::{fetch, serve};

/// A pod that answers on port 80.
pub struct Pod {
    space: Namespace,
    ips: Vec<IpAddr>,
}

impl Pod {
    pub fn start(host: &Host, uid: &str) -> Self {
        // As Docker leaves a sandbox.
        let space = Namespace::new().unwrap();
        space.set_sysctl("ipv6/conf/all/disable_ipv6", 1);

        let ips = host.attach_ips(&space, uid, &[]);
        serve(&space, "[::]:80", "pod");
        Self { space, ips }
    }

    /// Waits until `other` answers in each family that both have, and sees this pod's address.
    pub fn reach(&self, other: &Self) {
        for (from, to) in self.ips.iter().zip(&other.ips) {
            let to = SocketAddr::new(*to, 80).to_string();
            until(Some(format!("pod to {from}")), || fetch(&self.space, &to).ok());
        }
    }
}

fn parse(addresses: &[&str]) -> Vec<IpAddr> {
    addresses.iter().map(|address| address.parse().unwrap()).collect()
}

/// Waits until a host has this many routes to other nodes.
pub fn wait_for_routes(host: &Host, count: usize) {
    until(count, || host.space.command("ip route show table all proto 201").matches("via").count());
}

fn check_traffic(hosts: &[Host; 2], families: Families, mtu: u32) {
    let one = Pod::start(&hosts[0], "one");
    let two = Pod::start(&hosts[1], "two");
    assert_eq!(two.ips, parse(&families.select("10.42.2.2", "fd00:42:0:2::2")));
    let link = one.space.command("ip link show eth0");
    assert!(link.contains(&format!("mtu {mtu} ")), "{link}");

    wait_for_routes(&hosts[0], two.ips.len());
    one.reach(&two);
    two.reach(&one);

    for (ip, gateway) in two.ips.iter().zip(families.select("10.42.1.1", "fd00:42:0:1::1")) {
        let answer = fetch(&hosts[0].space, SocketAddr::new(*ip, 80).to_string());
        assert_eq!(answer.unwrap(), format!("pod to {gateway}"));

        echo(&two.space, (*ip, 7).into());
        transfer(&one.space, (*ip, 7).into());
    }

    for unallocated in families.select("10.42.9.9:80", "[fd00:42:0:9::9]:80") {
        let error = fetch(&hosts[0].space, unallocated).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::HostUnreachable, "{error}");
    }
}

#[test]
fn vxlan_carries_either_family_over_either() {
    for (families, underlay, mtu) in [
        (Families::V6, Families::V6, 1430),
        (Families::V4V6, Families::V6, 1430),
        (Families::V6V4, Families::V4, 1450),
    ] {
        let Some(mut lan) = Lan::with_families(PodNetworkBackend::Vxlan, families) else { return };
        lan.underlay = underlay;
        check_traffic(&[lan.host(1), lan.host(2)], families, mtu);
    }
}

#[test]
fn host_gw_routes_both_families_also_with_an_address_from_dhcp() {
    let Some(lan) = Lan::with_families(PodNetworkBackend::HostGw, Families::V6V4) else { return };
    let mut first = lan.stopped_host(1);
    first.space.command("ip addr del fd00:7::1/64 dev up0");
    first.space.command("ip addr add fd00:7::1/128 dev up0 nodad");
    first.space.command("ip route add fd00:7::/64 dev up0");

    first.start(&lan);
    check_traffic(&[first, lan.host(2)], Families::V6V4, 1500);
}

#[test]
fn hosts_with_a_small_mtu_and_ipv6_turned_off_run_ipv6_pods() {
    let Some(mut lan) = Lan::with_families(PodNetworkBackend::Vxlan, Families::V6) else { return };
    lan.underlay = Families::V4;

    let mut hosts = [lan.stopped_host(1), lan.stopped_host(2)];
    for host in &mut hosts {
        host.space.set_sysctl("ipv6/conf/all/disable_ipv6", 1);
        host.space.command("ip link set up0 mtu 1280");
        host.start(&lan);
    }

    check_traffic(&hosts, Families::V6, 1280);
    assert_eq!(hosts[0].space.sysctl("ipv6/conf/up0/disable_ipv6"), 1);
}

#[test]
fn pods_keep_their_addresses_even_if_the_lease_files_are_lost() {
    for families in [Families::V6, Families::V6V4] {
        let Some(lan) = Lan::with_families(PodNetworkBackend::Vxlan, families) else { return };
        let mut host = lan.host(1);
        let old = Pod::start(&host, "old");

        host.stop();
        std::fs::remove_dir_all(host.data.path()).unwrap();
        host.start(&lan);
        let new = Pod::start(&host, "new");
        assert_eq!(host.attach_ips(&old.space, "old", &[]), old.ips);
        assert_eq!(host.runtime.block_on(host.pod_network().list()), ["old", "new"]);

        new.reach(&old);
        assert_eq!(fetch(&new.space, "[::1]:80").unwrap(), "pod to ::1");
        assert_eq!(counter(&new.space, "Icmp6OutNeighborSolicits"), 0);

        // The gateway address goes with the pod's link, but stays on the others.
        host.detach("old");
        assert_eq!(std::fs::read_dir(host.data.path()).unwrap().count(), new.ips.len());
        let route = host.space.command("ip -6 route show fd00:43::/112");
        assert!(route.contains("src fd00:42:0:1::1"), "{route}");

        host.stop();
        assert!(host.space.run(|| inventory().unwrap()).contains(&"route fd00:42::/56".into()));
        host.space.run(|| uninstall().unwrap());
        assert_eq!(host.space.run(|| inventory().unwrap()), Vec::<String>::new());
        assert!(!host.space.command("ip -6 route show").contains("fd00:4"));
    }
}

fn counter(space: &Namespace, name: &str) -> u64 {
    let all = space.command("cat /proc/net/snmp6");
    all.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().parse().unwrap()
}

#[test]
fn a_running_cluster_gains_its_second_family() {
    for (before, after) in [(Families::V4, Families::V4V6), (Families::V6, Families::V6V4)] {
        let Some(mut lan) = Lan::with_families(PodNetworkBackend::Vxlan, after) else { return };
        lan.families = before;
        let mut hosts = [lan.host(1), lan.host(2)];
        let old = Pod::start(&hosts[0], "old");

        // The first host learns the family before its Node has the pod CIDR, and the second afterwards.
        lan.families = after;
        hosts[0].stop();
        hosts[0].start(&lan);
        assert_eq!(Pod::start(&hosts[0], "early").ips.len(), 1);
        lan.register(1);
        lan.register(2);
        wait_for_routes(&hosts[0], 2);
        until(2, || {
            hosts[0].detach("probe");
            Pod::start(&hosts[0], "probe").ips.len()
        });

        let new = Pod::start(&hosts[0], "new");
        let single = Pod::start(&hosts[1], "single");
        assert_eq!(single.ips.len(), 1);
        new.reach(&single);

        hosts[1].stop();
        hosts[1].start(&lan);
        let remote = Pod::start(&hosts[1], "remote");
        assert_eq!([new.ips.len(), remote.ips.len()], [2, 2]);
        remote.reach(&new);

        assert_eq!(hosts[0].attach_ips(&old.space, "old", &[]), old.ips);
        remote.reach(&old);
    }
}

#[test]
fn routes_are_repaired_and_follow_the_mode_and_the_underlay() {
    let Some(mut lan) = Lan::with_families(PodNetworkBackend::HostGw, Families::V6V4) else {
        return;
    };
    let mut hosts = [lan.host(1), lan.host(2)];
    let one = Pod::start(&hosts[0], "one");
    let two = Pod::start(&hosts[1], "two");

    lan.mode = PodNetworkBackend::Vxlan;
    for host in &mut hosts {
        host.stop();
        host.start(&lan);
    }
    hosts[0].attach_ips(&one.space, "one", &[]);
    hosts[1].attach_ips(&two.space, "two", &[]);

    for damage in ["ip route del fd00:42:0:2::/64", "ip link set clusterd-vxlan down"] {
        hosts[0].space.command(damage);
        wait_for_routes(&hosts[0], 2);
        one.reach(&two);
    }

    lan.underlay = Families::V4;
    lan.register(1);
    lan.register(2);
    for host in &hosts {
        until(true, || host.space.command("ip route").contains("via 192.168.7."));
        wait_for_routes(host, 2);
    }
    one.reach(&two);

    lan.register(3);
    wait_for_routes(&hosts[0], 4);
    lan.delete_node(&hosts[0], "node-3");
    wait_for_routes(&hosts[0], 2);
}

#[test]
fn a_pod_sends_only_from_its_own_address() {
    let Some(mut lan) = Lan::with_families(PodNetworkBackend::Vxlan, Families::V6) else { return };
    lan.underlay = Families::V6V4;
    let host = lan.host(1);
    host.space.set_sysctl("ipv4/conf/all/rp_filter", 0);
    let pod = Pod::start(&host, "pod");
    let _other = Pod::start(&host, "other");
    let server = host.space.run(|| UdpSocket::bind("[::]:9000").unwrap());

    for line in [
        "ip addr add fd00:42:0:1::3/128 dev eth0 nodad",
        "ip addr add fd00:7::9/128 dev eth0 nodad",
        "ip addr add 192.168.7.9/24 dev eth0",
        "ip neigh add 192.168.7.1 lladdr 0e:58:00:00:00:02 dev eth0",
    ] {
        pod.space.command(line);
    }

    for (from, to) in [
        ("fd00:42:0:1::3", "fd00:7::1"),
        ("fd00:7::9", "fd00:7::1"),
        ("192.168.7.9", "192.168.7.1"),
        ("fd00:42:0:1::2", "fd00:7::1"),
    ] {
        pod.space
            .run(move || UdpSocket::bind((from, 0)).unwrap().send_to(b"x", (to, 9000)).unwrap());
    }

    server.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let (_, first_sender) = server.recv_from(&mut [0; 1]).unwrap();
    assert_eq!(first_sender.ip(), pod.ips[0]);
}
