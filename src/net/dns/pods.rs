//! Docker's resolver for the pods of stacks: the address 127.0.0.11, short names, and their own name servers.
//!
//! The server knows the pod by either of its addresses. Queries to the pod's own name servers are sent from
//! its namespace, so they reach only what the pod can reach.

use std::collections::HashMap;
use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::answer::{Outcome, Transport, answer_as};
use super::docker_resolver::{self, Relays};
use super::netns::NetworkNamespace;
use super::shared_names::{SharedNames, service_key};
use super::wire::{self, Question};
use super::zone::{Lookup, Snapshot};
use crate::net::config::{DNS_PORT, NetworkConfig};
use crate::net::podnet::hooks::ResolverHooks;
use crate::object::annotations::{DNS_SERVERS, SERVICE_LABEL, STACK_LABEL, dns_servers};
use crate::reconcile::{Informers, Object};
use crate::stdx::budget::{Charge, Exceeded, Pool, Resource, Tenant};
use crate::stdx::net::DOCKER_RESOLVER;
use crate::stdx::net::ip::{DualStack, Family, HasFamily as _};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::data_plane::DataPlane;
use crate::stdx::tasks::retry::Retry;

/// Pending queries to pods' own name servers. They leave half of a socket's queue to all other queries.
const QUERIES_MAX: usize = 512;
/// Also ends a loop through a name server that forwards to the cluster's DNS.
const QUERIES_PER_NAMESPACE_MAX: usize = 128;
/// How long a reload waits for the kubelet to attach the running pods again. Docker may be down.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(5);
const ATTACH_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The pods of this node that have Docker's resolver.
pub(crate) struct PodResolvers {
    cluster_dns: DualStack<IpAddr>,
    /// By UID. These pods may not be attached yet.
    wanted: Mutex<HashMap<String, Arc<Pod>>>,
    /// Whether the kubelet has filled `wanted`.
    has_pods: AtomicBool,
    attached: RwLock<HashMap<IpAddr, Arc<PodResolver>>>,
    /// Spares the queries of a node without stacks the lock.
    is_used: AtomicBool,
    queries: Pool,
    relays: Relays,
    shared_names: Arc<SharedNames>,
}

/// How short names and names outside the cluster domain are resolved for one pod.
pub(super) struct PodResolver {
    namespace: String,
    /// The pod's [`service_key`].
    service: String,
    shared_names: Arc<SharedNames>,
    pub own_servers: Option<OwnServers>,
    _stop_relay: DropGuard,
}

pub(super) struct OwnServers {
    pub addresses: Vec<SocketAddr>,
    pub netns: NetworkNamespace,
}

