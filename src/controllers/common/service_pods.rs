//! Logic shared by the Endpoints and EndpointSlice controllers, which must agree on a Service's pods,
//! addresses and ports.

use std::net::IpAddr;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, ObjectReference, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::pods::{is_ready, is_terminal, on_node};
use crate::model::stack::one_off::is_one_off;
use crate::model::{health_checks, host_reachability, service_budget};
use crate::object::annotations::{FORMER_PORTS, former_ports};
use crate::object::selector::Selector;
use crate::object::well_known::label::{POD_TEMPLATE_HASH, REVISION_HASH};
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{Informer, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{CachedPod, EventType, Object, ObjectKey};
use crate::stdx::net::ip::{DualStack, Family, HasFamily};

/// The Service's selector, or `None` if its endpoints are user-managed or it is an ExternalName.
pub fn selector(service: &Service) -> Option<Selector> {
    let spec = service.spec.as_ref()?;
    let external = spec.type_.as_deref() == Some("ExternalName");
    let pairs = spec.selector.as_ref().filter(|_| !external)?;
    Some(Selector::from_pairs(pairs))
}

/// Whether the Service has a ClusterIP.
pub fn has_cluster_ip(service: &Service) -> bool {
    let address = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()).unwrap_or("");
    !matches!(address, "" | "None")
}

/// The Service's `ipFamilies`. The API server sets them for all types but ExternalName.
pub(crate) fn ip_families(service: &Service) -> DualStack<Family> {
    let names = service.spec.iter().flat_map(|spec| spec.ip_families.iter().flatten());
    let families = DualStack::first_of_each(names.filter_map(|name| Family::from_name(name)));
    families.unwrap_or(DualStack::single(Family::V4))
}

/// The pod's address in `family`. A pod that is older than the cluster's second family has none in it.
pub(crate) fn address_in(pod: &CachedPod, family: Family) -> Option<IpAddr> {
    pod.status.addresses.iter().copied().find(|address| address.family() == family)
}

/// Whether the Service sets `spec.publishNotReadyAddresses`.
pub fn publishes_not_ready(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses).unwrap_or(false)
}

/// Whether a pod is eligible to be listed as a Service endpoint, regardless of its readiness. The pod of a
/// stack's one-off command has the labels of its service, but must get none of that service's requests.
pub fn can_be_endpoint(pod: &CachedPod, include_terminating: bool) -> bool {
    !is_terminal(pod)
        && !is_one_off(pod)
        && !pod.status.addresses.is_empty()
        && (include_terminating || !pod.is_deleting())
}

/// Makes the pods on unreachable hosts count as not ready, unless the Service has no other ready pod. A wrong
/// verdict about a host thus never empties a Service, in either family.
pub fn discount_unreachable(
    service: &Service,
    pods: &mut [Arc<CachedPod>],
    nodes: &Informer<Node>,
) {
    discount(pods, ip_families(service), |name| {
        nodes.get("", name).map(|node| is_out_of_reach(&node))
    });
}

fn is_out_of_reach(node: &Node) -> bool {
    host_reachability::is_unreachable(node) || health_checks::has_lost_address(node)
}

/// `is_unreachable` returns `None` for a node that does not exist.
fn discount(
    pods: &mut [Arc<CachedPod>],
    families: DualStack<Family>,
    is_unreachable: impl Fn(&str) -> Option<bool>,
) {
    let mut without_alternative: Vec<Family> = families.iter().collect();
    without_alternative.retain(|&family| {
        !pods.iter().any(|pod| {
            is_ready(pod)
                && can_be_endpoint(pod, false)
                && address_in(pod, family).is_some()
                && is_unreachable(&pod.node_name) == Some(false)
        })
    });

    for pod in pods {
        if is_ready(pod)
            && without_alternative.iter().all(|&family| address_in(pod, family).is_none())
            && is_unreachable(&pod.node_name) == Some(true)
            && let Some(ready) = &mut Arc::make_mut(pod).status.ready
        {
            "False".clone_into(&mut ready.status);
        }
    }
}

/// Returns the Service with the ports that fit its budget when it has these pods.
pub fn within_budget(service: Arc<Service>, pods: &[Arc<CachedPod>]) -> Arc<Service> {
    let endpoints = pods.iter().filter(|pod| can_be_endpoint(pod, true)).count();
    service_budget::within_budget(service, endpoints)
}

