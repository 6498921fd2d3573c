//! Finds out from /proc which TCP ports the running node listens on.

use std::path::{Path, PathBuf};

use crate::net::DNS_SERVER_PORT;

/// The state of a listening socket in /proc/net/tcp.
const LISTEN: &str = "0A";

/// Returns those of `ports` on which this network namespace's node process accepts connections from other
/// hosts. The process is recognized by the socket of its DNS server.
pub(crate) fn served_by_node(ports: &[u16]) -> Vec<u16> {
    let read = |table: &str| std::fs::read_to_string(format!("/proc/thread-self/net/{table}"));
    let text = ["tcp", "tcp6"].map(|table| read(table).unwrap_or_default()).concat();
    let listeners: Vec<(u16, PathBuf)> = text.lines().filter_map(parse_listener).collect();
    let sockets_of = |port: u16| listeners.iter().filter(move |it| it.0 == port).map(|it| &it.1);
    if ports.iter().all(|port| sockets_of(*port).next().is_none()) {
        return Vec::new();
    }
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut open_files = processes.map(|process| list_open_files(&process.path()));
    let of_node = open_files.find(|files| sockets_of(DNS_SERVER_PORT).any(|it| files.contains(it)));
    let of_node = of_node.unwrap_or_default();
    ports.iter().copied().filter(|port| sockets_of(*port).any(|it| of_node.contains(it))).collect()
}

fn list_open_files(process: &Path) -> Vec<PathBuf> {
    let descriptors = std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|descriptor| std::fs::read_link(descriptor.path()).ok()).collect()
}

/// Returns the port of a listening socket, and the target of a descriptor's link to it. Skips sockets on
/// IPv4 loopback addresses.
fn parse_listener(line: &str) -> Option<(u16, PathBuf)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (address, port) = fields.get(1)?.split_once(':')?;
    let is_loopback = u32::from_str_radix(address, 16).is_ok_and(|it| it.to_ne_bytes()[0] == 127);
    if *fields.get(3)? != LISTEN || is_loopback {
        return None;
    }
    Some((u16::from_str_radix(port, 16).ok()?, format!("socket:[{}]", fields.get(9)?).into()))
}
