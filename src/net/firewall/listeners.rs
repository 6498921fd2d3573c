//! Finds out from /proc which TCP ports the running node listens on.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use crate::net::DNS_SERVER_PORT;
use crate::net::host_files::read_or_empty;
use crate::stdx::ip::from_octets;

/// The state of a listening socket in /proc/net/tcp.
const LISTEN: &str = "0A";

/// Returns those of `ports` on which this network namespace's node process accepts connections from other
/// hosts.
pub(crate) fn served_by_node(ports: &[u16]) -> Vec<u16> {
    let listeners = Listeners::read();
    if !ports.iter().any(|&port| listeners.has(port)) {
        return Vec::new();
    }

    // Only the node's process listens on the DNS port, so that socket identifies it.
    let Some(node) = processes().find(|process| listeners.is_held_by(DNS_SERVER_PORT, process))
    else {
        return Vec::new();
    };

    ports.iter().copied().filter(|&port| listeners.is_held_by(port, &node)).collect()
}

/// The listening TCP sockets of this network namespace, except those on loopback addresses.
struct Listeners(Vec<Listener>);

struct Listener {
    port: u16,
    /// The target of a descriptor's link to the socket.
    link: PathBuf,
}

impl Listeners {
    fn read() -> Self {
        let text =
            ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"].map(read_or_empty).concat();
        Self(text.lines().filter_map(Listener::parse).collect())
    }

    fn has(&self, port: u16) -> bool {
        self.0.iter().any(|listener| listener.port == port)
    }

    fn is_held_by(&self, port: u16, process: &Process) -> bool {
        self.0
            .iter()
            .any(|listener| listener.port == port && process.open_files.contains(&listener.link))
    }
}

impl Listener {
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (address, port) = fields.get(1)?.split_once(':')?;

        let is_loopback = parse_address(address)?.to_canonical().is_loopback();
        if *fields.get(3)? != LISTEN || is_loopback {
            return None;
        }

        let port = u16::from_str_radix(port, 16).ok()?;
        Some(Self { port, link: format!("socket:[{}]", fields.get(9)?).into() })
    }
}

/// The kernel prints an address as 32-bit words in host byte order.
fn parse_address(digits: &str) -> Option<IpAddr> {
    let mut octets = Vec::new();
    for start in (0..digits.len()).step_by(8) {
        let word = u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?;
        octets.extend(word.to_ne_bytes());
    }

    from_octets(&octets)
}

struct Process {
    open_files: Vec<PathBuf>,
}

/// Errors are skipped, because not every entry of /proc is a process, and processes end during the scan.
fn processes() -> impl Iterator<Item = Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.map(|entry| Process { open_files: list_open_files(&entry.path()) })
}

fn list_open_files(process: &Path) -> Vec<PathBuf> {
    let descriptors = std::fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|descriptor| std::fs::read_link(descriptor.path()).ok()).collect()
}