/// Like [`within_budget`], with an event if ports are left out.
pub fn within_budget_or_warn(
    pass: &Pass,
    service: Arc<Service>,
    pods: &[Arc<CachedPod>],
) -> Arc<Service> {
    let wanted = service_budget::port_count(&service);
    let service = within_budget(service, pods);

    let served = service_budget::port_count(&service);
    if served < wanted {
        let message = format!(
            "Only the first {served} of {wanted} ports are served, because ports times addresses \
             times endpoints is too large; remove ports or external IPs"
        );
        pass.event(&*service, EventType::Warning, "ServiceTooLarge", message);
    }

    service
}

/// The pod's hostname, if its subdomain is the Service's name.
pub fn hostname(service: &Service, pod: &CachedPod) -> Option<String> {
    let spec = pod.shared().spec.as_ref()?;
    let ours = spec.subdomain.as_deref() == Some(service.name());
    (ours && !pod.hostname.is_empty()).then(|| pod.hostname.clone())
}

/// The `targetRef` of a pod's endpoint.
pub fn target_ref(pod: &CachedPod) -> ObjectReference {
    ObjectReference {
        kind: Some("Pod".to_owned()),
        namespace: pod.metadata.namespace.clone(),
        name: pod.metadata.name.clone(),
        uid: pod.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}

/// One port that a pod serves for a Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// The Service port's name, or "".
    pub name: String,
    /// The resolved target port on the pod.
    pub port: i32,
    /// The port's protocol: TCP, UDP or SCTP.
    pub protocol: String,
    /// The `appProtocol` of the Service port.
    pub app_protocol: Option<String>,
}

/// Resolves the Service's target ports on a pod. Named ports that the pod lacks are omitted.
pub fn ports(service: &Service, pod: &CachedPod) -> Vec<Port> {
    let revision = pod.label(POD_TEMPLATE_HASH).or(pod.label(REVISION_HASH));
    let former = former_ports(service.annotation(FORMER_PORTS).unwrap_or(""));
    let former = Vec::from_iter(former.filter(|former| Some(former.revision) == revision));
    let port_of_pod = |wanted: &ServicePort| {
        let target = find_port(pod, wanted)?;
        let is_tcp = protocol(wanted) == "TCP";
        let found = former.iter().find(|former| is_tcp && i32::from(former.target) == target);
        Some(found.map_or(target, |former| former.port.into()))
    };

    let spec = service.spec.as_ref();
    let mut ports: Vec<Port> = spec
        .and_then(|spec| spec.ports.as_ref())
        .into_iter()
        .flatten()
        .filter_map(|wanted| {
            Some(Port {
                name: wanted.name.clone().unwrap_or_default(),
                port: port_of_pod(wanted)?,
                protocol: protocol(wanted).to_owned(),
                app_protocol: wanted.app_protocol.clone(),
            })
        })
        .collect();
    ports.sort();
    ports
}

fn protocol(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

fn find_port(pod: &CachedPod, wanted: &ServicePort) -> Option<i32> {
    let name = match wanted.target_port.as_ref() {
        None => return Some(wanted.port),
        Some(IntOrString::Int(0)) => return Some(wanted.port),
        Some(IntOrString::Int(number)) => return Some(*number),
        Some(IntOrString::String(name)) => name,
    };

    let spec = pod.shared().spec.as_ref()?;
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let mut ports = spec
        .containers
        .iter()
        .chain(sidecars)
        .flat_map(|container| container.ports.iter().flatten());

    let found = ports.find(|port| {
        port.name.as_ref() == Some(name)
            && port.protocol.as_deref().unwrap_or("TCP") == protocol(wanted)
    });
    found.map(|port| port.container_port)
}

/// Returns the `last-change-trigger-time`: the latest of the Service's creation time and its pods'
/// readiness transitions. Upstream tracks each pod's time instead; the value is only used for a latency
/// metric.
pub fn last_change_trigger_time<'a>(
    service: &Service,
    pods: impl Iterator<Item = &'a CachedPod>,
) -> Option<Timestamp> {
    let transitions = pods.filter_map(|pod| {
        let since = pod.status.ready.as_ref().and_then(|ready| ready.since);
        since.or(pod.metadata.creation_timestamp.as_ref().map(|time| time.0))
    });
    transitions.chain(service.metadata.creation_timestamp.as_ref().map(|time| time.0)).max()
}

/// Returns the keys of the Services that select a pod.
pub fn services_of(services: &Informer<Service>, pod: &CachedPod) -> Vec<ObjectKey> {
    let selector_of = |service: &Service| selector(service).unwrap_or_else(Selector::nothing);
    let found = services.selecting(selector_of, pod.namespace(), pod.metadata.labels.as_ref());
    found.iter().map(|service| service.key()).collect()
}

