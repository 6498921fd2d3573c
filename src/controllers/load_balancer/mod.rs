//! The built-in load balancer: publishes node addresses as the ingress of LoadBalancer Services.
//!
//! Every node's proxy accepts traffic for a Service's ingress addresses, so no external load balancer is
//! needed. Services with a `loadBalancerClass` are left to that class's controller. The service account
//! and event reasons are those of upstream's cloud-provider service controller. Two Services cannot share
//! a port in one IP family: the first to ask keeps it, and the other gets a warning event. Nor does a Service
//! get a port that the built-in ingress uses on a node.
//!
//! With `--load-balancer-pool`, `floating` gives the Services their addresses instead.

mod conflicts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IngressClass;
use serde_json::{Value, json};

use self::conflicts::{EXPOSED, HOST_PORT, NODE_PORT, has_host_port, is_exposed, is_node_port};
use super::common::node_addresses;
use super::common::service_pods::ip_families;
use crate::client::PatchKind;
use crate::model::floating::SettingsCache;
use crate::model::ownership::naming::Holder;
use crate::model::ownership::services::{Frontends, Port, is_managed, node_ports, ports};
use crate::object::ingress::{CLASS_NAME, NodePorts, ServingNodes, ports_in_use, serving_label};
use crate::object::status::Result;
use crate::object::well_known::label;
use crate::object::well_known::taint::TO_BE_DELETED;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, IndexBy, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::recorder::EventType;
use crate::reconcile::{CachedPod, Change, Encoded, Object, ObjectKey};
use crate::stdx::limits::RESERVED_PORTS;
use crate::stdx::net::ip::{DualStack, Family, HasFamily};

/// Maximum number of ingress addresses of one family in a Service's status, to keep it small. Unlisted
/// nodes also accept its traffic.
const ADDRESSES_MAX: usize = 64;
/// A node with this label is not published as an ingress address, unless the value is one of
/// [`FALSE_VALUES`].
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The strings that Go's `ParseBool` reads as false.
const FALSE_VALUES: [&str; 6] = ["0", "f", "F", "false", "False", "FALSE"];
/// The index of slices by "namespace/service".
pub(super) static BY_SERVICE: IndexBy<Encoded<EndpointSlice>> = IndexBy(|slice| {
    let name = slice.label(label::SERVICE_NAME);
    name.map(|name| ObjectKey::new(slice.namespace(), name).to_string()).into_iter().collect()
});

/// The Services that this controller manages, all under "".
pub(super) static MANAGED: IndexBy<Service> =
    IndexBy(|service| Vec::from_iter(is_managed(service).then(String::new)));

/// The fields of a Node that determine whether its address is published as a load balancer ingress.
#[derive(Clone, Debug, PartialEq, Eq)]
struct IngressNode {
    name: String,
    address: IpAddr,
    ready: bool,
    /// The node's kubelet port, which no LoadBalancer Service may use.
    kubelet: Option<i32>,
}

/// Whether load balancers must not use a node, because of its label or because it is being removed.
pub(super) fn is_excluded(node: &Node) -> bool {
    let excluded = node.label(EXCLUDED).is_some_and(|value| !FALSE_VALUES.contains(&value));
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_ref()).into_iter().flatten();
    excluded || node.is_deleting() || taints.into_iter().any(|taint| taint.key == TO_BE_DELETED)
}

fn to_ingress_node(node: &Node, family: Family) -> Option<IngressNode> {
    let status = node.status.as_ref()?;
    let mut addresses = node_addresses::external(node).chain(node_addresses::internal(node));
    let address = addresses.find(|address| address.family() == family)?;

    let endpoints = status.daemon_endpoints.as_ref();
    let conditions = status.conditions.iter().flatten();
    (!is_excluded(node)).then(|| IngressNode {
        name: node.name().to_owned(),
        address,
        ready: conditions.into_iter().any(|one| one.type_ == "Ready" && one.status == "True"),
        kubelet: endpoints.and_then(|all| all.kubelet_endpoint.as_ref()).map(|it| it.port),
    })
}

fn ingress_nodes(nodes: &[Arc<Node>], family: Family) -> Vec<IngressNode> {
    nodes.iter().filter_map(|node| to_ingress_node(node, family)).collect()
}

