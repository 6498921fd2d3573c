//! The built-in load balancer: publishes node addresses as the ingress of LoadBalancer Services.
//!
//! Every node's proxy accepts traffic for a Service's ingress addresses, so no external load balancer is
//! needed. Services with a `loadBalancerClass` are left to that class's controller. The service account
//! and event reasons are those of upstream's cloud-provider service controller. Two Services cannot share
//! a port in one IP family: the older one gets it, and the other gets a warning event. Nor does a Service
//! get a port that the built-in ingress uses on a node.
//!
//! With `--load-balancer-pool`, `floating` gives the Services their addresses instead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IngressClass;
use serde_json::{Value, json};

use super::common::node_addresses;
use super::common::service_pods::ip_families;
use crate::client::PatchKind;
use crate::model::floating::SettingsCache;
use crate::object::ingress::{CLASS_NAME, NodePorts, ServingNodes, ports_in_use, serving_label};
use crate::object::status::Result;
use crate::object::well_known::label;
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, IndexBy, Informer, Informers, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::recorder::EventType;
use crate::reconcile::{Change, Encoded, Object, ObjectKey};
use crate::stdx::ip::{Family, HasFamily};
use crate::stdx::limits::RESERVED_PORTS;
use crate::stdx::sort::StableSort;

/// Maximum number of ingress addresses of one family in a Service's status, to keep it small. Unlisted
/// nodes also accept its traffic.
const ADDRESSES_MAX: usize = 64;
/// A node with this label is not published as an ingress address, unless the value is one of
/// [`FALSE_VALUES`].
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The strings that Go's `ParseBool` reads as false.
const FALSE_VALUES: [&str; 6] = ["0", "f", "F", "false", "False", "FALSE"];
/// The autoscaler is about to remove a node with this taint.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";
/// The index of slices by "namespace/service".
pub(super) static BY_SERVICE: IndexBy<Encoded<EndpointSlice>> = IndexBy(|slice| {
    let name = slice.label(label::SERVICE_NAME);
    name.map(|name| ObjectKey::new(slice.namespace(), name).to_string()).into_iter().collect()
});

/// The Services that this controller manages, all under "".
pub(super) static MANAGED: IndexBy<Service> =
    IndexBy(|service| Vec::from_iter(is_managed(service).then(String::new)));

/// Protocol and port number.
pub(super) type Port = (String, i32);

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

/// Whether the Service has type LoadBalancer and no `loadBalancerClass`.
pub(super) fn is_managed(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none()
    })
}

pub(super) fn ports(service: &Service) -> BTreeSet<Port> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let protocol = |name: &Option<String>| name.clone().unwrap_or_else(|| "TCP".to_owned());
    ports.map(|port| (protocol(&port.protocol), port.port)).collect()
}

/// The names of the nodes that host a ready endpoint in these EndpointSlices.
pub(super) fn nodes_with_endpoints(slices: &[Arc<EndpointSlice>]) -> BTreeSet<String> {
    let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let ready = endpoints.filter(|endpoint| {
        endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
    });
    ready.filter_map(|endpoint| endpoint.node_name.clone()).collect()
}

/// The cluster state from which one Service's ingress addresses of one family are computed.
struct PlanInput<'a> {
    service: &'a Service,
    family: Family,
    /// All Services that this controller manages.
    others: &'a [Arc<Service>],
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
    #[error("port {port}/{protocol} is taken by the Service {service}")]
    TakenByService { protocol: String, port: i32, service: ObjectKey },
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

