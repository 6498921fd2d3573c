//! Carries Services and EndpointSlices from the informers to the proxy and to DNS, and with them the
//! ports of the host that lead to pods, and who else answers names.
//!
//! Why one loop for both: each needs the same thing, the present state of the Services that changed.
//! A change marks the Service's key; while a pass runs, marks gather, so that a storm of changes
//! becomes few passes, and a pass plans only what is marked.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::Config;
use super::dns::records;
use super::dns::server::Server;
use super::dns::zone::Zone;
use super::peers::plan::Peer;
use super::podnet;
use super::proxy::Proxy;
use super::proxy::health::HealthChecks;
use super::proxy::plan::{Reserved, ServiceState};
use crate::reconcile::informer::{Followed, IndexBy, Subscription};
use crate::reconcile::{Informer, Informers, Object, ObjectKey};
use crate::stdx::cidr::Cidr;

/// The label of an EndpointSlice that names its Service.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// The Service whose slices name the API servers.
const API_SERVERS: &str = "default/kubernetes";
/// The informer's index by that label.
static BY_SERVICE: IndexBy<EndpointSlice> =
    IndexBy(|slice| service_of(slice).map(|key| key.to_string()).into_iter().collect());

/// Keys of Services to look at again.
#[derive(Default)]
pub struct Marks {
    keys: Mutex<BTreeSet<ObjectKey>>,
    wake: Notify,
}

impl Marks {
    fn add(&self, key: ObjectKey) {
        self.keys.lock().insert(key);
        self.wake.notify_one();
    }

    /// Wakes the loop though no Service changed.
    pub fn wake(&self) {
        self.wake.notify_one();
    }
}

/// The loop's parts; they outlive a restart of the loop.
pub struct Feed {
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    nodes: Informer<Node>,
    node: String,
    cluster: Cidr,
    marks: Arc<Marks>,
    proxy: Arc<Mutex<Proxy>>,
    dns: Arc<Server>,
    zone: Mutex<Zone>,
    domain: String,
    pods: podnet::Network,
    health: HealthChecks,
    /// What nodes answer themselves, as the proxy was told.
    reserved: Mutex<Reserved>,
    ready: watch::Sender<bool>,
    _subscriptions: [Subscription; 3],
}

impl Feed {
    /// Subscribes to the informers.
    pub fn new(
        informers: &Informers,
        config: &Config,
        proxy: Arc<Mutex<Proxy>>,
        dns: Arc<Server>,
        zone: Zone,
        pods: podnet::Network,
        health: HealthChecks,
    ) -> Self {
        let services = informers.of::<Service>();
        let slices = informers.of::<EndpointSlice>();
        slices.add_index(&BY_SERVICE);
        let nodes = informers.of::<Node>();
        let marks = Arc::new(Marks::default());
        let (of_service, of_slice, of_node) = (marks.clone(), marks.clone(), marks.clone());
        let cluster = config.cluster_cidr;
        let subscriptions = [
            services.subscribe(move |notice| {
                notice.newest().into_iter().for_each(|service| of_service.add(service.key()));
            }),
            slices.subscribe(move |notice| {
                // A slice may have changed hands.
                notice.both().filter_map(|slice| service_of(slice)).for_each(|k| of_slice.add(k));
            }),
            nodes.subscribe(move |notice| {
                let facts = |node: &Arc<Node>| {
                    (resolver(node, cluster), Reserved::of(std::slice::from_ref(node), &[]))
                };
                if notice.old.map(facts) != notice.new.map(facts) {
                    of_node.wake();
                }
            }),
        ];
        Self {
            services,
            slices,
            nodes,
            node: config.node_name.clone(),
            cluster,
            marks,
            proxy,
            dns,
            zone: Mutex::new(zone),
            domain: config.cluster_domain.clone(),
            pods,
            health,
            reserved: Mutex::default(),
            ready: watch::channel(false).0,
            _subscriptions: subscriptions,
        }
    }

    /// What wakes the loop.
    pub fn marks(&self) -> Arc<Marks> {
        self.marks.clone()
    }

