//! What the cluster decides about names outside its zone: node names, custom hosts, rewrites and the name
//! servers of stub domains. They come from the Node objects and from the two ConfigMaps of [`dns_config`].

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use parking_lot::RwLock;
use tokio::sync::Notify;

use super::answer::{Response, Transport};
use super::node_names::NodeNames;
use super::pods::is_own_address;
use super::server::Server;
use super::wire::{self, Code, HEADER, Name, Question, kind};
use super::zone::{TTL_SECONDS, record_bytes};
use crate::net::config::NetworkConfig;
use crate::object::dns_config::custom::{self, CustomConfig, Upstream};
use crate::object::dns_config::rewrite::Rewrites;
use crate::object::dns_config::{self, DnsConfig};
use crate::reconcile::informer::CacheSync as _;
use crate::reconcile::{Informer, Informers, Object as _};
use crate::stdx::net::ip::{DualStack, Family, HasFamily as _, to_octets};
use crate::stdx::tasks::{RESTART, Tasks};

/// How long after startup queries wait for the overrides. A node may start while no master is reachable.
const LOAD_TIMEOUT: Duration = Duration::from_secs(4);

/// The name servers that replace those of the host.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct NameServers {
    /// By domain. The root domain holds `upstreamNameservers`.
    by_domain: HashMap<Name, Upstream>,
}

impl NameServers {
    /// Returns the name servers of the most specific domain that contains `name`, or `None` for those of
    /// the host.
    pub(super) fn find(&self, name: &[u8]) -> Option<Vec<SocketAddr>> {
        let mut domains = std::iter::successors(Some(name), |name| wire::parent(name));
        match domains.find_map(|domain| self.by_domain.get(domain))? {
            Upstream::Host => None,
            Upstream::Servers(servers) => Some(servers.clone()),
        }
    }

    fn insert(&mut self, domain: &str, mut upstream: Upstream, own_addresses: DualStack<IpAddr>) {
        if let Upstream::Servers(servers) = &mut upstream {
            servers.retain(|server| !is_own_address(own_addresses, server.ip()));
        }

        self.by_domain.extend(wire::name(domain).map(|domain| (domain, upstream)));
    }
}

/// The overrides of one version of the ConfigMaps.
#[derive(Debug, Default)]
pub(super) struct Overrides {
    addresses: HashMap<Name, Vec<IpAddr>>,
    /// The addresses of all names below a domain.
    wildcards: HashMap<Name, Vec<IpAddr>>,
    /// The first name of each address, for reverse lookups.
    names: HashMap<IpAddr, Name>,
    nodes: Arc<RwLock<NodeNames>>,
    pub(super) servers: NameServers,
    /// `None` if there is no rule.
    rewrites: Option<Arc<Rewrites>>,
}

impl Overrides {
    /// Builds the overrides. `config` takes precedence over `custom`, and both over the nodes. The name
    /// servers `own_addresses` are skipped, because they would cause a loop.
    pub(super) fn new(
        config: &DnsConfig,
        custom: &CustomConfig,
        nodes: Arc<RwLock<NodeNames>>,
        own_addresses: DualStack<IpAddr>,
    ) -> Self {
        let rewrites = (!custom.rewrites.is_empty()).then(|| custom.rewrites.clone());
        let mut this = Self { nodes, rewrites, ..Self::default() };

        let taken: HashSet<&String> = config.hosts.iter().map(|(name, _)| name).collect();
        let custom_hosts = custom.hosts.iter().filter(|(name, _)| !taken.contains(name));
        for (name, address) in config.hosts.iter().chain(custom_hosts) {
            this.add_host(name, *address);
        }

        for (domain, upstream) in &custom.forwards {
            this.servers.insert(domain, upstream.clone(), own_addresses);
        }

        let stubs = config.stub_domains.iter().map(|(domain, servers)| (domain.as_str(), servers));
        for (domain, servers) in stubs.chain([("", &config.upstream_servers)]) {
            if !servers.is_empty() {
                this.servers.insert(domain, Upstream::Servers(servers.clone()), own_addresses);
            }
        }

        this
    }