/// Checks that neither the nodes nor an older Service use the Service's ports.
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

    let age = |service: &Service| (service.metadata.creation_timestamp.clone(), service.key());
    let own = age(input.service);
    let mut older: Vec<_> = input.others.iter().filter(|other| age(other) < own).collect();
    older.retain(|other| ip_families(other).get(input.family).is_some());
    older.sort_stable_by_key(|other| age(other));
    for other in older {
        if let Some((protocol, port)) = ports(other).intersection(&wanted).next() {
            return Err(Refusal::TakenByService {
                protocol: protocol.clone(),
                port: *port,
                service: other.key(),
            });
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
        services.add_index(&MANAGED);
        let floating = SettingsCache::new(informers);
        Self {
            services,
            nodes: informers.of(),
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
            Arc::new(self.slices.clone()),
            Arc::new(self.classes.clone()),
            Arc::new(self.floating.informer.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let services = self.services.list("").into_iter();
        services
            .filter(|it| is_managed(it) || !current_ingress(it).is_empty())
            .map(|it| it.key())
            .collect()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let all = {
            let services = self.services.clone();
            let queue = queue.clone();
            move || {
                managed_services(&services)
                    .iter()
                    .for_each(|service| queue.add_batched(service.key()))
            }
        };
        let of_service = queue.clone();
        let of_slice = queue.clone();
        let enqueue_all_for_node = all.clone();
        let enqueue_all_for_class = all.clone();
        let enqueue_all_for_pool = all.clone();

        vec![
            self.classes.subscribe(move |_| enqueue_all_for_class()),
            self.floating.informer.subscribe(move |_| enqueue_all_for_pool()),
            self.services.subscribe(move |event| {
                if event.old_and_new().any(|service| is_managed(service)) {
                    event.new.into_iter().for_each(|service| of_service.add(service.key()));
                    // A port that one Service releases may unblock another.
                    let relevant_fields = |service: &Arc<Service>| {
                        is_managed(service).then(|| (ports(service), ip_families(service)))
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
    fn plan_ingress_addresses(
        &self,
        service: &Service,
        key: &ObjectKey,
    ) -> std::result::Result<Vec<String>, Refusal> {
        let nodes = self.nodes.list("");
        let others = managed_services(&self.services);
        let slices = Encoded::decode_all(self.slices.by_index(&BY_SERVICE, &key.to_string()));
        let listeners = self.classes.get("", CLASS_NAME).map(|class| ports_in_use(&class));
        let ingress_ports = ports_taken_by_ingress(service, &listeners.unwrap_or_default(), &nodes);
        let families = ip_families(service);

        let mut addresses = Vec::new();
        for family in families.iter() {
            let mut slices = slices.clone();
            slices.retain(|slice| slice.address_type == family.name());

            addresses.extend(plan(&PlanInput {
                service,
                family,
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
mod tests {
    use super::*;
    use crate::object::ingress::NODE_PORTS_ANNOTATION;

    fn service(name: &str, port: i32, more: Value) -> Arc<Service> {
        let mut spec = json!({"type": "LoadBalancer", "ports": [{"port": port}]});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let meta = json!({"name": name, "namespace": "ns"});
        Arc::new(serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap())
    }

    fn node(name: &str, address: &str, ready: &str, more: Value) -> Node {
        let mut meta = json!({"name": name});
        meta.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        serde_json::from_value(json!({"metadata": meta, "status": {
            "addresses": [{"type": "InternalIP", "address": address}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "conditions": [{"type": "Ready", "status": ready}]}}))
        .unwrap()
    }

    fn planned_addresses(
        service: &Service,
        others: &[Arc<Service>],
    ) -> std::result::Result<String, String> {
        planned_with_pods_on(&["b"], service, others)
    }

    fn planned_with_pods_on(
        serving: &[&str],
        service: &Service,
        others: &[Arc<Service>],
    ) -> std::result::Result<String, String> {
        let labels = json!({"labels": {EXCLUDED: ""}});
        let nodes = [
            node(
                "a",
                "192.168.0.1",
                "True",
                json!({"annotations": {NODE_PORTS_ANNOTATION: "81,82"}}),
            ),
            node("b", "192.168.0.2", "True", json!({})),
            node("beside-a", "192.168.0.1", "True", json!({})),
            node("c", "192.168.0.3", "Unknown", json!({})),
            node("d", "192.168.0.4", "True", labels),
            node("e", "2001:DB8::5", "True", json!({})),
        ];
        let nodes = nodes.map(Arc::new);
        let family = ip_families(service).primary();
        let hosts = ingress_nodes(&nodes, family);
        let serving = serving.iter().map(|name| (*name).to_owned()).collect();
        let ingress_ports = &ports_taken_by_ingress(service, &[80].into(), &nodes);
        let input = PlanInput {
            service,
            family,
            others,
            hosts: &hosts,
            serving,
            api_port: 6443,
            ingress_ports,
        };
        plan(&input).map(|addresses| addresses.join(" ")).map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn ingress_has_ready_nodes_and_honors_the_local_policy() {
        let plain = service("web", 80, json!({}));
        assert_eq!(
            planned_addresses(&plain, std::slice::from_ref(&plain)).unwrap(),
            "192.168.0.1 192.168.0.2"
        );
        let local = service("web", 80, json!({"externalTrafficPolicy": "Local"}));
        assert_eq!(planned_addresses(&local, &[]).unwrap(), "192.168.0.2");
        assert_eq!(planned_with_pods_on(&[], &local, &[]).unwrap(), "192.168.0.1 192.168.0.2");
        let requested =
            |ip: &str| planned_addresses(&service("web", 80, json!({"loadBalancerIP": ip})), &[]);
        assert_eq!(requested("192.168.0.1").unwrap(), "192.168.0.1");
        assert!(requested("8.8.8.8").unwrap_err().contains("not the address of a node"));
        assert!(!is_managed(&service("web", 80, json!({"loadBalancerClass": "example.org/lb"}))));
    }

    #[test]
    fn a_port_has_one_owner() {
        let (first, second) = (service("a", 80, json!({})), service("b", 80, json!({})));
        let all = [first.clone(), second.clone()];
        assert!(planned_addresses(&first, &all).is_ok());
        assert!(
            planned_addresses(&second, &all)
                .unwrap_err()
                .contains("80/TCP is taken by the Service ns/a")
        );
        // The ingress has port 81 on one node.
        assert_eq!(planned_addresses(&service("c", 81, json!({})), &[]).unwrap(), "192.168.0.2");
        assert!(planned_addresses(&service("c", 6443, json!({})), &[]).is_err());
        assert!(planned_addresses(&service("c", 10250, json!({})), &[]).is_err());
        assert!(planned_addresses(&service("c", 22, json!({})), &[]).is_err());
        assert!(planned_addresses(&service("c", 8472, json!({})), &[]).is_ok());
        let tunnel = service("c", 8472, json!({"ports": [{"port": 8472, "protocol": "UDP"}]}));
        assert!(
            planned_addresses(&tunnel, &[])
                .unwrap_err()
                .contains("8472/UDP is reserved by the nodes")
        );
        let git_server = service("c", 22, json!({"ports": [{"port": 22}, {"port": 443}]}));
        assert!(planned_addresses(&git_server, &[]).is_ok());
    }

    #[test]
    fn ports_and_requested_addresses_concern_only_their_family() {
        let older = [service("a", 80, json!({}))];
        let planned = |families: &[&str], requested: &str| {
            let more = json!({"ipFamilies": families, "loadBalancerIP": requested});
            planned_addresses(&service("b", 80, more), &older)
        };

        assert_eq!(planned(&["IPv6"], "").unwrap(), "2001:db8::5");
        assert_eq!(planned(&["IPv6"], "2001:db8:0::5").unwrap(), "2001:db8::5");
        assert_eq!(planned(&["IPv6", "IPv4"], "192.168.0.1").unwrap(), "2001:db8::5");
        assert!(planned(&["IPv6"], "192.168.0.1").unwrap_err().contains("ipFamilies"));
    }
}