    /// True from the first complete pass on.
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    /// Runs until `stop`. The first pass waits until everything is known: what a former process left
    /// in the kernel must not be taken away for want of news.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) -> anyhow::Result<()> {
        tokio::select! {
            () = async {
                tokio::join!(self.services.synced(), self.slices.synced(), self.nodes.synced());
            } => {}
            () = stop.cancelled() => return Ok(()),
        }
        loop {
            let done = self.pass().await;
            self.health.set_healthy(done.is_ok());
            done?;
            tokio::select! {
                () = self.marks.wake.notified() => {}
                () = self.pods.host_ports_changed() => {}
                () = stop.cancelled() => return Ok(()),
            }
        }
    }

    async fn pass(&self) -> anyhow::Result<()> {
        let mut keys = std::mem::take(&mut *self.marks.keys.lock());
        let reserved = self.reserve(&mut keys);
        let changed: Vec<_> = keys.into_iter().map(|key| (key.clone(), self.state(&key))).collect();
        let services = changed.len();
        self.publish(&changed);
        for (key, state) in &changed {
            self.health.set(key, state.as_ref());
        }
        let (proxy, ports) = (self.proxy.clone(), self.pods.host_ports());
        let (own, others) = self.resolvers();
        let sync = move || {
            let mut proxy = proxy.lock();
            proxy.set_host_ports(&ports);
            proxy.set_resolvers(own, &others);
            proxy.set_reserved(reserved);
            proxy.sync(changed)
        };
        let done = tokio::task::spawn_blocking(sync).await?;
        done.context("change the service rules")?;
        if !self.ready.send_replace(true) {
            tracing::info!(services, "service rules and DNS are complete");
        }
        Ok(())
    }

    /// What nodes answer themselves. When that has changed, the Services with addresses from outside
    /// are looked at again.
    fn reserve(&self, keys: &mut BTreeSet<ObjectKey>) -> Reserved {
        let servers = self.slices.by(&BY_SERVICE, API_SERVERS);
        let reserved = Reserved::of(&self.nodes.list(""), &servers);
        let before = std::mem::replace(&mut *self.reserved.lock(), reserved.clone());
        if before != reserved {
            let services = self.services.list("").into_iter();
            keys.extend(services.filter(|one| has_outer_address(one)).map(|one| one.key()));
        }
        reserved
    }

    fn publish(&self, changed: &[(ObjectKey, Option<ServiceState>)]) {
        let mut zone = self.zone.lock();
        for (key, state) in changed {
            let records = state.as_ref().map(|state| records::plan(state, &self.domain));
            zone.set(key.clone(), records.unwrap_or_default());
        }
        zone.complete();
        self.dns.snapshot.store(Arc::new(zone.snapshot()));
    }

    /// Where this node and where others answer names for pods of other nodes.
    fn resolvers(&self) -> (Option<Ipv4Addr>, Vec<Ipv4Addr>) {
        let own = self.nodes.get("", &self.node);
        let own = own.and_then(|node| Peer::of(&node, self.cluster).gateway());
        let all = self.nodes.list("");
        let others = all.iter().filter_map(|node| resolver(node, self.cluster));
        let others: BTreeSet<Ipv4Addr> = others.filter(|other| Some(*other) != own).collect();
        (own, others.into_iter().collect())
    }

    fn state(&self, key: &ObjectKey) -> Option<ServiceState> {
        let service = self.services.at(key)?;
        Some(ServiceState { service, slices: self.slices.by(&BY_SERVICE, &key.to_string()) })
    }
}

/// Whether a Service may answer at addresses that are not of the Service range.
fn has_outer_address(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer") || spec.external_ips.is_some()
    })
}

/// The gateway of a ready node's pods.
fn resolver(node: &Node, cluster: Cidr) -> Option<Ipv4Addr> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready")?;
    Peer::of(node, cluster).gateway().filter(|_| ready.status == "True")
}

fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    slice.label(SERVICE_NAME_LABEL).map(|name| ObjectKey::new(slice.namespace(), name))
}