    /// Returns the name that is resolved in place of `name`. A rule can make one that is invalid.
    pub(super) fn rewrite(&self, name: &[u8]) -> Option<String> {
        let rewrites = self.rewrites.as_ref()?;

        let labels: Vec<_> = wire::labels(name).map(String::from_utf8_lossy).collect();
        rewrites.apply(&labels.join("."))
    }

    fn add_host(&mut self, text: &str, address: IpAddr) {
        if let Some(domain) = text.strip_prefix("*.").and_then(wire::name) {
            self.wildcards.entry(domain).or_default().push(address);
        } else if let Some(name) = wire::name(text) {
            self.names.entry(address).or_insert_with(|| name.clone());
            self.addresses.entry(name).or_default().push(address);
        }
    }

    fn find_addresses(&self, name: &[u8]) -> Option<Vec<IpAddr>> {
        if let Some(addresses) = self.addresses.get(name) {
            return Some(addresses.clone());
        }
        if let Some(addresses) = self.nodes.read().addresses_of(name) {
            return Some(addresses.iter().collect());
        }

        let mut domains = std::iter::successors(wire::parent(name), |name| wire::parent(name));
        domains.find_map(|domain| self.wildcards.get(domain)).cloned()
    }

    fn find_name(&self, address: IpAddr) -> Option<Name> {
        if let Some(name) = self.names.get(&address) {
            return Some(name.clone());
        }
        self.nodes.read().names_of(address).find(|name| !self.addresses.contains_key(name))
    }

    /// Answers an address or reverse query for a node or a custom host. Like a hosts file, these do not
    /// affect other record types.
    pub(super) fn answer(
        &self,
        request: &[u8],
        question: &Question,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let records: Vec<(u16, Vec<u8>)> = match question.kind {
            kind::A | kind::AAAA | kind::ANY => {
                let addresses = self.find_addresses(&question.name)?.into_iter();
                addresses.map(|address| (wire::address_kind(address), to_octets(address))).collect()
            }
            kind::PTR => {
                let name = self.find_name(wire::parse_reverse_name(&question.name)?)?;
                vec![(kind::PTR, name.to_vec())]
            }
            _ => return None,
        };

        let mut response = Response::new(request, question, transport);
        for (record_type, data) in records {
            if question.kind == record_type || question.kind == kind::ANY {
                let owner = [0xc0, HEADER as u8];
                response.record(&record_bytes(&owner, record_type, TTL_SECONDS, &data));
            }
        }
        Some(response.finish(Code::NoError))
    }
}

/// Keeps the server's overrides up to date.
struct OverrideSync {
    config: NetworkConfig,
    server: Arc<Server>,
    nodes: Informer<Node>,
    config_maps: Informer<ConfigMap>,
    custom_maps: Informer<ConfigMap>,
}

/// Starts the task that updates the server's overrides. Call it before the server receives queries.
pub(in crate::net) fn start(
    config: &NetworkConfig,
    server: Arc<Server>,
    informers: &Informers,
    tasks: &Tasks,
) {
    server.forwarder.wait_for_overrides();

    let sync = Arc::new(OverrideSync {
        config: config.clone(),
        server,
        nodes: informers.of(),
        config_maps: watch_config_map(dns_config::NAME, informers, tasks),
        custom_maps: watch_config_map(custom::NAME, informers, tasks),
    });
    tasks.spawn_loop("dns overrides", RESTART, move || sync.clone().run());
}

fn watch_config_map(name: &str, informers: &Informers, tasks: &Tasks) -> Informer<ConfigMap> {
    let by_name = format!("metadata.name={name}");
    Informer::start(tasks, informers.client(), dns_config::NAMESPACE, "", &by_name)
}

/// Returns a node's internal addresses in the families that pods have.
fn node_addresses(node: &Node, families: DualStack<Family>) -> Option<DualStack<IpAddr>> {
    let entries = node.status.as_ref()?.addresses.iter().flatten();
    let addresses = entries
        .filter(|entry| entry.type_ == "InternalIP")
        .filter_map(|entry| entry.address.parse::<IpAddr>().ok())
        .filter(|address| !address.is_loopback() && families.get(address.family()).is_some());

    DualStack::first_of_each(addresses)
}

