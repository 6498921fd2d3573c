//! Makes Docker's resolver address, 127.0.0.11, lead to the cluster's DNS.
//!
//! In a pod with an IPv4 address, a rule in its network namespace translates the address. That needs no
//! socket, and other nodes answer while this process is down. The kernel cannot translate between families,
//! so a pod with only IPv6 gets a relay, which sends the queries on from the pod's own address.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use socket2::{Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::netns::NetworkNamespace;
use crate::net::config::{DNS_PORT, DNS_SERVER_PORT};
use crate::net::netlink;
use crate::net::nft::{self, Hook, Transaction, register};
use crate::net::podnet::links::POD_INTERFACE;
use crate::net::proxy::layout::{OUTPUT, POSTROUTING, PRIORITY_DNAT, PRIORITY_SNAT};
use crate::net::proxy::planner::Protocol;
use crate::stdx::budget::{Pool, Resource, Tenant};
use crate::stdx::net::DOCKER_RESOLVER;
use crate::stdx::net::ip::Family;
use crate::stdx::net::ip::IpCidr;
use crate::stdx::tasks::data_plane::DataPlane;
use crate::stdx::tasks::retry::Retry;

/// Not port 53, which a DNS server in the pod may want on all addresses.
const RELAY_ADDRESS: SocketAddrV4 = SocketAddrV4::new(DOCKER_RESOLVER, DNS_SERVER_PORT);

/// The pending queries and open connections of all relays. Further ones are dropped, and clients retry.
const EXCHANGES_MAX: usize = 512;
const EXCHANGES_PER_NAMESPACE_MAX: usize = 128;
/// How long a query may be pending, or a connection open.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay after a failed accept (such as `EMFILE`), to avoid a busy loop.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The largest EDNS buffer in common use.
const DATAGRAM_BYTES_MAX: usize = 4_096;
const BACKLOG: i32 = 32;

/// Sends the queries of a pod with an IPv4 address to the cluster's DNS. Blocks.
pub(super) fn redirect_to_cluster(
    netns: &NetworkNamespace,
    server: Ipv4Addr,
) -> anyhow::Result<()> {
    netns.run(&|| {
        // The queries have a loopback source until they are masqueraded.
        std::fs::write(format!("/proc/sys/net/ipv4/conf/{POD_INTERFACE}/route_localnet"), "1")?;
        redirect(server, None)
    })
}

/// Translates port 53 of [`DOCKER_RESOLVER`] in this thread's network namespace.
fn redirect(server: Ipv4Addr, port: Option<u16>) -> anyhow::Result<()> {
    let mut socket = netlink::Socket::open()?;
    if nft::tables(&mut socket)?.iter().any(|table| table == nft::TABLE) {
        return Ok(());
    }

    let output = Hook { kind: "nat", number: OUTPUT, priority: PRIORITY_DNAT };
    let postrouting = Hook { kind: "nat", number: POSTROUTING, priority: PRIORITY_SNAT };
    let mut transaction = Transaction::on(nft::TABLE);
    transaction.add_table();
    transaction.add_chain("output", Some(output)).add_chain("postrouting", Some(postrouting));

    for protocol in [Protocol::Udp, Protocol::Tcp] {
        transaction.add_rule("output", |rule| {
            rule.destination_address(register(0)).equals(register(0), &DOCKER_RESOLVER.octets());
            rule.has_protocol(protocol as u8).has_destination_port(DNS_PORT, DNS_PORT);
            rule.constant(&server.octets(), register(1));

            if let Some(port) = port {
                rule.constant(&port.to_be_bytes(), register(2));
                rule.translate_destination(register(1), register(2));
            } else {
                rule.translate_destination_address(register(1));
            }
        });
    }

    if !server.is_loopback() {
        transaction.add_rule("postrouting", |rule| {
            let loopback = IpCidr::new(Ipv4Addr::LOCALHOST.into(), 8);
            rule.source_address(register(0)).in_cidr(register(0), loopback, true);
            rule.destination_address(register(0)).equals(register(0), &server.octets());
            rule.masquerade();
        });
    }
    Ok(transaction.commit(&mut socket, "redirect 127.0.0.11 in a pod")?)
}

/// What the relays of a node share.
pub(super) struct Relays {
    data_plane: DataPlane,
    /// Pods are attached on other threads.
    runtime: Handle,
    exchanges: Pool,
}

