//! Keeps a connection to an address that a tenant has chosen from reaching more than a pod could.
//!
//! The proxy connects from the node's own network, which its pods' policies and its firewall trust. Such a
//! connection gets a mark, which makes the kernel apply the policies, and the firewall is consulted first.
//! If it leads back into the ingress of any node, it counts there as a pod's. Its hop limit tells so, which
//! unlike a header also covers TCP routes and TLS passthrough, and which no filter can change.
//!
//! For a confined namespace, the address must also be one that the namespace's pods may connect to.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::ingress::addresses::is_node_local;
use crate::ingress::proxy::failure::Failure;
use crate::model::network_policy::{PodView, Protocol, TENANT_MARK};
use crate::stdx::budget::{Tenant, Turns};
use crate::stdx::net::connector::has_marked_hop_limit;
use crate::stdx::tasks::blocking::spawn_blocking;

/// How long the firewall's verdict on an address is used for new connections.
const VERDICT_TTL: Duration = Duration::from_secs(2);
const VERDICTS_MAX: usize = 4096;

/// Returns the endpoints behind the address of a Service, and none for another address.
pub(crate) type ServiceEndpoints = Box<dyn Fn(SocketAddr) -> Vec<SocketAddr> + Send + Sync>;
/// Returns whether a node of the cluster has an address.
type IsOfNode = Box<dyn Fn(IpAddr) -> bool + Send + Sync>;

pub(crate) struct AddressGuard {
    pods: Arc<dyn PodView>,
    service_endpoints: ServiceEndpoints,
    is_of_node: IsOfNode,
    verdicts: Mutex<HashMap<Probe, Verdict>>,
    /// For the blocking thread that evaluates the firewall.
    turns: Turns,
}

/// What the firewall is asked about.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Probe {
    Tcp(SocketAddr),
    Udp(SocketAddr),
}

impl Probe {
    fn address(self) -> SocketAddr {
        let (Self::Tcp(address) | Self::Udp(address)) = self;
        address
    }

    fn protocol(self) -> Protocol {
        match self {
            Self::Tcp(_) => Protocol::Tcp,
            Self::Udp(_) => Protocol::Udp,
        }
    }
}

#[derive(Clone, Copy)]
struct Verdict {
    is_open: bool,
    expiry: Instant,
}

impl AddressGuard {
    pub(crate) fn new(
        pods: Arc<dyn PodView>,
        service_endpoints: ServiceEndpoints,
        is_of_node: IsOfNode,
    ) -> Self {
        Self {
            pods,
            service_endpoints,
            is_of_node,
            verdicts: Mutex::default(),
            turns: Turns::new(1),
        }
    }

    /// Returns the address under which a client counts. A node that connects for a tenant is a pod.
    pub(in crate::ingress::proxy) fn client_address(
        &self,
        accepted: &TcpStream,
        peer: IpAddr,
    ) -> io::Result<IpAddr> {
        // The hop limit alone would let anybody pass for a pod.
        let is_for_tenant = has_marked_hop_limit(accepted, peer)?
            && (self.pods.is_of_host(peer) || (self.is_of_node)(peer));

        Ok(if is_for_tenant { self.pods.first_pod_address(peer) } else { peer })
    }

    /// Checks an address that `namespace` has chosen. Returns the mark that the connection needs.
    pub(super) async fn admit(
        self: &Arc<Self>,
        namespace: &str,
        probe: Probe,
    ) -> Result<Option<u32>, Failure> {
        // A Service with a selector reaches these pods too.
        if self.pods.is_pod_of(namespace, probe.address().ip()) {
            return Ok(None);
        }

        if self.pods.is_confined(namespace) && !self.confinement_allows(namespace, probe).await {
            return Err(Failure::Confined);
        }

        let is_open = match self.recent_verdict(probe) {
            Some(is_open) => is_open,
            None => self.evaluate_in_turn(namespace, probe).await,
        };
        if is_open { Ok(Some(TENANT_MARK)) } else { Err(Failure::ClosedToPods) }
    }

    /// The answer is not cached, because a pod's address can pass to another namespace at any time.
    async fn confinement_allows(self: &Arc<Self>, namespace: &str, probe: Probe) -> bool {
        let turn = self.turns.acquire(&Tenant::namespace(namespace)).await;
        let guard = self.clone();
        let namespace = namespace.to_owned();

        let evaluation = spawn_blocking(move || {
            let _turn = turn;
            let behind = (guard.service_endpoints)(probe.address());
            guard.pods.confinement_allows(&namespace, probe.address(), &behind, probe.protocol())
        });
        evaluation.await.unwrap_or(false)
    }

