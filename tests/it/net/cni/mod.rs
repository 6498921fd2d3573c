//! `--pod-network cni` with Docker and the reference plug-ins, which are in `CNI_PATH`.

mod ipv6;
mod server;

use std::fs;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::{Value, json};

use self::server::{Pod, Server, with_server};
use super::namespace::command;
use super::podnet::{fetch, serve};
use crate::support::cluster::NODE_IP;
use crate::support::wait::{TIMEOUT, eventually, text};

const SERVICE: &str = "10.43.1.1:80";

fn until(what: &str, mut is_met: impl FnMut() -> bool) {
    eventually(what, || is_met().then_some(()));
}

/// Returns a Service for the pod `web`. The test serves the pod's port 80, and its container 8080.
fn service(name: &str, address: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"clusterIP": address, "selector": {"app": "web"}, "ports": [
            {"name": "test", "port": 80}, {"name": "sample", "port": 8080},
            {"name": "dns", "port": 53, "targetPort": 80}]}})
}

fn connects(from: &Pod, address: &str) -> bool {
    let address = address.parse().unwrap();
    from.space.run(move || TcpStream::connect_timeout(&address, Duration::from_millis(200)).is_ok())
}

#[test]
fn services_dns_and_policies_work_on_a_bridge() {
    with_server("bridge", |server| {
        server.configure(json!([
            {"type": "bridge", "isGateway": true, "hairpinMode": true, "ipMasq": true},
            {"type": "portmap", "capabilities": {"portMappings": true}},
            {"type": "bandwidth", "capabilities": {"bandwidth": true}}]));
        // The file is missing until the node loads br_netfilter.
        fs::write("/proc/sys/net/bridge/bridge-nf-call-iptables", "0").ok();

        check_traffic(server);
        assert!(command("tc qdisc").contains("rate 10Mbit"));
        check_uninstall(server);
    });
}

#[test]
fn services_dns_and_policies_work_with_ptp() {
    with_server("ptp", |server| {
        server.configure(json!([{"type": "ptp"}]));

        check_traffic(server);
        server.wait_for_output("get events", "BandwidthNotLimited");
        check_uninstall(server);
    });
}

fn check_traffic(server: &mut Server) {
    server.start("");
    server.wait_for_output("get nodes -o yaml", "podCIDR:");

    let mut web = server.pod("web");
    web["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 8081}]);
    let mut client = server.pod("client");
    client["metadata"]["annotations"] = json!({"kubernetes.io/egress-bandwidth": "10M"});
    for object in [web, client, service("web", "10.43.1.1")] {
        server.create(&object);
    }

    let web = server.wait_for_pod("web");
    let client = server.wait_for_pod("client");
    serve(&web.space, "0.0.0.0:80", "web");
    server.wait_for_output("exec client -- /sample get http://web:8080/", "web");
    assert_eq!(fetch(&client.space, SERVICE).unwrap(), format!("web to {}", client.address));
    fetch(&web.space, SERVICE).expect("a pod reaches itself through a Service");
    TcpStream::connect(SERVICE).expect("the host reaches a Service");
    fetch(&client.space, format!("{NODE_IP}:8081")).expect("the host port is forwarded");

    // The next process knows the pods only from its records.
    server.start("");
    let targets = [SERVICE.to_owned(), format!("{}:80", web.address), format!("{NODE_IP}:8081")];
    check_policy(server, &client, &targets);

    command("nft delete table ip clusterd-cni");
    until("the table is restored", || command("nft list tables").contains("ip clusterd-cni"));
    check_other_source_is_dropped(&client, &web, "10.42.0.200");
    assert_eq!(server.wait_for_pod("web").address, web.address);
}

/// Leaves `web` open to `client`.
fn check_policy(server: &Server, client: &Pod, targets: &[String]) {
    let friends = json!({"podSelector": {"matchLabels": {"friend": "yes"}}});
    server.create(&json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "web"}, "spec": {"podSelector": {"matchLabels": {"app": "web"}},
            "ingress": [{"from": [friends]}, {"ports": [{"protocol": "UDP"}]}]}}));

    for target in targets {
        let family = if target.starts_with('[') { "ip6" } else { "ip" };
        let table = format!("{family} clusterd-policy");
        until("the policy applies", || command("nft list tables").contains(&table));
        assert!(!connects(client, target), "{target}");
    }

    server.ctl("label pod client friend=yes");
    until("the client is admitted", || targets.iter().all(|target| connects(client, target)));
}

fn check_other_source_is_dropped(client: &Pod, web: &Pod, other: &'static str) {
    let target = SocketAddr::new(web.address.parse().unwrap(), 99);
    let receiver = web.space.run(move || UdpSocket::bind(target).unwrap());
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();

    let own = client.address.clone();
    client.space.run(move || {
        command(&format!("ip address add {other} dev lo"));
        for source in [other, own.as_str()] {
            let socket = eventually("the address is usable", || UdpSocket::bind((source, 0)).ok());
            socket.send_to(b"x", target).unwrap();
        }
    });

    let (_, first) = receiver.recv_from(&mut [0]).unwrap();
    assert_eq!(first.ip().to_string(), client.address);
}

