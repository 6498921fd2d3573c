//! Docker's resolver for the pods of stacks: the address 127.0.0.11, short names, and their own name servers.
//!
//! A rule in the pod's network namespace sends 127.0.0.11 to the cluster's DNS, so it needs no socket, and
//! other nodes answer while this process is down. The server knows the pod by its address. Queries to the
//! pod's own name servers are sent from its namespace, so they reach only what the pod can reach.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::{Mutex, RwLock};

use super::wire;
use crate::net::DNS_PORT;
use crate::net::netlink::Socket;
use crate::net::nft::{self, Hook, Transaction, register};
use crate::net::podnet::hooks::ResolverHooks;
use crate::net::podnet::in_namespace;
use crate::net::podnet::links::POD_INTERFACE;
use crate::net::proxy::layout::{OUTPUT, POSTROUTING, PRIORITY_DNAT, PRIORITY_SNAT};
use crate::net::proxy::plan::Protocol;
use crate::object::annotations::{DNS_SERVERS, STACK_LABEL, dns_servers};
use crate::reconcile::Object;
use crate::stdx::budget::{Charge, Exceeded, Pool, Resource, Tenant};
use crate::stdx::cidr::Cidr;
use crate::stdx::data_plane::DataPlane;
use crate::stdx::retry::Retry;
use crate::stdx::tasks::Tasks;

/// The address of Docker's embedded DNS server.
const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// Pending queries to pods' own name servers. They leave half of a socket's queue to all other queries.
const QUERIES_MAX: usize = 512;
/// Also ends a loop through a name server that forwards to the cluster's DNS.
const QUERIES_PER_NAMESPACE_MAX: usize = 128;
/// How long a reload waits for the kubelet to attach the running pods again. Docker may be down.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(5);
const ATTACH_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The pods of this node that have Docker's resolver.
pub(crate) struct PodResolvers {
    cluster_dns: Ipv4Addr,
    /// By UID. These pods may not be attached yet.
    wanted: Mutex<HashMap<String, Arc<Pod>>>,
    /// Whether the kubelet has filled `wanted`.
    has_pods: AtomicBool,
    attached: RwLock<HashMap<Ipv4Addr, Arc<PodResolver>>>,
    /// Spares the queries of a node without stacks the lock.
    is_used: AtomicBool,
    queries: Pool,
}

/// How names outside the cluster domain are resolved for one pod.
pub(super) struct PodResolver {
    namespace: String,
    pub own_servers: Option<OwnServers>,
}

pub(super) struct OwnServers {
    pub addresses: Vec<SocketAddr>,
    pub netns: NetworkNamespace,
}

impl PodResolvers {
    pub(crate) fn new(cluster_dns: Ipv4Addr) -> Self {
        let resource = Resource::Count("pending DNS queries");
        Self {
            cluster_dns,
            wanted: Mutex::default(),
            has_pods: AtomicBool::new(false),
            attached: RwLock::default(),
            is_used: AtomicBool::new(false),
            queries: Pool::new(resource, QUERIES_MAX, QUERIES_PER_NAMESPACE_MAX),
        }
    }

    /// In a reload, leaves the queries to the previous process until this one knows the pods that ask.
    pub(crate) fn delay_takeover(self: Arc<Self>, data_plane: &DataPlane, tasks: &Tasks) {
        if !data_plane.is_standing_by() {
            return;
        }

        let delay = data_plane.delay_takeover();
        tasks.spawn_once("dns takeover", async move {
            let attached = async {
                let mut retry = Retry::every(ATTACH_POLL_INTERVAL);
                while !self.are_running_pods_attached() {
                    retry.sleep().await;
                }
            };
            let _ = tokio::time::timeout(ATTACH_TIMEOUT, attached).await;
            drop(delay);
        });
    }

    fn are_running_pods_attached(&self) -> bool {
        if !self.has_pods.load(Ordering::Acquire) {
            return false;
        }

        let wanted = self.wanted.lock();
        let attached = self.attached.read();
        let mut addresses = wanted.values().filter_map(|pod| running_address(pod));
        addresses.all(|address| attached.contains_key(&address))
    }
}

/// Returns the address of a pod that runs on the pod network.
fn running_address(pod: &Pod) -> Option<Ipv4Addr> {
    let status = pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Running"))?;
    status.pod_ip.as_ref().filter(|_| status.pod_ip != status.host_ip)?.parse().ok()
}

