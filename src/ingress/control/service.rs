//! Maintains the Service through which pods reach the ingress.
//!
//! It is created for the first route, and then keeps its cluster IP. The ingress always sees the pod's own
//! address: an endpoint is a node's address in its pod CIDR, to which nothing is masqueraded. If a node does
//! not listen there, pods use only the ingress of their own node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};

use super::Caches;
use super::nodes::ServingNode;
use super::port_conflicts::port_owner;
use crate::client::Target;
use crate::ingress::addresses::is_node_local;
use crate::model::network_policy::{INGRESS_COMPONENT, MANAGED_BY_LABEL};
use crate::object::Status;
use crate::object::ingress::{
    ADDRESS_FOR_PODS_ANNOTATION, CLASS_NAME, HTTP_PORT, HTTPS_PORT, POD_GATEWAY, ports_in_use,
};
use crate::object::status::Result;
use crate::object::well_known::SYSTEM_NAMESPACE;
use crate::object::well_known::label::SERVICE_NAME;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{
    Action, Change, Controller, Encoded, Informer, Informers, Object, ObjectKey, Queue,
};
use crate::stdx::net::ip::{DualStack, Family, HasFamily, IpCidr};

const MANAGER: &str = "ingress.clusterd.io";
const PORTS: [(&str, u16); 2] = [("http", HTTP_PORT), ("https", HTTPS_PORT)];
/// The most endpoints that the API accepts in one EndpointSlice.
const SLICE_ENDPOINTS_MAX: usize = 1000;
/// How often the Service is checked without a change. A `hostPort` that takes a node's port is rare, so pods
/// are not watched for it.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct ServiceController {
    caches: Caches,
    slices: Informer<Encoded<EndpointSlice>>,
    is_enabled: bool,
}

/// A serving node, whose `addresses` is the one at which pods reach it.
struct Member {
    node: ServingNode,
    is_on_pod_network: bool,
}

fn service_key() -> ObjectKey {
    ObjectKey::new(SYSTEM_NAMESPACE, INGRESS_COMPONENT)
}

fn is_ours(object: &impl Object) -> bool {
    object.namespace() == SYSTEM_NAMESPACE && object.label(MANAGED_BY_LABEL) == Some(MANAGER)
}

fn pod_cidrs(node: &Node) -> &[String] {
    node.spec.as_ref().and_then(|spec| spec.pod_cidrs.as_deref()).unwrap_or_default()
}

fn create_service() -> Change {
    let ports = PORTS.map(|(name, port)| json!({"name": name, "port": port}));
    let object = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "namespace": SYSTEM_NAMESPACE,
            "name": INGRESS_COMPONENT,
            "labels": {MANAGED_BY_LABEL: MANAGER},
        },
        "spec": {"ports": ports},
    });

    Change::Create { target: Target::all(&Service::gvr(), SYSTEM_NAMESPACE), object }
}

/// Sets the Service's `internalTrafficPolicy` to `Local`, unless the ingress of every node listens on the pod
/// network. At any other address of another node, the ingress would see the pod's node as the client.
fn plan_traffic_policy(service: &Service, members: &[Member]) -> Option<Change> {
    let wanted = if members.iter().all(|it| it.is_on_pod_network) { "Cluster" } else { "Local" };
    let current = service.spec.as_ref()?.internal_traffic_policy.as_deref();

    let patch = json!({"spec": {"internalTrafficPolicy": wanted}});
    (current != Some(wanted)).then(|| Change::merge(service, patch))
}

impl ServiceController {
    pub(super) fn new(caches: &Caches, informers: &Informers, is_enabled: bool) -> Self {
        Self { caches: caches.clone(), slices: informers.of(), is_enabled }
    }

    fn has_routes(&self) -> bool {
        let class = self.caches.classes.get("", CLASS_NAME).filter(|_| self.is_enabled);
        let used = class.map(|class| ports_in_use(&class)).unwrap_or_default();
        PORTS.iter().any(|(_, port)| used.contains(port))
    }

    fn members(&self, family: Family) -> Vec<Member> {
        let nodes = self.caches.serving_nodes().into_iter();
        let mut members: Vec<Member> = nodes.filter_map(|it| self.member(it, family)).collect();

        // If no node is ready, the fault is probably between the masters and the nodes.
        if members.iter().any(|member| member.node.is_ready) {
            members.retain(|member| member.node.is_ready);
        }
        members
    }

    fn member(&self, serving: ServingNode, family: Family) -> Option<Member> {
        let node = self.caches.nodes.get("", &serving.name)?;
        let announced = node.annotation(ADDRESS_FOR_PODS_ANNOTATION)?;

        let is_on_pod_network = announced == POD_GATEWAY;
        let address: IpAddr = if is_on_pod_network {
            let mut ranges = pod_cidrs(&node).iter().filter_map(|it| it.parse::<IpCidr>().ok());
            ranges.find(|range| range.family() == family)?.nth(1)?
        } else {
            announced.parse().ok()?
        };

        let is_usable = address.family() == family && !is_node_local(address);
        let node = ServingNode { addresses: DualStack::single(address), ..serving };
        is_usable.then_some(Member { node, is_on_pod_network })
    }

