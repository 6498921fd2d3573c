//! Masters as processes: adding a second IP family to a running cluster.

use std::net::TcpStream;

use clusterd::client::kubeconfig::MASTERS;
use rustix::process::Signal;
use serde_json::json;

use crate::net::namespace::{command, has_ipv6};
use crate::support::lan::{Lan, Master};
use crate::support::wait::{eventually, text};

const DUAL_STACK: &str = "--service-cidr 10.43.0.0/16,fd00:99::/112";

fn restart(master: &mut Master, flags: &str) {
    master.end(Signal::TERM);
    master.start(flags);
    master.ready();
}

fn listens_on_ipv6(master: &Master) -> bool {
    master.space.run(|| TcpStream::connect("[::1]:6443").is_ok())
}

/// Waits until the output of a `ctl get` has the IPv6 Service range. It may fail during an election.
fn wait_for_range(master: &Master, object: &str) {
    eventually(&format!("{object} has the IPv6 range"), || {
        let output = master.run(&format!("ctl get {object} -n kube-system -o json"));
        text(&output).contains("fd00:99::/112").then_some(())
    });
}

#[test]
fn masters_without_the_flags_adopt_a_family_that_one_has_added() {
    let Some(mut lan) = has_ipv6().then(|| Lan::start(3)).flatten() else { return };
    assert!(!listens_on_ipv6(&lan.masters[0]));
    lan.masters[0].space.run(|| command("ip address add fd00:96::1/64 dev cable nodad"));

    restart(&mut lan.masters[2], DUAL_STACK);
    for index in [0, 1] {
        wait_for_range(&lan.masters[index], "configmaps");
        restart(&mut lan.masters[index], "");
    }

    wait_for_range(&lan.masters[0], "servicecidrs");
    assert!(lan.masters.iter().all(listens_on_ipv6));

    // The first master has found its IPv6 address, and put it into its certificate.
    let first = &lan.masters[0];
    let kubeconfig = std::fs::read_to_string(first.path("kubeconfig")).unwrap();
    std::fs::write(
        first.path("ipv6"),
        kubeconfig.replace("127.0.0.1", "[fd00:96::1]").replace(MASTERS, "unknown"),
    )
    .unwrap();
    first.must(&format!("ctl --kubeconfig {} get --raw /livez", first.path("ipv6").display()));
}

#[test]
fn a_single_master_neither_removes_nor_reorders_families() {
    let Some(mut lan) = has_ipv6().then(|| Lan::start(1)).flatten() else { return };
    let master = &mut lan.masters[0];

    restart(master, DUAL_STACK);
    let dns = master.json("get service kube-dns -n kube-system");
    assert_eq!(dns["spec"]["clusterIPs"], json!(["10.43.0.10", "fd00:99::a"]));
    master.end(Signal::KILL);

    for (flags, reason) in [
        ("", "IPv6 cannot be removed"),
        ("--service-cidr fd00:99::/112,10.43.0.0/16 --advertise-address fd00::1", "cannot change"),
    ] {
        let refused = master.run(&master.arguments(flags));
        assert_eq!(refused.status.code(), Some(64), "{}", text(&refused));
        assert!(text(&refused).contains(reason), "{}", text(&refused));
    }
}
