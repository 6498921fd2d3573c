//! Knows the host's name servers, and which name servers do not answer.
//!
//! A query never depends on the disk: while resolv.conf cannot be read in time, its last servers apply.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::pods::is_own_address;
use crate::stdx::net::ip::DualStack;
use crate::stdx::net::sockets;
use crate::stdx::tasks::blocking::spawn_blocking;

/// Only this many name servers of resolv.conf are used, as in the C library.
const SERVERS_MAX: usize = 3;
/// Minimum interval between reads of resolv.conf.
const READ_INTERVAL: Duration = Duration::from_secs(2);
/// How long the query that causes a read waits for it.
const READ_TIMEOUT: Duration = Duration::from_millis(100);
/// Minimum interval between the checks of a silent name server.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The name servers of a resolv.conf, which may change.
pub(super) struct HostServers {
    path: PathBuf,
    own_addresses: DualStack<IpAddr>,
    list: Mutex<Vec<SocketAddr>>,
    /// When resolv.conf is read next. It is `None` during a read, so that a hung disk blocks only one thread.
    next_read: Mutex<Option<Duration>>,
}

impl HostServers {
    pub fn load(path: PathBuf, own_addresses: DualStack<IpAddr>) -> Arc<Self> {
        let servers =
            Self { path, own_addresses, list: Mutex::default(), next_read: Mutex::default() };
        servers.read(Duration::ZERO);
        Arc::new(servers)
    }

    pub async fn list(self: &Arc<Self>, now: Duration) -> Vec<SocketAddr> {
        let is_due = self.next_read.lock().take_if(|time| *time <= now).is_some();
        if is_due {
            let this = self.clone();
            let read = spawn_blocking(move || this.read(now + READ_INTERVAL));

            // A slow read goes on, for the sake of later queries.
            let _ = tokio::time::timeout(READ_TIMEOUT, read).await;
        }
        self.list.lock().clone()
    }

    fn read(&self, next_read: Duration) {
        let path = self.path.display();
        let text = crate::stdx::encoding::text::read(&self.path).unwrap_or_else(|error| {
            tracing::debug!(%path, %error, "failed to read the upstream DNS servers");
            String::new()
        });

        let servers = parse_name_servers(&text, self.own_addresses);
        if std::mem::replace(&mut *self.list.lock(), servers.clone()) != servers {
            tracing::info!(?servers, %path, "loaded upstream DNS servers");
        }
        *self.next_read.lock() = Some(next_read);
    }
}

/// The name servers that are asked last, each with the time of its next check.
#[derive(Default)]
pub(super) struct SilentServers(Mutex<HashMap<SocketAddr, Duration>>);

impl SilentServers {
    pub fn contains(&self, server: SocketAddr) -> bool {
        self.0.lock().contains_key(&server)
    }

    pub fn add(&self, server: SocketAddr, now: Duration) {
        if self.0.lock().insert(server, now + RECHECK_INTERVAL).is_none() {
            tracing::warn!(%server, "a name server does not answer, so the others are asked first");
        }
    }

    pub fn remove(&self, server: SocketAddr) {
        if self.0.lock().remove(&server).is_some() {
            tracing::info!(%server, "a name server answers again");
        }
    }

    /// Returns one of `servers` that the caller should check. Other callers do not get the same one.
    pub fn take_due(&self, servers: &[SocketAddr], now: Duration) -> Option<SocketAddr> {
        let mut silent = self.0.lock();
        let due =
            servers.iter().find(|server| silent.get(server).is_some_and(|time| *time <= now))?;

        silent.insert(*due, now + RECHECK_INTERVAL);
        Some(*due)
    }

    pub fn move_to_end(&self, servers: &[SocketAddr]) -> Vec<SocketAddr> {
        let (silent, mut order): (Vec<SocketAddr>, Vec<SocketAddr>) =
            servers.iter().partition(|server| self.contains(**server));
        order.extend(silent);
        order
    }
}

/// Parses the name servers of a resolv.conf. Also accepts an address with a port (`1.2.3.4:5353`).
fn parse_name_servers(text: &str, own_addresses: DualStack<IpAddr>) -> Vec<SocketAddr> {
    let servers = text.lines().filter_map(parse_name_server);
    servers.filter(|server| !is_own_address(own_addresses, server.ip())).take(SERVERS_MAX).collect()
}

fn parse_name_server(line: &str) -> Option<SocketAddr> {
    const PORT: u16 = 53;

    let mut words = line.split_whitespace();
    let address = words.next().filter(|word| *word == "nameserver").and(words.next())?;

    let plain = address.parse().map(|ip| SocketAddr::new(ip, PORT));
    plain.or_else(|_| address.parse()).ok().or_else(|| sockets::parse_scoped(address, PORT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_servers_are_read_without_our_own_address() {
        let text = "# made by hand\nnameserver 10.43.0.10\nnameserver 1.1.1.1 # one\n\
            nameserver fd00:43::a\nnameserver ::ffff:10.43.0.10\n\
            search .\nnameserver fd00::1\r\nnameserver 127.0.0.1:5353\nnameserver 9.9.9.9\n";
        let found: Vec<String> = parse_name_servers(text, "10.43.0.10,fd00:43::a".parse().unwrap())
            .iter()
            .map(SocketAddr::to_string)
            .collect();
        assert_eq!(found, ["1.1.1.1:53", "[fd00::1]:53", "127.0.0.1:5353"]);
    }
}