    /// Returns the endpoints of one of the Service's ports, by the port that their node binds for it.
    fn endpoints(&self, members: &[Member], port: u16) -> BTreeMap<u16, Vec<Value>> {
        let mut by_port: BTreeMap<u16, Vec<Value>> = BTreeMap::new();

        let nodes = members.iter().map(|member| &member.node);
        for node in nodes.filter(|node| port_owner(&self.caches, node, port).is_none()) {
            by_port.entry(node.ports.host_port(port)).or_default().push(json!({
                "addresses": [node.addresses.primary()],
                "conditions": {"ready": true},
                "nodeName": node.name,
                "hints": {"forNodes": [{"name": node.name}]},
            }));
        }
        by_port
    }

    fn desired_slices(&self, members: &[Member], family: Family) -> Result<Vec<EndpointSlice>> {
        let mut slices = Vec::new();
        for (name, port) in PORTS {
            for (host_port, endpoints) in self.endpoints(members, port) {
                for (index, chunk) in endpoints.chunks(SLICE_ENDPOINTS_MAX).enumerate() {
                    let slice = json!({
                        "metadata": {
                            "namespace": SYSTEM_NAMESPACE,
                            "name": format!("{INGRESS_COMPONENT}-{name}-{host_port}-{index}"),
                            "labels": {MANAGED_BY_LABEL: MANAGER, SERVICE_NAME: INGRESS_COMPONENT},
                        },
                        "addressType": family.name(),
                        "ports": [{"name": name, "port": host_port, "protocol": "TCP"}],
                        "endpoints": chunk,
                    });
                    slices.push(EndpointSlice::from_value(slice).map_err(Status::internal)?);
                }
            }
        }
        Ok(slices)
    }

    fn plan_slices(&self, desired: Vec<EndpointSlice>) -> Vec<Change> {
        let mut obsolete = self.slices.list(SYSTEM_NAMESPACE);
        obsolete.retain(|old| is_ours(&**old) && desired.iter().all(|it| it.name() != old.name()));
        let mut changes: Vec<Change> = obsolete.iter().map(|old| Change::delete(&**old)).collect();

        for mut slice in desired {
            match self.slices.get(SYSTEM_NAMESPACE, slice.name()).and_then(|old| old.decode()) {
                None => changes.push(Change::create(&slice)),
                Some(old) if old.endpoints == slice.endpoints && old.ports == slice.ports => {}
                Some(old) => {
                    slice.metadata.resource_version = old.metadata.resource_version;
                    changes.push(Change::update(&slice));
                }
            }
        }
        changes
    }
}

#[async_trait]
impl Controller for ServiceController {
    fn name(&self) -> &'static str {
        "ingress-service"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        let mut caches = self.caches.all();
        caches.push(Arc::new(self.slices.clone()));
        caches
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![service_key()]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let [for_class, for_service, for_serving, for_address] = [(); 4].map(|()| {
            let queue = queue.clone();
            move || queue.add_batched(service_key())
        });

        vec![
            self.caches.classes.subscribe(move |_| for_class()),
            self.caches.services.subscribe(move |event| {
                if event.newest().is_some_and(|service| service.name() == INGRESS_COMPONENT) {
                    for_service();
                }
            }),
            self.caches.on_serving_node_change(for_serving),
            self.caches.nodes.subscribe(move |event| {
                let Some((old, new)) = event.old.zip(event.new) else { return };
                let key = ADDRESS_FOR_PODS_ANNOTATION;
                if old.annotation(key) != new.annotation(key) || pod_cidrs(old) != pod_cidrs(new) {
                    for_address();
                }
            }),
        ]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let has_routes = self.has_routes();

        let mut desired = Vec::new();
        let change = match self.caches.services.get_by_key(key) {
            None => has_routes.then(create_service),
            Some(service) if !is_ours(&*service) => None,
            Some(service) if !self.is_enabled => Some(Change::delete(&*service)),
            Some(_) if !has_routes => None,
            Some(service) => {
                let address = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref());
                let address = address.and_then(|text| text.parse::<IpAddr>().ok());
                let family = address.map_or(Family::V4, |address| address.family());

                let members = self.members(family);
                desired = self.desired_slices(&members, family)?;
                plan_traffic_policy(&service, &members)
            }
        };

        pass.apply_all(change).await?;
        pass.apply_all(self.plan_slices(desired)).await?;
        Ok(if has_routes { Action::After(RECHECK_INTERVAL) } else { Action::Await })
    }
}