/// The names of the nodes that host a ready endpoint in these EndpointSlices.
pub(super) fn nodes_with_endpoints(slices: &[Arc<EndpointSlice>]) -> BTreeSet<String> {
    let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let ready = endpoints.filter(|endpoint| {
        endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
    });
    ready.filter_map(|endpoint| endpoint.node_name.clone()).collect()
}

/// A Service that may have the same port at a node's address.
struct Rival {
    frontends: Frontends,
    /// The families in which it asks this controller for addresses.
    families: Option<DualStack<Family>>,
}

impl Rival {
    fn of(service: &Service) -> Self {
        let families = is_managed(service).then(|| ip_families(service));
        Self { frontends: Frontends::of(service), families }
    }
}

/// The cluster state from which one Service's ingress addresses of one family are computed.
struct PlanInput<'a> {
    service: &'a Service,
    family: Family,
    own: &'a Frontends,
    others: &'a [Rival],
    hosts: &'a [IngressNode],
    /// The nodes with ready endpoints of the Service.
    serving: BTreeSet<String>,
    /// The API server port, which is also bound on node addresses.
    api_port: i32,
    /// The nodes on which the built-in ingress has a port of the Service, with that port.
    ingress_ports: &'a BTreeMap<String, u16>,
}

/// Returns the nodes on which the built-in ingress has one of a Service's ports, with that port.
fn ports_taken_by_ingress(
    service: &Service,
    listeners: &BTreeSet<u16>,
    nodes: &[Arc<Node>],
) -> BTreeMap<String, u16> {
    let wanted = ports(service);
    let serving = ServingNodes::new(nodes);
    let taken = nodes.iter().filter(|node| serving.contains(node)).filter_map(|node| {
        let node_ports = NodePorts::from_node(node)?;
        let mut bound = listeners.iter().map(|port| node_ports.host_port(*port));
        let port = bound.find(|port| wanted.contains(&("TCP".to_owned(), i32::from(*port))))?;
        Some((node.name().to_owned(), port))
    });
    taken.collect()
}

/// Why a Service cannot have ingress addresses.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("port {port}/{protocol} is reserved by the nodes; use another port")]
    ReservedPort { protocol: String, port: i32 },
    #[error("port {port}/{protocol} is taken by {holder}")]
    TakenByService { protocol: String, port: i32, holder: String },
    #[error(
        "port {port}/TCP is taken by the built-in ingress; use an Ingress or another port, or \
         start the masters with --disable ingress"
    )]
    TakenByIngress { port: u16 },
    #[error("loadBalancerIP {address} is not the address of a node")]
    NotANodeAddress { address: String },
    #[error("loadBalancerIP {address} is not in the Service's ipFamilies")]
    OtherFamily { address: IpAddr },
    #[error("no node has an {0} address; add one to --node-ip or --node-external-ip")]
    NoNodeOfFamily(Family),
}

/// Checks that neither the nodes nor another Service have the Service's ports.
fn check_ports(input: &PlanInput<'_>) -> std::result::Result<(), Refusal> {
    let wanted = ports(input.service);
    let servers = input.hosts.iter().filter_map(|host| host.kubelet).chain([input.api_port]);
    for port in servers {
        if wanted.contains(&("TCP".to_owned(), port)) {
            return Err(Refusal::ReservedPort { protocol: "TCP".to_owned(), port });
        }
    }

    // Reject the Service only if all of its ports are reserved for the nodes; otherwise the proxy skips
    // the reserved ones. For example, a Git server exposes port 22 along with 80 and 443.
    let reserved = RESERVED_PORTS.map(|(protocol, port)| (protocol.to_owned(), i32::from(port)));
    if let Some((protocol, port)) =
        wanted.first().filter(|_| wanted.iter().all(|one| reserved.contains(one)))
    {
        return Err(Refusal::ReservedPort { protocol: protocol.clone(), port: *port });
    }

    let family = input.family;
    let asking =
        input.others.iter().filter(|it| it.families.is_some_and(|it| it.get(family).is_some()));
    let contested = asking.flat_map(|Rival { frontends, .. }| {
        let common = frontends.ports.intersection(&wanted);
        common.map(move |port| (frontends.rank(family, port), port, &frontends.service))
    });
    let first = contested.filter(|(rank, port, _)| *rank < input.own.rank(family, port)).min();
    first.map_or(Ok(()), |(_, port, service)| Err(taken_by(input, service, port)))
}

