//! Logic shared by the Endpoints and EndpointSlice controllers, which must agree on a Service's pods,
//! addresses and ports.

use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::handlers;
use super::pods::{self, is_ready, is_terminal};
use crate::object::selector::Selector;
use crate::reconcile::informer::{Informer, Subscription};
use crate::reconcile::queue::Queue;
use crate::reconcile::{Object, ObjectKey};

/// The label on the Endpoints and slices of a headless Service.
pub const HEADLESS: &str = "service.kubernetes.io/headless";
/// The annotation with the time of the Pod or Service change that triggered an endpoints update.
pub const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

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

/// Whether the Service sets `spec.publishNotReadyAddresses`.
pub fn publishes_not_ready(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses).unwrap_or(false)
}

/// Whether a pod is eligible to be listed as a Service endpoint, regardless of its readiness.
pub fn can_be_endpoint(pod: &Pod, include_terminating: bool) -> bool {
    !is_terminal(pod) && !addresses(pod).is_empty() && (include_terminating || !pod.is_deleting())
}

/// Returns the pod's IP addresses (`status.podIPs`).
pub fn addresses(pod: &Pod) -> Vec<IpAddr> {
    let Some(status) = &pod.status else { return Vec::new() };
    let many = status.pod_ips.iter().flatten().map(|it| it.ip.as_str());
    let one = status.pod_ip.as_deref().filter(|_| status.pod_ips.is_none());
    many.chain(one).filter_map(|text| text.parse().ok()).collect()
}

/// The pod's hostname, if its subdomain is the Service's name.
pub fn hostname(service: &Service, pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let ours = spec.subdomain.as_deref() == Some(service.name());
    spec.hostname.clone().filter(|name| ours && !name.is_empty())
}

/// The `targetRef` of a pod's endpoint.
pub fn target_ref(pod: &Pod) -> ObjectReference {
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
pub fn ports(service: &Service, pod: &Pod) -> Vec<Port> {
    let spec = service.spec.as_ref();
    let mut ports: Vec<Port> = spec
        .and_then(|spec| spec.ports.as_ref())
        .into_iter()
        .flatten()
        .filter_map(|wanted| {
            Some(Port {
                name: wanted.name.clone().unwrap_or_default(),
                port: find_port(pod, wanted)?,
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

fn find_port(pod: &Pod, wanted: &ServicePort) -> Option<i32> {
    let name = match wanted.target_port.as_ref() {
        None => return Some(wanted.port),
        Some(IntOrString::Int(0)) => return Some(wanted.port),
        Some(IntOrString::Int(number)) => return Some(*number),
        Some(IntOrString::String(name)) => name,
    };
    let spec = pod.spec.as_ref()?;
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
    pods: impl Iterator<Item = &'a Pod>,
) -> Option<Timestamp> {
    let transitions = pods.filter_map(|pod| {
        let ready = pods::find_condition(pod, "Ready");
        let since = ready.and_then(|ready| ready.last_transition_time.as_ref());
        since.or(pod.metadata.creation_timestamp.as_ref()).map(|time| time.0)
    });
    transitions.chain(service.metadata.creation_timestamp.as_ref().map(|time| time.0)).max()
}

/// Registers handlers that enqueue a Service when it or one of its pods changes.
pub fn watch(
    services: &Informer<Service>,
    pods: &Informer<Pod>,
    queue: &Queue<ObjectKey>,
) -> Vec<Subscription> {
    let of_services = handlers::enqueue_self(services, queue);
    let (services, queue) = (services.clone(), queue.clone());
    let of_pods = pods.subscribe(move |event| {
        if let (Some(old), Some(new)) = (event.old, event.new)
            && endpoint_fields(old) == endpoint_fields(new)
        {
            return;
        }
        let Some(namespace) = event.newest().map(|pod| pod.namespace()) else { return };
        for service in services.list(namespace) {
            let Some(selector) = selector(&service) else { continue };
            if event.old_and_new().any(|pod| selector.matches_labels(pod.metadata.labels.as_ref()))
            {
                queue.add(service.key());
            }
        }
    });
    vec![of_services, of_pods]
}

/// The pod fields that affect endpoints.
fn endpoint_fields(pod: &Pod) -> impl PartialEq {
    let spec = pod.spec.as_ref();
    (
        (pod.uid().to_owned(), pod.metadata.labels.clone(), pod.is_deleting()),
        (is_terminal(pod), is_ready(pod), addresses(pod), pods::node_name(pod).to_owned()),
        spec.map(|spec| (spec.hostname.clone(), spec.subdomain.clone())),
    )
}
