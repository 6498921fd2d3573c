//! Tells a master's diagnosis on which sockets pods listen. A pod's list is complete or absent.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};

use async_trait::async_trait;
use bytes::Bytes;
use k8s_openapi::api::core::v1::Pod;

use crate::interfaces::fan_out::NodeService;
use crate::interfaces::node::{NodeBody, full_body};
use crate::model::request_path::{PodSockets, SOCKET_PODS_MAX, Socket};
use crate::object::status::{Result, Status};
use crate::reconcile::Object;
use crate::runtime::SharedHost;
use crate::stdx::net::socket_table::{CLOSE_WAIT, LISTEN, Row, UNCONNECTED};
use crate::stdx::tasks::blocking::spawn_blocking;

/// A pod with more listening TCP sockets, or more UDP sockets, in one family is not checked.
const ROWS_MAX: usize = 512;
/// A listener is stuck once so many clients have left its queue unserved. A probe that only connects leaves
/// one such connection for a moment.
const ABANDONED_MIN: usize = 3;
/// The most rows that are searched for such connections.
const CONNECTION_ROWS_MAX: usize = 10_000;

pub(in crate::runtime) struct SocketService(pub(in crate::runtime) SharedHost);

#[async_trait]
impl NodeService for SocketService {
    async fn handle(&self, _path: &str, body: Bytes) -> Result<NodeBody> {
        let wanted: BTreeSet<String> = serde_json::from_slice(&body).map_err(Status::internal)?;
        let host = &self.0;

        let mut pods = host.pods.list("");
        pods.retain(|pod| wanted.contains(pod.uid()));
        pods.truncate(SOCKET_PODS_MAX);

        let mut pids = BTreeMap::new();
        for pod in pods {
            if let Some(id) = running_container(&pod)
                && let Some(process) = host.stats.find_process(host, id).await
            {
                pids.insert(pod.uid().to_owned(), process.pid);
            }
        }

        let sockets = spawn_blocking(move || -> PodSockets {
            pids.into_iter().filter_map(|(uid, pid)| Some((uid, read_sockets(pid)?))).collect()
        });
        let sockets = sockets.await.map_err(Status::internal)?;
        Ok(full_body(serde_json::to_vec(&sockets).map_err(Status::internal)?))
    }
}

/// Returns the ID of any running container. All of them share the pod's network.
fn running_container(pod: &Pod) -> Option<&str> {
    let mut statuses = pod.status.as_ref()?.container_statuses.iter().flatten();
    let running = statuses.find(|it| it.state.as_ref().is_some_and(|it| it.running.is_some()))?;
    Some(running.container_id.as_deref()?.trim_start_matches("docker://"))
}

fn read_sockets(pid: i64) -> Option<BTreeSet<Socket>> {
    let mut sockets = BTreeSet::new();

    // The tables of IPv6 may be missing. Those of IPv4 come last, to prove that the process still ran.
    for table in ["tcp6", "udp6", "tcp", "udp"] {
        let path = format!("/proc/{pid}/net/{table}");
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(_) if table.ends_with('6') => continue,
            Err(_) => return None,
        };

        let is_udp = table.starts_with("udp");
        let mut abandoned = None;
        for (index, line) in BufReader::new(file).lines().skip(1).enumerate() {
            let row = Row::parse(&line.ok()?).filter(|_| index < ROWS_MAX)?;
            // The kernel lists all listeners before the first connection.
            if !is_udp && row.state != LISTEN {
                break;
            }
            if !is_udp || row.state == UNCONNECTED {
                let is_stuck = !is_udp
                    && row.receive_queue >= ABANDONED_MIN
                    && abandoned
                        .get_or_insert_with(|| count_abandoned(&path))
                        .get(&row.local.port())
                        .is_some_and(|count| *count >= ABANDONED_MIN);
                sockets.insert(Socket { is_udp, address: row.local, is_stuck });
            }
        }
    }
    Some(sockets)
}

/// Counts, by port, the connections that their clients have closed and that no program has accepted yet.
fn count_abandoned(table: &str) -> BTreeMap<u16, usize> {
    let mut counts = BTreeMap::new();
    let Ok(file) = File::open(table) else { return counts };

    let lines = BufReader::new(file).lines().map_while(std::io::Result::ok);
    for row in lines.take(CONNECTION_ROWS_MAX).filter_map(|line| Row::parse(&line)) {
        if row.state == CLOSE_WAIT && row.inode == 0 {
            *counts.entry(row.local.port()).or_default() += 1;
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_listener_is_found_and_an_ended_process_has_no_list() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket =
            Socket { is_udp: false, address: listener.local_addr().unwrap(), is_stuck: false };

        // The kernel can skip a row while other tests close their sockets.
        let mut readings = (0..5).filter_map(|_| read_sockets(std::process::id().into()));
        assert!(readings.any(|sockets| sockets.contains(&socket)));
        assert_eq!(read_sockets(0), None);
    }

    #[test]
    fn a_listener_is_stuck_while_clients_that_have_left_are_in_its_queue() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let is_read_as = |is_stuck| {
            let mut readings = (0..100).filter_map(|_| read_sockets(std::process::id().into()));
            readings.any(|sockets| sockets.contains(&Socket { is_udp: false, address, is_stuck }))
        };

        let clients = [(); ABANDONED_MIN].map(|()| TcpStream::connect(address).unwrap());
        assert!(is_read_as(false), "its clients still wait");
        for client in &clients {
            client.shutdown(std::net::Shutdown::Write).unwrap();
        }
        assert!(is_read_as(true));

        let _accepted = listener.accept().unwrap();
        assert!(is_read_as(false));
    }
}