fn taken_by(input: &PlanInput<'_>, service: &ObjectKey, (protocol, port): &Port) -> Refusal {
    let holder = Holder::new("Service", service.clone()).as_seen_from(input.service.namespace());
    Refusal::TakenByService { protocol: protocol.clone(), port: *port, holder }
}

/// Checks that no other namespace had one of the Service's ports at an address first, through `externalIPs`.
fn check_address(input: &PlanInput<'_>, address: IpAddr) -> std::result::Result<(), Refusal> {
    let own = input.own;
    for Rival { frontends: other, .. } in input.others {
        if other.external.contains(&address) && other.service.namespace != own.service.namespace {
            let mut common = other.ports.intersection(&own.ports);
            let taken =
                common.find(|it| other.has(address, Some(it)) && !own.has(address, Some(it)));
            if let Some(port) = taken {
                return Err(taken_by(input, &other.service, port));
            }
        }
    }

    Ok(())
}

/// Parses the Service's `loadBalancerIP`.
fn requested_address(service: &Service) -> std::result::Result<Option<IpAddr>, Refusal> {
    let text = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(None) };

    match text.parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(address) if ip_families(service).get(address.family()).is_some() => Ok(Some(address)),
        Ok(address) => Err(Refusal::OtherFamily { address }),
        Err(_) => Err(Refusal::NotANodeAddress { address: text.to_owned() }),
    }
}

/// Returns the Service's ingress addresses of one family.
fn plan(input: &PlanInput<'_>) -> std::result::Result<Vec<String>, Refusal> {
    check_ports(input)?;

    // Nodes behind one NAT gateway share an address, and all of them serve what is published at it.
    let with_ingress =
        input.hosts.iter().filter(|host| input.ingress_ports.contains_key(&host.name));
    let taken: BTreeSet<&IpAddr> = with_ingress.map(|host| &host.address).collect();
    let is_free = |host: &&IngressNode| !taken.contains(&host.address);
    if let Some(port) = input.ingress_ports.values().next()
        && !input.hosts.is_empty()
        && !input.hosts.iter().any(|host| is_free(&host))
    {
        return Err(Refusal::TakenByIngress { port: *port });
    }

    let spec = input.service.spec.as_ref();
    let local = spec.and_then(|spec| spec.external_traffic_policy.as_deref()) == Some("Local");
    let any_ready = input.hosts.iter().any(|host| host.ready);
    let hosts = input.hosts.iter().filter(|host| host.ready || !any_ready);
    let mut hosts: Vec<&IngressNode> = hosts.filter(is_free).collect();

    let refusal = hosts.first().and_then(|host| check_address(input, host.address).err());
    hosts.retain(|host| check_address(input, host.address).is_ok());
    if let Some(refusal) = refusal.filter(|_| hosts.is_empty()) {
        return Err(refusal);
    }

    // A Service has addresses before its first pod. `healthCheckNodePort` tells that none of them serves.
    if local && hosts.iter().any(|host| input.serving.contains(&host.name)) {
        hosts.retain(|host| input.serving.contains(&host.name));
    }

    let mut seen = BTreeSet::new();
    hosts.retain(|&host| seen.insert(&host.address));

    if let Some(requested) = requested_address(input.service)?
        && requested.family() == input.family
    {
        if input.hosts.iter().all(|host| host.address != requested) {
            return Err(Refusal::NotANodeAddress { address: requested.to_string() });
        }
        hosts.retain(|host| host.address == requested);
    }

    Ok(hosts.iter().take(ADDRESSES_MAX).map(|host| host.address.to_string()).collect())
}

pub(super) fn current_ingress(service: &Service) -> Vec<String> {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = status.and_then(|status| status.ingress.as_ref()).into_iter().flatten();
    let name = |one: &LoadBalancerIngress| one.ip.clone().or_else(|| one.hostname.clone());
    ingress.filter_map(name).collect()
}

/// The built-in load balancer controller.
pub struct LoadBalancerController {
    services: Informer<Service>,
    nodes: Informer<Node>,
    pods: Informer<CachedPod>,
    slices: Informer<Encoded<EndpointSlice>>,
    classes: Informer<IngressClass>,
    floating: SettingsCache,
    api_port: u16,
}