/// Registers handlers that enqueue a Service when it or one of its endpoints changes. The events of
/// Services and pods are batched, so that under load even a new Service is written once, with its pods.
pub fn watch(
    services: &Informer<Service>,
    pods: &Informer<CachedPod>,
    nodes: &Informer<Node>,
    queue: &Queue<ObjectKey>,
) -> Vec<Subscription> {
    let of_hosts = watch_hosts(services, pods, nodes, queue);

    let own = queue.clone();
    let of_services = services.subscribe_to_changes(move |event| {
        event.newest().into_iter().for_each(|service| own.add_batched(service.key()));
    });

    let services = services.clone();
    let queue = queue.clone();
    let of_pods = pods.subscribe_to_changes(move |event| {
        if let (Some(old), Some(new)) = (event.old, event.new)
            && endpoint_fields(old) == endpoint_fields(new)
        {
            return;
        }

        // The final state of a deleted pod may differ from the state in which it was an endpoint.
        let endpoints =
            event.old_and_new().filter(|pod| event.new.is_none() || can_be_endpoint(pod, true));
        let mut keys: Vec<_> = endpoints.flat_map(|pod| services_of(&services, pod)).collect();
        keys.dedup();
        keys.into_iter().for_each(|key| queue.add_batched(key));
    });

    vec![of_services, of_pods, of_hosts]
}

/// Registers a handler that enqueues the Services of a node's pods when its host becomes unreachable or
/// reachable. `pods` needs the index by node.
fn watch_hosts(
    services: &Informer<Service>,
    pods: &Informer<CachedPod>,
    nodes: &Informer<Node>,
    queue: &Queue<ObjectKey>,
) -> Subscription {
    let services = services.clone();
    let pods = pods.clone();
    let queue = queue.clone();
    nodes.subscribe_to_changes(move |event| {
        let was = event.old.is_some_and(|node| is_out_of_reach(node));
        let is = event.new.is_some_and(|node| is_out_of_reach(node));
        let Some(node) = event.newest().filter(|_| was != is) else { return };

        for pod in on_node(&pods, node.name()) {
            services_of(&services, &pod).into_iter().for_each(|key| queue.add(key));
        }
    })
}

/// The pod fields that affect endpoints.
fn endpoint_fields(pod: &CachedPod) -> impl PartialEq {
    let subdomain = pod.shared().spec.as_ref().and_then(|spec| spec.subdomain.as_ref());
    (
        (pod.uid(), &pod.metadata.labels, pod.is_deleting()),
        (is_terminal(pod), is_ready(pod), &pod.status.addresses),
        (&pod.node_name, &pod.hostname, subdomain),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(node: &str, ready: &str) -> Arc<CachedPod> {
        let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": node, "containers": []},
            "status": {"phase": "Running", "podIP": "10.0.0.1",
                "conditions": [{"type": "Ready", "status": ready}]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    /// Whether a ready pod on an unreachable host stays ready beside `other`.
    fn stays_ready(other: Arc<CachedPod>) -> bool {
        let mut pods = [pod("dead", "True"), other.clone()];
        discount(&mut pods, DualStack::single(Family::V4), |node| {
            (node != "deleted").then_some(node == "dead")
        });
        assert_eq!(pods[1], other);
        is_ready(&pods[0])
    }

    #[test]
    fn an_unreachable_pod_stays_ready_only_if_no_other_is() {
        assert!(!stays_ready(pod("alive", "True")));
        assert!(stays_ready(pod("alive", "False")));
        assert!(stays_ready(pod("dead", "True")));
        assert!(stays_ready(pod("deleted", "True")));

        let mut terminating = pod("alive", "True");
        Arc::make_mut(&mut terminating).metadata.deletion_timestamp =
            serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        assert!(stays_ready(terminating));
    }

    #[test]
    fn the_only_pod_of_a_family_stays_ready() {
        let mut pods = [pod("dead", "True"), pod("dead", "True"), pod("alive", "True")];
        let both: [IpAddr; 2] = ["10.0.0.2", "fd00::2"].map(|ip| ip.parse().unwrap());
        Arc::make_mut(&mut pods[0]).status.addresses = both.into();

        let families = DualStack::first_of_each(Family::ALL).unwrap();
        discount(&mut pods, families, |node| Some(node == "dead"));
        assert_eq!(pods.map(|pod| is_ready(&pod)), [true, false, true]);
    }
}