/// The parsed form of a ConfigMap, which is kept while the other one changes.
#[derive(Default)]
struct Parsed<T> {
    revision: Option<u64>,
    value: T,
}

impl<T: Default> Parsed<T> {
    fn update(&mut self, config_map: Option<Arc<ConfigMap>>, parse: impl Fn(&ConfigMap) -> T) {
        let revision = config_map.as_ref().map(|map| map.revision());
        if self.revision != revision {
            self.revision = revision;
            self.value = config_map.map(|map| parse(&map)).unwrap_or_default();
        }
    }
}

impl OverrideSync {
    async fn run(self: Arc<Self>) -> anyhow::Result<()> {
        let synced = async {
            tokio::join!(self.nodes.synced(), self.config_maps.synced(), self.custom_maps.synced())
        };
        let _ = tokio::time::timeout(LOAD_TIMEOUT, synced).await;

        let wake = Arc::new(Notify::new());
        let nodes = Arc::new(RwLock::new(NodeNames::default()));
        let on_node = nodes.clone();
        let on_config_map = wake.clone();
        let on_custom_map = wake.clone();
        let families = self.config.stacks.families();
        let _subscriptions = [
            self.nodes.subscribe(move |event| {
                let Some(node) = event.newest() else { return };
                let addresses = event.new.and_then(|node| node_addresses(node, families));
                on_node.write().set(node.name(), addresses);
            }),
            self.config_maps.subscribe(move |_| on_config_map.notify_one()),
            self.custom_maps.subscribe(move |_| on_custom_map.notify_one()),
        ];

        let mut config = Parsed::default();
        let mut custom = Parsed::default();
        loop {
            let config_map = self.config_maps.get(dns_config::NAMESPACE, dns_config::NAME);
            config.update(config_map, |map| self.parse(map));
            let custom_map = self.custom_maps.get(dns_config::NAMESPACE, custom::NAME);
            custom.update(custom_map, |map| self.parse_custom(map));

            let overrides = Overrides::new(
                &config.value,
                &custom.value,
                nodes.clone(),
                self.config.stacks.map(|stack| stack.dns),
            );
            self.server.forwarder.set_overrides(overrides);
            wake.notified().await;
        }
    }

    /// Parses the ConfigMap, which an older release may have stored without validation.
    fn parse(&self, config_map: &ConfigMap) -> DnsConfig {
        let mut config = DnsConfig::default();
        let source = config_map.key();
        for (key, text) in config_map.data.iter().flatten() {
            if let Err(error) = config.set(key, text) {
                tracing::warn!("ignoring {key} in the ConfigMap {source}: {error}");
            }
        }

        let names = config.stub_domains.keys().chain(config.hosts.iter().map(|(name, _)| name));
        self.warn_about_cluster_names(config_map, names.map(String::as_str));
        config
    }

    fn parse_custom(&self, config_map: &ConfigMap) -> CustomConfig {
        let data = config_map.data.iter().flatten();
        let custom = CustomConfig::parse(data.map(|(key, text)| (key.as_str(), text.as_str())));
        for warning in &custom.warnings {
            tracing::warn!("in the ConfigMap {}: {warning}", config_map.key());
        }

        let names = custom.forwards.keys().chain(custom.hosts.iter().map(|(name, _)| name));
        let names = names.map(String::as_str).chain(custom.rewrites.literal_names());
        self.warn_about_cluster_names(config_map, names);
        custom
    }

    fn warn_about_cluster_names<'a>(
        &self,
        config_map: &ConfigMap,
        mut names: impl Iterator<Item = &'a str>,
    ) {
        let suffix = format!(".{}", self.config.cluster_domain);
        if let Some(name) = names.find(|name| format!(".{name}").ends_with(&suffix)) {
            tracing::warn!(
                "ignoring {name} in the ConfigMap {}: names in the cluster domain come only from \
                 Services",
                config_map.key()
            );
        }
    }
}