    fn recent_verdict(&self, probe: Probe) -> Option<bool> {
        let verdict = *self.verdicts.lock().get(&probe)?;
        (Instant::now() < verdict.expiry).then_some(verdict.is_open)
    }

    async fn evaluate_in_turn(self: &Arc<Self>, namespace: &str, probe: Probe) -> bool {
        let turn = self.turns.acquire(&Tenant::namespace(namespace)).await;
        // Many connections are opened at once, and the first has its verdict by now.
        if let Some(is_open) = self.recent_verdict(probe) {
            return is_open;
        }

        let guard = self.clone();
        let evaluation = spawn_blocking(move || {
            let _turn = turn;
            guard.evaluate(probe)
        });
        evaluation.await.unwrap_or(false)
    }

    fn evaluate(&self, probe: Probe) -> bool {
        let address = probe.address();

        // A Service's endpoint can be a port of this node, or an address that no route may name itself.
        let mut reached = (self.service_endpoints)(address).into_iter().chain([address]);
        let is_open = reached.all(|reached| match probe {
            _ if is_node_local(reached.ip()) => false,
            Probe::Tcp(_) => self.pods.is_open_to_pods(reached),
            Probe::Udp(_) => self.pods.is_udp_open_to_pods(reached),
        });

        let mut verdicts = self.verdicts.lock();
        if verdicts.len() >= VERDICTS_MAX {
            verdicts.clear();
        }
        verdicts.insert(probe, Verdict { is_open, expiry: Instant::now() + VERDICT_TTL });
        is_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has one pod, of the namespace `a`, and closes the TCP port 22 and the UDP port 80. The namespace
    /// `c` is confined, and may connect only to port 443.
    struct Host;

    impl PodView for Host {
        fn is_pod_of(&self, namespace: &str, address: IpAddr) -> bool {
            namespace == "a" && ["10.42.0.2", "fd00:42::2"].contains(&address.to_string().as_str())
        }

        fn is_open_to_pods(&self, address: SocketAddr) -> bool {
            address.port() != 22
        }

        fn is_udp_open_to_pods(&self, address: SocketAddr) -> bool {
            address.port() != 80
        }

        fn is_of_host(&self, _: IpAddr) -> bool {
            false
        }

        fn first_pod_address(&self, other: IpAddr) -> IpAddr {
            other
        }

        fn is_confined(&self, namespace: &str) -> bool {
            namespace == "c"
        }

        fn confinement_allows(
            &self,
            _: &str,
            to: SocketAddr,
            _: &[SocketAddr],
            _: Protocol,
        ) -> bool {
            to.port() == 443
        }
    }

    #[tokio::test]
    async fn only_own_pods_are_reached_without_a_mark_and_closed_ports_not_at_all() {
        let behind = |address: SocketAddr| match address.to_string().as_str() {
            "10.43.0.9:80" => vec!["192.0.2.1:22".parse().unwrap()],
            "[fd00:43::9]:80" => vec!["[64:ff9b::10.42.0.2]:80".parse().unwrap()],
            _ => Vec::new(),
        };
        let guard =
            Arc::new(AddressGuard::new(Arc::new(Host), Box::new(behind), Box::new(|_| false)));

        for (namespace, address, expected) in [
            ("a", "10.42.0.2:80", Ok(None)),
            ("b", "10.42.0.2:80", Ok(Some(TENANT_MARK))),
            ("a", "192.0.2.1:80", Ok(Some(TENANT_MARK))),
            ("a", "192.0.2.1:22", Err(Failure::ClosedToPods)),
            ("a", "10.43.0.9:80", Err(Failure::ClosedToPods)),
            ("c", "192.0.2.1:80", Err(Failure::Confined)),
            ("c", "192.0.2.1:443", Ok(Some(TENANT_MARK))),
            ("a", "[fd00:42::2]:80", Ok(None)),
            ("b", "[fd00:42::2]:80", Ok(Some(TENANT_MARK))),
            ("a", "[2001:db8::1]:22", Err(Failure::ClosedToPods)),
            ("a", "[fd00:43::9]:80", Err(Failure::ClosedToPods)),
        ] {
            assert_eq!(
                guard.admit(namespace, Probe::Tcp(address.parse().unwrap())).await,
                expected,
                "{address}"
            );
        }

        let udp = |address: &str| Probe::Udp(address.parse().unwrap());
        assert_eq!(guard.admit("a", udp("192.0.2.1:80")).await, Err(Failure::ClosedToPods));
        assert_eq!(guard.admit("a", udp("192.0.2.1:22")).await, Ok(Some(TENANT_MARK)));
    }
}
