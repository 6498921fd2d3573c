//! Floating addresses, as a client on the hosts' network sees them.

use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;

use super::{WAIT_TIMEOUT, pod};
use crate::net::namespace::{command, has_ipv6};
use crate::support::cluster::DevCluster;
use crate::support::lan::{Lan, Master};
use crate::support::process::{output, test_command};
use crate::support::wait::{eventually, text};

const API_ADDRESS: &str = "10.96.8.100";
const API_IPV6_ADDRESS: &str = "fd00:96::100";
const INGRESS_ADDRESS: &str = "10.97.0.201";
const POOL_ADDRESS: &str = "10.97.0.210";

fn has_api_address(master: &Master) -> bool {
    let listed = master.space.run(|| output(test_command("ip").args(["-4", "-o", "address"])));
    listed.unwrap().contains(&format!("{API_ADDRESS}/32"))
}

/// Waits until exactly one of `masters` has the API's address, and a client reaches the API there.
fn api_owner(lan: &Lan, masters: &[usize]) -> usize {
    let kubeconfig = lan.masters[0].path("kubeconfig");
    let text = std::fs::read_to_string(&kubeconfig).unwrap();
    assert!(text.contains(&format!("server: https://{API_ADDRESS}:6443")));

    let authority = lan.masters[0].path("ca.pem");
    std::fs::write(&authority, lan.masters[0].access().authority).unwrap();

    eventually("one master answers at the address", || {
        let mut curl = Command::new("curl");
        curl.args(["-fsS", "--noproxy", "*", "--max-time", "2", "--cacert"]).arg(&authority);
        curl.arg(format!("https://{API_ADDRESS}:6443/readyz"));
        lan.client.run(move || output(&mut curl)).ok()?;

        let owners = masters.iter().filter(|index| has_api_address(&lan.masters[**index]));
        let owners: Vec<usize> = owners.copied().collect();
        (owners.len() == 1).then(|| owners[0])
    })
}

fn all_but(excluded: usize) -> Vec<usize> {
    (0..3).filter(|index| *index != excluded).collect()
}

#[test]
fn the_api_address_waits_for_a_foreign_owner_and_leaves_a_failed_master() {
    let Some(mut lan) = Lan::new(3) else { return };
    let flag = format!("--api-vip {API_ADDRESS}");
    lan.client.run(|| command(&format!("ip address add {API_ADDRESS}/32 dev cable")));

    lan.masters[0].start(&flag);
    eventually("the conflict is logged", || {
        let log = std::fs::read_to_string(lan.masters[0].path("log")).unwrap();
        log.contains("already in use by the machine with the MAC address").then_some(())
    });
    assert!(!has_api_address(&lan.masters[0]));

    lan.client.run(|| command(&format!("ip address del {API_ADDRESS}/32 dev cable")));
    lan.masters[0].ready();
    let (first, others) = lan.masters.split_first_mut().unwrap();
    for master in others {
        let file = master.path("token");
        std::fs::write(&file, first.must("token create --master")).unwrap();
        let join = format!("--join https://{API_ADDRESS}:6443 --token-file {}", file.display());
        master.start(&format!("{flag} {join}"));
        master.ready();
    }

    // The kernel of a frozen master removes the address.
    let frozen = api_owner(&lan, &[0, 1, 2]);
    lan.masters[frozen].signal(Signal::STOP);
    api_owner(&lan, &all_but(frozen));
    assert!(!has_api_address(&lan.masters[frozen]));
    lan.masters[frozen].signal(Signal::CONT);

    // A master without a quorum gives way, although it still answers ARP.
    let deaf = api_owner(&lan, &[0, 1, 2]);
    lan.masters[deaf].drop_incoming();
    let owner = api_owner(&lan, &[0, 1, 2]);
    assert_ne!(owner, deaf);

    // Once it gets answers to its own requests, it reports its store through the others.
    lan.masters[deaf].space.command("nft insert rule inet chaos hear tcp sport 6443 accept");
    wait_for_event(&lan.masters[owner], "StoreUnavailable");
}

fn wait_for_event(master: &Master, reason: &str) {
    eventually(&format!("there is the event {reason}"), || {
        text(&master.run("ctl get events")).contains(reason).then_some(())
    });
}

#[test]
fn an_unplugged_master_gives_up_the_address_until_it_has_a_carrier() {
    let Some(mut lan) = Lan::new(1) else { return };
    lan.masters[0].start(&format!("--api-vip {API_ADDRESS}"));
    lan.masters[0].ready();
    api_owner(&lan, &[0]);

    let master = &lan.masters[0];
    lan.set_carrier(master, false);
    eventually("the reason is logged", || {
        let log = std::fs::read_to_string(master.path("log")).unwrap();
        log.contains("cable has no carrier").then_some(())
    });
    assert!(!has_api_address(master));

    // The client on that host falls back to the master's own address.
    let get = format!("ctl --kubeconfig {} get --raw /readyz", master.path("kubeconfig").display());
    assert_eq!(master.must(&get).trim(), "ok");

    lan.set_carrier(master, true);
    api_owner(&lan, &[0]);

    master.space.command(&format!("ip address del {API_ADDRESS}/32 dev cable"));
    wait_for_event(master, "FloatingAddressRepaired");
    assert!(has_api_address(master));
}