impl ResolverHooks for PodResolvers {
    fn set_pods(&self, pods: &[Arc<Pod>]) {
        let wanted = pods.iter().filter(|pod| {
            pod.label(STACK_LABEL).is_some() || pod.annotation(DNS_SERVERS).is_some()
        });
        *self.wanted.lock() = wanted.map(|pod| (pod.uid().to_owned(), pod.clone())).collect();
        self.has_pods.store(true, Ordering::Release);
    }

    fn attach(&self, uid: &str, address: Ipv4Addr, netns: File) -> anyhow::Result<()> {
        let Some(pod) = self.wanted.lock().get(uid).cloned() else { return Ok(()) };
        let netns = NetworkNamespace(Arc::new(netns));

        let addresses = self.name_servers(&pod);
        let own_servers =
            (!addresses.is_empty()).then(|| OwnServers { addresses, netns: netns.clone() });
        let resolver = PodResolver { namespace: pod.namespace().to_owned(), own_servers };
        self.attached.write().insert(address, Arc::new(resolver));
        self.is_used.store(true, Ordering::Relaxed);

        in_namespace(&netns.0, || redirect_docker_resolver(self.cluster_dns))?
    }

    fn detach(&self, address: Ipv4Addr) {
        self.attached.write().remove(&address);
    }
}

impl PodResolvers {
    /// Returns the pod's own name servers, except those that are this server.
    fn name_servers(&self, pod: &Pod) -> Vec<SocketAddr> {
        let own = [DOCKER_RESOLVER, self.cluster_dns].map(IpAddr::V4);
        let servers = dns_servers(pod.annotation(DNS_SERVERS).unwrap_or(""));
        servers.filter(|ip| !own.contains(ip)).map(|ip| SocketAddr::new(ip, DNS_PORT)).collect()
    }

    pub(super) fn of_client(&self, client: IpAddr) -> Option<Arc<PodResolver>> {
        match client {
            IpAddr::V4(address) if self.is_used.load(Ordering::Relaxed) => {
                self.attached.read().get(&address).cloned()
            }
            _ => None,
        }
    }

    /// Charges one query to the pod's own name servers to its namespace.
    pub(super) fn charge_query(&self, pod: &PodResolver) -> Result<Charge, Exceeded> {
        self.queries.charge(&Tenant::namespace(&pod.namespace), 1)
    }
}

impl PodResolver {
    /// Returns `NAME.NAMESPACE.svc.ZONE`, for clients such as nginx that use no search domains.
    pub(super) fn full_name(&self, name: &[u8], zone: &[u8]) -> Option<wire::Name> {
        let name = name.strip_suffix(&[0]).filter(|name| !name.is_empty())?;
        let services = wire::name(&format!("{}.svc", self.namespace))?;
        Some([name, services.strip_suffix(&[0])?, zone].concat().into())
    }
}

/// The network namespace of a pod.
#[derive(Clone)]
pub(super) struct NetworkNamespace(Arc<File>);

impl NetworkNamespace {
    /// Creates a socket that belongs to the namespace.
    pub(super) async fn open<T: Send + 'static>(
        &self,
        create: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let netns = self.clone();
        tokio::task::spawn_blocking(move || in_namespace(&netns.0, create)).await??
    }
}

/// Sends port 53 of Docker's resolver address to the cluster's DNS, in this thread's network namespace.
fn redirect_docker_resolver(cluster_dns: Ipv4Addr) -> anyhow::Result<()> {
    // The queries have a loopback source until they are masqueraded.
    std::fs::write(format!("/proc/sys/net/ipv4/conf/{POD_INTERFACE}/route_localnet"), "1")?;

    let mut socket = Socket::open()?;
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
            rule.constant(&cluster_dns.octets(), register(1));
            rule.translate_destination_address(register(1));
        });
    }
    transaction.add_rule("postrouting", |rule| {
        let loopback = Cidr::new(Ipv4Addr::LOCALHOST, 8);
        rule.source_address(register(0)).in_range(register(0), loopback, true);
        rule.destination_address(register(0)).equals(register(0), &cluster_dns.octets());
        rule.masquerade();
    });
    Ok(transaction.commit(&mut socket, "redirect 127.0.0.11 in a pod")?)
}
