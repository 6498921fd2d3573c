//! Reports the addresses and ports that a Service names and another has, and retries the withheld ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use serde_json::json;

use crate::client::PatchKind;
use crate::model::floating::Settings;
use crate::model::ownership::holders::{Holders, HostServices, addresses_of};
use crate::model::ownership::naming::Holder;
use crate::model::ownership::services::{Frontends, node_ports, ports};
use crate::model::predicates::host_ports;
use crate::reconcile::change::reference_to;
use crate::reconcile::informer::IndexBy;
use crate::reconcile::{CachedPod, Change, EventType, Object};

/// The Services that [`is_exposed`] selects, all under "".
pub(super) static EXPOSED: IndexBy<Service> =
    IndexBy(|service| Vec::from_iter(is_exposed(service).then(String::new)));

/// The Services of type NodePort, all under "".
pub(super) static NODE_PORT: IndexBy<Service> =
    IndexBy(|service| Vec::from_iter(is_node_port(service).then(String::new)));

/// The pods that hold a host port, all under "".
pub(super) static HOST_PORT: IndexBy<CachedPod> =
    IndexBy(|pod| Vec::from_iter(has_host_port(pod).then(String::new)));

pub(super) fn is_node_port(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("NodePort"))
}

pub(super) fn has_host_port(pod: &CachedPod) -> bool {
    !pod.node_name.is_empty() && !pod.is_terminal() && !host_ports(pod.shared()).is_empty()
}

/// Whether a Service has, or may get, an address outside the cluster.
pub(super) fn is_exposed(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|it| it.type_.as_deref() == Some("LoadBalancer") || it.external_ips.is_some())
}

pub(super) struct Snapshot {
    /// The exposed Services, and those with node ports.
    pub(super) services: Vec<Arc<Service>>,
    pub(super) pods: Vec<Arc<CachedPod>>,
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) settings: Settings,
    /// The ports that the ingress has in use.
    pub(super) listeners: BTreeSet<u16>,
    pub(super) api_port: u16,
}

pub(super) fn plan(service: &Service, own: &Frontends, snapshot: &Snapshot) -> Vec<Change> {
    let hosts = HostServices {
        nodes: &snapshot.nodes,
        floating: &snapshot.settings,
        listeners: &snapshot.listeners,
        api_port: Some(snapshot.api_port),
    };
    let mut holders = Holders::new(own, own, &hosts);
    snapshot.services.iter().for_each(|other| holders.add_service(other));
    for pod in &snapshot.pods {
        let mut held = host_ports(pod.shared()).into_iter();
        if holders.needs_pods()
            && held.any(|it| own.ports.contains(&(it.protocol, it.port)))
            && let Some(pod) = pod.decode()
        {
            holders.add_pod(&pod);
        }
    }

    let conflicts = holders.conflicts().unwrap_or_default().into_values();
    let (served, withheld): (Vec<_>, Vec<_>) = conflicts.partition(|conflict| {
        own.has(conflict.address, conflict.port.as_ref()) && !conflict.takes_port_of_hosts(own)
    });

    let mut messages = Vec::new();
    if let Some(conflict) = withheld.first() {
        let conflict = conflict.describe(Some(service.namespace()));
        messages.push(format!("Not served everywhere: {conflict}; use another address or port"));
    }
    // An earlier release has accepted such a claim, or the other came later and cannot be withheld.
    if let Some(conflict) = served.iter().find(|it| !own.published.contains(&it.address)) {
        let conflict = conflict.describe(Some(service.namespace()));
        messages.push(format!(
            "spec.externalIPs may take the traffic of another: {conflict} too; use another address \
             or port"
        ));
    }

    let events = messages.into_iter().map(|message| warning(service, message));

    // Admission decides again at every write, and nothing is stored if it decides the same.
    let retry = (own.record.withholds_any() || !withheld.is_empty()).then(|| Change::Patch {
        target: service.target().sub("status"),
        kind: PatchKind::Merge,
        body: json!({"metadata": {"uid": service.uid()}}),
    });
    events.chain(retry).collect()
}

/// Reports a node port that another namespace has at a node's address. Simultaneous writes can cause that.
pub(super) fn check_node_ports(
    service: &Service,
    exposed: &[Arc<Service>],
    nodes: &[Arc<Node>],
) -> Option<Change> {
    let own = node_ports(service);
    for other in exposed.iter().filter(|it| it.namespace() != service.namespace()) {
        let claimed = ports(other);
        if claimed.is_disjoint(&own) {
            continue;
        }

        let other = Frontends::of(other);
        for address in nodes.iter().flat_map(|node| addresses_of(node)) {
            let taken = claimed.intersection(&own).find(|it| other.has(address, Some(*it)));
            if let Some((protocol, number)) = taken {
                let message = format!(
                    "Not served everywhere: port {number}/{protocol} of {address} belongs to {}; \
                     use another nodePort",
                    Holder::new("Service", other.service.clone()).as_seen_from(service.namespace())
                );
                return Some(warning(service, message));
            }
        }
    }

    None
}

fn warning(service: &Service, message: String) -> Change {
    Change::Event {
        regarding: reference_to(service),
        kind: EventType::Warning,
        reason: "AddressConflict".to_owned(),
        message,
    }
}