impl Relays {
    pub(super) fn new(data_plane: DataPlane) -> Self {
        let resource = Resource::Count("relayed DNS queries");
        let exchanges = Pool::new(resource, EXCHANGES_MAX, EXCHANGES_PER_NAMESPACE_MAX);
        Self { data_plane, runtime: Handle::current(), exchanges }
    }

    /// Starts the relay of a pod in `namespace`, which runs until `stop` is cancelled. Blocks.
    pub(super) fn start(
        &self,
        netns: NetworkNamespace,
        server: Ipv6Addr,
        namespace: &str,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let udp = bind(&netns, Type::DGRAM)?;
        let tcp = bind(&netns, Type::STREAM)?;
        tcp.listen(BACKLOG)?;
        netns.run(&|| redirect(DOCKER_RESOLVER, Some(RELAY_ADDRESS.port())))?;

        let _runtime = self.runtime.enter();
        let relay = Relay {
            udp: UdpSocket::from_std(udp.into())?,
            tcp: TcpListener::from_std(tcp.into())?,
            netns,
            server: (server, DNS_PORT).into(),
            tenant: Tenant::namespace(namespace),
            exchanges: self.exchanges.clone(),
        };

        let data_plane = self.data_plane.clone();
        let shutdown = data_plane.tasks.stop_token();
        self.data_plane.tasks.spawn_once("dns relay", async move {
            tokio::select! {
                () = relay.run(&data_plane) => {}
                () = stop.cancelled() => {}
                () = shutdown.cancelled() => {}
            }
        });
        Ok(())
    }
}

fn bind(netns: &NetworkNamespace, kind: Type) -> io::Result<Socket> {
    let socket = netns.socket(Family::V4, kind)?;
    // In a reload, the previous process still has its relay.
    socket.set_reuse_port(true)?;
    socket.bind(&RELAY_ADDRESS.into())?;
    Ok(socket)
}

struct Relay {
    udp: UdpSocket,
    tcp: TcpListener,
    netns: NetworkNamespace,
    server: SocketAddr,
    tenant: Tenant,
    exchanges: Pool,
}

impl Relay {
    /// Returns once another process has taken over, and no query is pending.
    async fn run(&self, data_plane: &DataPlane) {
        let _busy = data_plane.delay_exit();
        let mut pending = FuturesUnordered::new();
        let mut retry = Retry::every(RETRY_DELAY);

        loop {
            let received = tokio::select! {
                biased;
                Some(()) = pending.next(), if !pending.is_empty() => continue,
                received = self.receive() => received,
                () = data_plane.wait_for_drain(), if pending.is_empty() => return,
            };

            match received {
                Ok(exchange) => pending.push(self.run_within_limits(exchange)),
                Err(error) => {
                    tracing::debug!(%error, "failed to receive a pod's DNS query");
                    retry.sleep().await;
                }
            }
        }
    }

    /// Waits for a datagram or a connection, and returns the work of relaying it.
    async fn receive(&self) -> io::Result<BoxFuture<'_, io::Result<()>>> {
        let mut query = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        tokio::select! {
            received = self.udp.recv_buf_from(&mut query) => {
                let (_, client) = received?;
                Ok(self.relay_datagram(query, client).boxed())
            }
            accepted = self.tcp.accept() => Ok(self.relay_connection(accepted?.0).boxed()),
        }
    }

    async fn run_within_limits(&self, exchange: BoxFuture<'_, io::Result<()>>) {
        let Ok(_charge) = self.exchanges.charge(&self.tenant, 1) else { return };

        if let Ok(Err(error)) = timeout(EXCHANGE_TIMEOUT, exchange).await {
            tracing::debug!(%error, "failed to relay a pod's DNS query");
        }
    }

    async fn relay_datagram(&self, query: Vec<u8>, client: SocketAddr) -> io::Result<()> {
        let socket = self.netns.udp_socket(Family::V6).await?;
        socket.connect(self.server).await?;
        socket.send(&query).await?;

        let mut response = vec![0; DATAGRAM_BYTES_MAX];
        let length = socket.recv(&mut response).await?;
        self.udp.send_to(&response[..length], client).await?;
        Ok(())
    }

    async fn relay_connection(&self, mut client: TcpStream) -> io::Result<()> {
        let mut server = self.netns.connect(self.server).await?;
        tokio::io::copy_bidirectional(&mut client, &mut server).await?;
        Ok(())
    }
}