fn check_uninstall(server: &mut Server) {
    let report = text(&server.run("check --config config.yaml"));
    for line in ["network pods (1.0.0)", "attachment of pod default/web", "ranges are free"] {
        assert!(report.contains(line), "{report}");
    }
    assert_eq!(server.allocated(), 2);

    let uid = server.ctl("get pod web -o jsonpath={.metadata.uid}");
    let is_pinned = || command("ip netns list").contains(uid.trim());
    assert!(is_pinned());

    // DEL uses the recorded configuration.
    fs::remove_dir_all(server.path("net.d")).unwrap();
    let output = server.uninstall();
    assert_eq!(server.allocated(), 0, "{}", text(&output));
    assert!(!is_pinned());
    assert!(!command("nft list tables").contains("clusterd"));
    assert!(!command("iptables -t nat -S").contains("10.42."));
}

#[test]
fn a_missing_failing_or_hanging_plugin_is_reported_and_leaks_no_address() {
    with_server("failures", |server| {
        server.start("");
        let mut installer = server.pod("installer");
        installer["spec"]["hostNetwork"] = json!(true);
        installer["spec"]["containers"][0]["env"] = json!([{"name": "PORT", "value": "0"}]);
        server.create(&installer);
        server.create(&server.pod("early"));

        server.wait_for_output("describe nodes", "no CNI configuration in");
        server.wait_for_output("get events", "NetworkNotReady");
        server.wait_for_output("get pod installer", "Running");
        server.ctl("delete pod early installer");

        server.write("bin/scripted.ADD", r#"echo '{"code": 11, "msg": "no agent"}'; exit 1"#);
        server.configure(json!([{"type": "ptp"}, {"type": "scripted"}]));
        server.wait_for_output("get nodes", " Ready");
        server.create(&server.pod("web"));
        server.wait_for_output("get events", "scripted failed (ADD): no agent");
        until("the address is released", || server.allocated() == 0);
        server.ctl("delete pod web");

        // The server is killed while the plug-in hangs.
        let pid_file = server.path("pid");
        let script = format!("echo $$ >{}; exec sleep 300", pid_file.display());
        server.write("bin/scripted.ADD", &script);
        server.create(&server.pod("web"));
        let pid: u32 = eventually("the plug-in runs", || {
            fs::read_to_string(&pid_file).ok()?.trim().parse().ok()
        });

        fs::remove_file(server.path("bin/scripted.ADD")).unwrap();
        server.write("bin/scripted.CHECK", "exit 1");
        server.start("");
        server.wait_for_pod("web");
        assert_eq!(server.allocated(), 1);
        assert!(fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default().is_empty());

        server.start("");
        server.wait_for_output("get events", "scripted failed (CHECK)");
        server.write("bin/scripted.DEL", "exit 1");
        server.ctl("delete pod web --wait=false");
        server.wait_for_output("get events", "scripted failed (DEL)");

        // The record outlives the pod.
        server.ctl("delete pod web --force --grace-period=0");
        fs::remove_file(server.path("bin/scripted.DEL")).unwrap();
        server.start("");
        until("the address is released", || server.allocated() == 0);
    });
}

#[test]
fn policies_dns_and_the_proxy_can_be_left_to_other_programs() {
    with_server("disable", |server| {
        server.configure(json!([{"type": "scripted"}]));
        server.start("--disable coredns");
        server.wait_for_output("describe nodes", "cannot enforce NetworkPolicies");

        server.configure(json!([{"type": "ptp"}]));
        server.wait_for_output("get nodes", " Ready");
        server.create(&server.pod("web"));
        server.create(&service("dns", "10.43.0.10"));
        let web = server.wait_for_pod("web");
        serve(&web.space, "0.0.0.0:80", "web");
        until("the DNS address leads to the pod", || connects(&web, "10.43.0.10:53"));
        assert!(fetch(&web.space, "10.43.0.10:53").unwrap().starts_with("web to"));

        server.start("--disable coredns --disable-kube-proxy --disable network-policy");
        until("the Service has no rules", || {
            !command("nft list map ip clusterd services").contains("10.43.0.10")
        });
        assert!(!command("nft list table ip clusterd-cni").contains("from-pod/"));

        // A rule as another proxy would write it.
        command(&format!("iptables -t nat -A OUTPUT -d 10.43.1.1 -j DNAT --to {}", web.address));
        TcpStream::connect(SERVICE).expect("the host reaches another proxy's Service");
        for port in [10053, 10249, 10256] {
            std::net::TcpListener::bind(("0.0.0.0", port)).expect("the port is free");
        }
    });
}