fn has_ipv6_api_address(master: &Master) -> bool {
    master.space.run(|| command("ip -6 -o address").contains(API_IPV6_ADDRESS))
}

#[test]
fn an_ipv6_address_moves_without_a_quorum_and_is_no_source() {
    let Some(mut lan) = Lan::new(2).filter(|_| has_ipv6()) else { return };
    lan.client.run(|| command("ip address add fd00:96::200/64 dev cable nodad"));
    for master in &mut lan.masters {
        master.address = format!("fd00:96::{}", master.number);
        let add = format!("ip address add {}/64 dev cable nodad", master.address);
        master.space.run(|| command("ip -4 address flush dev cable"));
        master.space.run(move || command(&add));
    }

    let cidrs = "--cluster-cidr fd00:42::/56 --service-cidr fd00:43::/112";
    let flags = format!("{cidrs} --api-vip {API_IPV6_ADDRESS}");
    lan.masters[0].start(&flags);
    lan.masters[0].ready();

    let token = lan.masters[1].path("token");
    std::fs::write(&token, lan.masters[0].must("token create --master")).unwrap();
    let join = format!("--join https://[{API_IPV6_ADDRESS}]:6443 --token-file {}", token.display());
    lan.masters[1].start(&format!("{flags} {join}"));
    lan.masters[1].ready();

    let owner = eventually("one master has the address", || {
        let mut owners = lan.masters.iter().filter(|master| has_ipv6_api_address(master));
        owners.next().filter(|_| owners.next().is_none())
    });
    let route = owner.space.run(|| command("ip route get fd00:96::101"));
    assert!(route.contains(&format!("src {} ", owner.address)), "{route}");

    let api = SocketAddr::new(API_IPV6_ADDRESS.parse().unwrap(), 6443);
    let connect = move || TcpStream::connect_timeout(&api, Duration::from_millis(300)).ok();
    eventually("the owner answers", || lan.client.run(connect));

    owner.space.run(|| command("ip link set cable down"));
    eventually("the other master answers", || lan.client.run(connect));
}

impl DevCluster {
    fn wait_for_page(&self, address: &str, pod: &str) {
        eventually(&format!("{pod} answers at {address}"), || {
            let mut curl = self.command();
            curl.args(["client", "curl", "-fsS", "--noproxy", "*", "--max-time", "2", address]);
            output(&mut curl).ok().filter(|page| page.contains(pod))
        });
    }

    fn has_address(&self, host: &str, address: &str) -> bool {
        self.script(&["exec", host, "ip", "-4", "-o", "address"]).contains(&format!("{address}/32"))
    }
}

#[test]
fn the_addresses_of_a_site_follow_its_pods_and_outlive_the_master() {
    let config = format!("ingress-vip: {INGRESS_ADDRESS}\nload-balancer-pool: {POOL_ADDRESS}\n");
    let Some(cluster) = DevCluster::start("floating", "2", &config) else { return };

    cluster.apply(&[pod("near", "host1")]);
    cluster.apply(&[json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"type": "LoadBalancer", "externalTrafficPolicy": "Local",
            "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]}})]);
    cluster.apply(&[json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}})]);
    cluster.wait_for_page(POOL_ADDRESS, "near");
    cluster.wait_for_page(INGRESS_ADDRESS, "near");

    let published =
        "get service,ingress web -o jsonpath={.items[*].status.loadBalancer.ingress[*].ip}";
    assert_eq!(cluster.ctl(published), format!("{POOL_ADDRESS} {INGRESS_ADDRESS}"));

    cluster.apply(&[pod("far", "host2")]);
    cluster.ctl(&format!("wait pod/far --for=condition=Ready --timeout={WAIT_TIMEOUT}"));
    cluster.wait_for_page(INGRESS_ADDRESS, "far");
    assert!(cluster.has_address("host1", POOL_ADDRESS));

    // The agent takes over by itself, since the only master is gone.
    cluster.script(&["cut", "host1", "--silent"]);
    cluster.wait_for_page(POOL_ADDRESS, "far");
    cluster.wait_for_page(INGRESS_ADDRESS, "far");

    cluster.script(&["heal", "host1"]);
    eventually("the Service is deleted", || cluster.try_ctl("delete service web").ok());
    eventually("one address has one owner, and the other has none", || {
        let hosts = ["host1", "host2"].into_iter();
        let owners =
            |address| hosts.clone().filter(|host| cluster.has_address(host, address)).count();
        (owners(INGRESS_ADDRESS) == 1 && owners(POOL_ADDRESS) == 0).then_some(())
    });
}