impl PodResolvers {
    pub(crate) fn new(config: &NetworkConfig, informers: &Informers, tasks: &Tasks) -> Self {
        let resource = Resource::Count("pending DNS queries");
        Self {
            cluster_dns: config.stacks.map(|stack| stack.dns),
            wanted: Mutex::default(),
            has_pods: AtomicBool::new(false),
            attached: RwLock::default(),
            is_used: AtomicBool::new(false),
            queries: Pool::new(resource, QUERIES_MAX, QUERIES_PER_NAMESPACE_MAX),
            relays: Relays::new(tasks.data_plane()),
            shared_names: Arc::new(SharedNames::watch(informers)),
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
fn running_address(pod: &Pod) -> Option<IpAddr> {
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

    fn attach(&self, uid: &str, addresses: DualStack<IpAddr>, netns: File) -> anyhow::Result<()> {
        let Some(pod) = self.wanted.lock().get(uid).cloned() else { return Ok(()) };
        let netns = NetworkNamespace::new(netns);

        let servers = self.name_servers(&pod);
        let detached = CancellationToken::new();
        let [stack, service] = [STACK_LABEL, SERVICE_LABEL].map(|key| pod.label(key).unwrap_or(""));
        let resolver = Arc::new(PodResolver {
            namespace: pod.namespace().to_owned(),
            service: service_key(pod.namespace(), stack, service),
            shared_names: self.shared_names.clone(),
            own_servers: (!servers.is_empty())
                .then(|| OwnServers { addresses: servers, netns: netns.clone() }),
            _stop_relay: detached.clone().drop_guard(),
        });
        self.attached.write().extend(addresses.iter().map(|address| (address, resolver.clone())));
        self.is_used.store(true, Ordering::Relaxed);

        let reachable = self.cluster_dns.iter().filter(|it| addresses.get(it.family()).is_some());
        let reachable = DualStack::first_of_each(reachable).unwrap_or(self.cluster_dns);
        match reachable.get(Family::V4).unwrap_or(reachable.primary()) {
            IpAddr::V4(server) => docker_resolver::redirect_to_cluster(&netns, server),
            IpAddr::V6(server) => self.relays.start(netns, server, pod.namespace(), detached),
        }
    }

    fn detach(&self, address: IpAddr) {
        let mut attached = self.attached.write();
        if let Some(removed) = attached.remove(&address) {
            attached.retain(|_, resolver| !Arc::ptr_eq(resolver, &removed));
        }
    }
}

impl PodResolvers {
    /// Returns the pod's own name servers, except those that are this server.
    fn name_servers(&self, pod: &Pod) -> Vec<SocketAddr> {
        dns_servers(pod.annotation(DNS_SERVERS).unwrap_or(""))
            .map(|ip| ip.to_canonical())
            .filter(|ip| *ip != DOCKER_RESOLVER && !is_own_address(self.cluster_dns, *ip))
            .map(|ip| SocketAddr::new(ip, DNS_PORT))
            .collect()
    }

    pub(super) fn of_client(&self, client: IpAddr) -> Option<Arc<PodResolver>> {
        if !self.is_used.load(Ordering::Relaxed) {
            return None;
        }

        self.attached.read().get(&client).cloned()
    }

    /// Charges one query to the pod's own name servers to its namespace.
    pub(super) fn charge_query(&self, pod: &PodResolver) -> Result<Charge, Exceeded> {
        self.queries.charge(&Tenant::namespace(&pod.namespace), 1)
    }
}

impl PodResolver {
    /// Answers a question for a Service without the cluster's domain, as in `db` or `db.shop`.
    pub(super) fn answer_short_name(
        &self,
        request: &[u8],
        question: &Question,
        snapshot: &Snapshot,
        transport: Transport,
    ) -> Option<Outcome> {
        let answer = |name: wire::Name| answer_as(name, request, question, snapshot, transport);
        let own = self.full_names(&question.name, &snapshot.zone).into_iter().find_map(answer);
        own.or_else(|| {
            answer(self.shared_names.full_name(&self.service, &question.name, &snapshot.zone)?)
        })
    }

    /// Answers a request for a name that the pod's namespace lacks, if a service in a shared network has that
    /// name. A client that follows its search list asks for `db` as `db.NAMESPACE.svc.cluster.local`.
    pub(super) fn answer_searched_name(
        &self,
        request: &[u8],
        snapshot: &Snapshot,
        transport: Transport,
    ) -> Option<Outcome> {
        let question = wire::question(request).ok()?;
        let domain = wire::name(&format!("{}.svc", self.namespace))?;
        let start = question.name.strip_suffix(&*snapshot.zone)?;
        let plain = start.strip_suffix(&domain[..domain.len() - 1])?;

        let name = self.shared_names.full_name(&self.service, plain, &snapshot.zone)?;
        match snapshot.find(&question.name) {
            Lookup::Nothing(_) => answer_as(name, request, &question, snapshot, transport),
            _ => None,
        }
    }

    /// Returns a name with each of the cluster's search domains, for clients that do not try those. nginx
    /// never does, and musl does not if the name has as many dots as the option `ndots` says.
    fn full_names(&self, name: &[u8], zone: &[u8]) -> Vec<wire::Name> {
        let Some(start) = name.strip_suffix(&[0]).filter(|start| !start.is_empty()) else {
            return Vec::new();
        };

        // A single label can only be a Service of the pod's own namespace.
        let own = format!("{}.svc", self.namespace);
        let count = if wire::labels(name).count() == 1 { 1 } else { 3 };
        let domains = [own.as_str(), "svc", ""].into_iter().take(count).filter_map(wire::name);
        domains.map(|domain| [start, &domain[..domain.len() - 1], zone].concat().into()).collect()
    }
}

/// Whether a name server is this one, so that a query to it would loop.
pub(super) fn is_own_address(cluster_dns: DualStack<IpAddr>, server: IpAddr) -> bool {
    cluster_dns.iter().any(|own| own == server.to_canonical())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::net::dns::records::{RecordData, RecordsByName};
    use crate::net::dns::shared_names::tests::names_in;
    use crate::net::dns::zone::Zone;
    use crate::reconcile::ObjectKey;

    fn add_db(zone: &mut Zone, namespace: &str, address: [u8; 4]) {
        let name = wire::name(&format!("db.{namespace}.svc.cluster.local")).unwrap();
        let records = BTreeSet::from([RecordData::Address(address.into())]);
        zone.replace(ObjectKey::new(namespace, "db"), RecordsByName::from([(name, records)]));
    }

    fn query(name: &str) -> Vec<u8> {
        let mut request = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        request.extend_from_slice(&wire::name(name).unwrap());
        request.extend_from_slice(&[0, 1, 0, 1]);
        request
    }

    /// Returns the address in the last record of a response.
    fn address(outcome: Option<Outcome>) -> Option<[u8; 4]> {
        let Outcome::Send(response) = outcome? else { return None };
        response.last_chunk().copied()
    }

    #[test]
    fn a_name_in_a_shared_network_resolves_unless_the_own_stack_has_it() {
        let pod = PodResolver {
            namespace: "blog".to_owned(),
            service: service_key("blog", "blog", "web"),
            shared_names: Arc::new(names_in("back")),
            own_servers: None,
            _stop_relay: CancellationToken::new().drop_guard(),
        };
        let bare = |zone: &Zone| {
            let request = query("db");
            let question = wire::question(&request).ok()?;
            address(pod.answer_short_name(&request, &question, &zone.snapshot(), Transport::Udp))
        };
        let searched = |zone: &Zone, namespace: &str| {
            let request = query(&format!("db.{namespace}.svc.cluster.local"));
            address(pod.answer_searched_name(&request, &zone.snapshot(), Transport::Udp))
        };

        let mut zone =
            Zone::for_cluster("cluster.local", "10.43.0.10".parse().unwrap(), Vec::new()).unwrap();
        zone.complete();
        add_db(&mut zone, "shop", [10, 43, 1, 1]);
        assert_eq!(bare(&zone), Some([10, 43, 1, 1]));
        assert_eq!(searched(&zone, "blog"), Some([10, 43, 1, 1]));
        assert_eq!(searched(&zone, "other"), None);

        add_db(&mut zone, "blog", [10, 43, 2, 2]);
        assert_eq!(bare(&zone), Some([10, 43, 2, 2]));
        assert_eq!(searched(&zone, "blog"), None);
    }
}
