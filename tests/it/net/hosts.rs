//! Tests of pod connectivity across hosts, over real tunnels and routes.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use clusterd::net::options::PodNetworkBackend;
use clusterd::net::{inventory, uninstall};

use super::lan::{Host, Lan, until};
use super::namespace::{Namespace, command};
use super::podnet::{fetch, serve};
use crate::support::process::test_command;

/// The size of a bulk transfer, which spans many packets.
const TRANSFER_BYTES: usize = 4 * 1024 * 1024;

/// Starts TCP and UDP echo servers.
pub fn echo(space: &Namespace, address: SocketAddr) {
    let tcp = space.run(move || TcpListener::bind(address).unwrap());
    std::thread::spawn(move || {
        for stream in tcp.incoming() {
            let mut stream = stream.unwrap();
            std::thread::spawn(move || {
                let mut reader = stream.try_clone().unwrap();
                let _ = std::io::copy(&mut reader, &mut stream);
            });
        }
    });
    let udp = space.run(move || UdpSocket::bind(address).unwrap());
    std::thread::spawn(move || {
        let mut buffer = vec![0; 65_536];
        while let Ok((length, from)) = udp.recv_from(&mut buffer) {
            let _ = udp.send_to(&buffer[..length], from);
        }
    });
}

/// Echoes MTU-sized and fragmented packets over TCP and UDP.
pub fn transfer(space: &Namespace, to: SocketAddr) {
    space.run(move || {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(30)).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut writer = stream.try_clone().unwrap();
        let sent = std::thread::spawn(move || {
            writer.write_all(&vec![7; TRANSFER_BYTES]).unwrap();
            writer.shutdown(std::net::Shutdown::Write).unwrap();
        });
        let mut echoed = Vec::new();
        stream.read_to_end(&mut echoed).unwrap();
        sent.join().unwrap();
        assert_eq!(echoed.len(), TRANSFER_BYTES);
        let socket = UdpSocket::bind(if to.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" }).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        socket.connect(to).unwrap();
        for length in [1, 1_400, 1_472, 9_000] {
            let mut buffer = vec![0; 65_536];
            socket.send(&vec![1; length]).unwrap();
            assert_eq!(socket.recv(&mut buffer).unwrap(), length);
        }
    });
}

/// Connects from the address `source` and returns the server's response.
pub fn fetch_from(space: &Namespace, source: Ipv4Addr, to: &str) -> std::io::Result<String> {
    let to: SocketAddr = to.parse().unwrap();
    space.run(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async move {
            let socket = tokio::net::TcpSocket::new_v4()?;
            socket.bind((source, 0).into())?;
            let wait = Duration::from_secs(5);
            let stream = tokio::time::timeout(wait, socket.connect(to)).await??;
            let mut text = String::new();
            let mut stream = stream.into_std()?;
            stream.set_nonblocking(false)?;
            stream.set_read_timeout(Some(wait))?;
            stream.read_to_string(&mut text)?;
            Ok(text)
        })
    })
}

fn check_cross_host_traffic(mode: PodNetworkBackend) {
    let Some(lan) = Lan::new(mode) else { return };
    let hosts = [lan.host(1), lan.host(2)];
    let (one, one_ip) = hosts[0].pod("one", &[]);
    let (two, two_ip) = hosts[1].pod("two", &[]);
    serve(&one, "0.0.0.0:80", "one");
    serve(&two, "0.0.0.0:80", "two");
    let [to_one, to_two] = [one_ip, two_ip].map(|ip| format!("{ip}:80"));
    until(Some(format!("two to {one_ip}")), || fetch(&one, &to_two).ok());
    until(Some(format!("one to {two_ip}")), || fetch(&two, &to_one).ok());
    // From a host, with the default source and with explicit ones, including one that the peer cannot
    // route.
    assert_eq!(fetch(&hosts[0].space, &to_two).unwrap(), "two to 10.42.1.1");
    hosts[0].space.run(|| command("ip addr add 172.31.0.1/32 dev lo"));
    for source in ["192.168.7.1", "172.31.0.1"].iter().take(match mode {
        PodNetworkBackend::Vxlan => 2,
        _ => 1,
    }) {
        let response = fetch_from(&hosts[0].space, source.parse().unwrap(), &to_two);
        assert!(response.unwrap().starts_with("two to "), "{source}");
    }
    // A host-network endpoint, from a remote and a local pod.
    serve(&hosts[1].space, "0.0.0.0:81", "host");
    assert_eq!(fetch(&one, "192.168.7.2:81").unwrap(), "host to 192.168.7.1");
    assert_eq!(fetch(&two, "192.168.7.2:81").unwrap(), format!("host to {two_ip}"));
    echo(&two, (two_ip, 7).into());
    transfer(&one, (two_ip, 7).into());
    transfer(&hosts[0].space, (two_ip, 7).into());
    // Unallocated pod addresses.
    let error = fetch(&one, "10.42.2.99:80").unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::HostUnreachable, "{error}");
    let error = fetch(&one, "10.42.9.9:80").unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::HostUnreachable, "{error}");
}

#[test]
fn remote_pods_are_reachable_over_vxlan() {
    check_cross_host_traffic(PodNetworkBackend::Vxlan);
}