impl LoadBalancerController {
    /// Creates the controller. `api_port` is the API server's port, which no Service may use on node
    /// addresses.
    pub fn new(informers: &Informers, api_port: u16) -> Self {
        let slices = informers.of::<Encoded<EndpointSlice>>();
        slices.add_index(&BY_SERVICE);
        let services = informers.of::<Service>();
        services.add_index(&EXPOSED);
        services.add_index(&NODE_PORT);
        let pods = informers.of::<CachedPod>();
        pods.add_index(&HOST_PORT);

        let floating = SettingsCache::new(informers);
        Self {
            services,
            nodes: informers.of(),
            pods,
            slices,
            classes: informers.of(),
            floating,
            api_port,
        }
    }
}

/// All Services that this controller manages.
pub(super) fn managed_services(services: &Informer<Service>) -> Vec<Arc<Service>> {
    services.by_index(&MANAGED, "")
}

#[async_trait]
impl Controller for LoadBalancerController {
    fn name(&self) -> &'static str {
        "service"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.services.clone()),
            Arc::new(self.nodes.clone()),
            Arc::new(self.pods.clone()),
            Arc::new(self.slices.clone()),
            Arc::new(self.classes.clone()),
            Arc::new(self.floating.informer.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let services = self.services.list("").into_iter();
        services
            .filter(|it| is_exposed(it) || is_node_port(it) || !current_ingress(it).is_empty())
            .map(|it| it.key())
            .collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let all = {
            let services = self.services.clone();
            let queue = queue.clone();
            move || {
                services
                    .by_index(&EXPOSED, "")
                    .iter()
                    .for_each(|service| queue.add_batched(service.key()))
            }
        };
        let of_service = queue.clone();
        let of_slice = queue.clone();
        let enqueue_all_for_node = all.clone();
        let enqueue_all_for_class = all.clone();
        let enqueue_all_for_pool = all.clone();
        let enqueue_all_for_pod = all.clone();

        vec![
            self.classes.subscribe(move |_| enqueue_all_for_class()),
            self.floating.informer.subscribe(move |_| enqueue_all_for_pool()),
            self.pods.subscribe_to_changes(move |event| {
                let holds = |pod: &Arc<CachedPod>| has_host_port(pod);
                if event.old.is_some_and(holds) != event.new.is_some_and(holds) {
                    enqueue_all_for_pod();
                }
            }),
            self.services.subscribe(move |event| {
                if event.old_and_new().any(|service| is_exposed(service) || is_node_port(service)) {
                    event.new.into_iter().for_each(|service| of_service.add(service.key()));

                    // A port that one Service releases may unblock another.
                    let relevant_fields = |service: &Arc<Service>| {
                        let Rival { frontends, families } = Rival::of(service);
                        (
                            families,
                            frontends.published.is_empty(),
                            frontends.external,
                            frontends.ports,
                            node_ports(service),
                        )
                    };

                    if event.old.map(relevant_fields) != event.new.map(relevant_fields) {
                        all();
                    }
                }
            }),
            self.nodes.subscribe_to_changes(move |event| {
                let relevant_fields = |node: &Arc<Node>| {
                    let hosts = Family::ALL.map(|family| to_ingress_node(node, family));
                    (hosts, serving_label(node), NodePorts::from_node(node))
                };
                if event.old.map(relevant_fields) != event.new.map(relevant_fields) {
                    enqueue_all_for_node();
                }
            }),
            self.slices.subscribe(move |event| {
                for slice in event.old_and_new() {
                    if let Some(name) = slice.label(label::SERVICE_NAME) {
                        of_slice.add(ObjectKey::new(slice.namespace(), name));
                    }
                }
            }),
        ]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(service) = self.services.get_by_key(key) else { return Ok(Action::Await) };
        pass.apply_all(self.plan_conflicts(&service)).await?;
        pass.apply_all(self.plan_node_port_conflicts(&service)).await?;

        let current = current_ingress(&service);
        let wants = is_managed(&service);
        let foreign = service.spec.as_ref().is_some_and(|spec| spec.load_balancer_class.is_some());
        let is_floating = wants && self.floating.current().has_pool();
        if foreign || is_floating || service.is_deleting() || (!wants && current.is_empty()) {
            return Ok(Action::Await);
        }

        pass.record_objects(self.nodes.len());
        let addresses =
            if wants { self.plan_ingress_addresses(&service, key) } else { Ok(Vec::new()) };
        let addresses = addresses.unwrap_or_else(|problem| {
            let message = format!("Error syncing load balancer: {problem}");
            pass.event(&*service, EventType::Warning, "SyncLoadBalancerFailed", message);
            Vec::new()
        });
        if addresses == current {
            return Ok(Action::Await);
        }

        let ingress: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let ingress = if ingress.is_empty() { Value::Null } else { ingress.into() };
        let body = json!({"metadata": {"uid": service.uid()},
            "status": {"loadBalancer": {"ingress": ingress}}});
        let target = service.target().sub("status");
        pass.apply(Change::Patch { target, kind: PatchKind::Merge, body }).await?;

        let (reason, message) = match (current.is_empty(), addresses.is_empty()) {
            (_, true) => ("DeletedLoadBalancer", "Deleted load balancer"),
            (true, false) => ("EnsuredLoadBalancer", "Ensured load balancer"),
            (false, false) => ("UpdatedLoadBalancer", "Updated load balancer with new hosts"),
        };
        pass.event(&*service, EventType::Normal, reason, message.to_owned());
        Ok(Action::Await)
    }
}

impl LoadBalancerController {
    fn ingress_listeners(&self) -> BTreeSet<u16> {
        self.classes.get("", CLASS_NAME).map(|class| ports_in_use(&class)).unwrap_or_default()
    }

    fn plan_node_port_conflicts(&self, service: &Service) -> Vec<Change> {
        if node_ports(service).is_empty() {
            return Vec::new();
        }

        let exposed = self.services.by_index(&EXPOSED, "");
        Vec::from_iter(conflicts::check_node_ports(service, &exposed, &self.nodes.list("")))
    }

    fn plan_conflicts(&self, service: &Service) -> Vec<Change> {
        let own = is_exposed(service).then(|| Frontends::of(service));
        let Some(own) = own.filter(|it| !it.external.is_empty() || it.record.withholds_any())
        else {
            return Vec::new();
        };

        let mut services = self.services.by_index(&EXPOSED, "");
        services.extend(self.services.by_index(&NODE_PORT, ""));
        let snapshot = conflicts::Snapshot {
            services,
            pods: self.pods.by_index(&HOST_PORT, ""),
            nodes: self.nodes.list(""),
            settings: self.floating.current(),
            listeners: self.ingress_listeners(),
            api_port: self.api_port,
        };
        conflicts::plan(service, &own, &snapshot)
    }

    fn plan_ingress_addresses(
        &self,
        service: &Service,
        key: &ObjectKey,
    ) -> std::result::Result<Vec<String>, Refusal> {
        let nodes = self.nodes.list("");
        let own = Frontends::of(service);
        let mut others = self.services.by_index(&EXPOSED, "");
        others.retain(|other| !ports(other).is_disjoint(&own.ports) && other.key() != *key);
        let others: Vec<Rival> = others.iter().map(|other| Rival::of(other)).collect();

        let slices = Encoded::decode_all(self.slices.by_index(&BY_SERVICE, &key.to_string()));
        let ingress_ports = ports_taken_by_ingress(service, &self.ingress_listeners(), &nodes);
        let families = ip_families(service);

        let mut addresses = Vec::new();
        for family in families.iter() {
            let mut slices = slices.clone();
            slices.retain(|slice| slice.address_type == family.name());

            addresses.extend(plan(&PlanInput {
                service,
                family,
                own: &own,
                others: &others,
                hosts: &ingress_nodes(&nodes, family),
                serving: nodes_with_endpoints(&slices),
                api_port: self.api_port.into(),
                ingress_ports: &ingress_ports,
            })?);
        }

        // The pods may have a family that the hosts lack.
        if addresses.is_empty()
            && ingress_nodes(&nodes, families.primary()).is_empty()
            && Family::ALL.into_iter().any(|family| !ingress_nodes(&nodes, family).is_empty())
        {
            return Err(Refusal::NoNodeOfFamily(families.primary()));
        }

        Ok(addresses)
    }
}

#[cfg(test)]
mod tests;