#[test]
fn remote_pods_are_reachable_with_host_gw() {
    check_cross_host_traffic(PodNetworkBackend::HostGw);
}

/// Returns a command's stdout, or "" if it fails, as it does for a link that was just deleted.
fn stdout_or_empty(line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let output = test_command(words[0]).args(&words[1..]).output().unwrap();
    if output.status.success() { String::from_utf8(output.stdout).unwrap() } else { String::new() }
}

/// Returns the host's sorted routes, neighbour entries and FDB entries for other nodes.
fn peer_routes(host: &Host) -> Vec<String> {
    host.space.run(|| {
        let routes = stdout_or_empty("ip route show proto 201");
        let neighbours = stdout_or_empty("ip neigh show nud permanent dev clusterd-vxlan");
        let forwards = stdout_or_empty("bridge fdb show dev clusterd-vxlan");
        let lines = routes.lines().filter(|line| line.contains("via"));
        let lines = lines.chain(neighbours.lines()).chain(forwards.lines());
        let mut lines: Vec<String> = lines.map(|line| line.trim().to_owned()).collect();
        lines.sort();
        lines
    })
}

#[test]
fn routes_follow_node_changes_and_deletions() {
    let Some(lan) = Lan::new(PodNetworkBackend::Vxlan) else { return };
    let mut host = lan.host(1);
    assert!(!host.space.run(|| command("ip link")).contains("clusterd-vxlan"), "no peers yet");
    lan.put_node("b", [192, 168, 7, 2].into(), "10.42.2.0/24");
    lan.put_node("c", [192, 168, 7, 3].into(), "10.42.3.0/24");
    let expected = |nodes: &[(u8, u8)]| {
        let routes = nodes.iter().map(|(node, range)| {
            format!(
                "10.42.{range}.0/24 via 192.168.7.{node} dev clusterd-vxlan src 10.42.1.1 onlink"
            )
        });
        let mac = |node: &u8| format!("06:58:c0:a8:07:{node:02x}");
        let neighbours = nodes
            .iter()
            .map(|(node, _)| format!("192.168.7.{node} lladdr {} PERMANENT", mac(node)));
        let fdb_entries = nodes
            .iter()
            .map(|(node, _)| format!("{} dst 192.168.7.{node} self permanent", mac(node)));
        let mut lines: Vec<String> = routes.chain(neighbours).chain(fdb_entries).collect();
        lines.sort();
        lines
    };
    until(expected(&[(2, 2), (3, 3)]), || peer_routes(&host));
    // Change one node's IP and the other's pod CIDR.
    lan.put_node("b", [192, 168, 7, 4].into(), "10.42.2.0/24");
    lan.put_node("c", [192, 168, 7, 3].into(), "10.42.5.0/24");
    until(expected(&[(4, 2), (3, 5)]), || peer_routes(&host));
    // Delete a node while the process is down. Correct state must be left untouched.
    host.stop();
    let index = |host: &Host| host.space.run(|| command("ip -o link show clusterd-vxlan"));
    let before = index(&host);
    lan.delete_node(&host, "c");
    assert_eq!(peer_routes(&host), expected(&[(4, 2), (3, 5)]), "routes must outlive the process");
    host.start(&lan);
    until(expected(&[(4, 2)]), || peer_routes(&host));
    assert_eq!(index(&host), before, "the link must not be recreated");
    // Delete the link and a route externally.
    host.space.run(|| command("ip link del clusterd-vxlan"));
    until(expected(&[(4, 2)]), || peer_routes(&host));
    host.space.run(|| command("ip route del 10.42.2.0/24"));
    until(expected(&[(4, 2)]), || peer_routes(&host));
    assert!(host.space.run(|| inventory().unwrap()).iter().any(|line| line.contains("vxlan")));
    lan.delete_node(&host, "b");
    until(Vec::new(), || peer_routes(&host));
    host.stop();
    host.space.run(|| uninstall().unwrap());
    assert_eq!(host.space.run(|| inventory().unwrap()), Vec::<String>::new());
}

/// Traffic over WireGuard is tested by `scripts/vm-test wireguard`. This holds with and without the module.
#[test]
fn wireguard_leaves_no_unencrypted_route() {
    for previous_mode in [PodNetworkBackend::Vxlan, PodNetworkBackend::HostGw] {
        let Some(mut lan) = Lan::new(previous_mode) else { return };
        let (mut first, second) = (lan.host(1), lan.host(2));
        let ((client, _), (server, address)) = (first.pod("one", &[]), second.pod("two", &[]));
        serve(&server, "0.0.0.0:80", "two");
        until(true, || fetch(&client, format!("{address}:80")).is_ok());
        first.stop();
        lan.mode = PodNetworkBackend::Wireguard;
        first.start(&lan);
        until(Vec::new(), || peer_routes(&first));
        let error = fetch(&client, format!("{address}:80")).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::HostUnreachable, "{error}");
        // Local pods still start.
        let _local = first.pod("three", &[]);
        lan.mode = previous_mode;
        first.stop();
        first.start(&lan);
        until(true, || fetch(&client, format!("{address}:80")).is_ok());
    }
}
