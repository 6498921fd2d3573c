//! Reports the addresses and ports that a Service names and another has, and retries the withheld ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use serde_json::json;

use crate::client::PatchKind;
use crate::model::floating::Settings;
use crate::model::ownership::holders::Holders;
use crate::model::ownership::services::Frontends;
use crate::reconcile::change::reference_to;
use crate::reconcile::informer::IndexBy;
use crate::reconcile::{Change, EventType, Object};

/// The Services that [`is_exposed`] selects, all under "".
pub(super) static EXPOSED: IndexBy<Service> =
    IndexBy(|service| Vec::from_iter(is_exposed(service).then(String::new)));

/// Whether a Service has, or may get, an address outside the cluster.
pub(super) fn is_exposed(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|it| it.type_.as_deref() == Some("LoadBalancer") || it.external_ips.is_some())
}

pub(super) struct Snapshot {
    pub(super) exposed: Vec<Arc<Service>>,
    pub(super) nodes: Vec<Arc<Node>>,
    pub(super) settings: Settings,
    /// The ports that the ingress has in use.
    pub(super) listeners: BTreeSet<u16>,
}

pub(super) fn plan(service: &Service, own: &Frontends, snapshot: &Snapshot) -> Vec<Change> {
    let mut holders = Holders::new(own, &snapshot.nodes, &snapshot.settings, &snapshot.listeners);
    snapshot.exposed.iter().for_each(|other| holders.add_service(other));

    let conflicts = holders.conflicts().unwrap_or_default().into_values();
    let (served, withheld): (Vec<_>, Vec<_>) =
        conflicts.partition(|it| own.has(it.address, it.port.as_ref()));

    let mut messages = Vec::new();
    if let Some(conflict) = withheld.first() {
        messages.push(format!("Not served everywhere: {conflict}; use another address or port"));
    }
    // An earlier release has accepted such a claim, or the other came later and is no Service.
    if let Some(conflict) = served.iter().find(|it| !own.published.contains(&it.address)) {
        messages.push(format!(
            "spec.externalIPs may take the traffic of another: {conflict} too; use another address \
             or port"
        ));
    }

    let events = messages.into_iter().map(|message| Change::Event {
        regarding: reference_to(service),
        kind: EventType::Warning,
        reason: "AddressConflict".to_owned(),
        message,
    });

    // Admission decides again at every write, and nothing is stored if it decides the same.
    let retry = own.record.withholds_any().then(|| Change::Patch {
        target: service.target().sub("status"),
        kind: PatchKind::Merge,
        body: json!({"metadata": {"uid": service.uid()}}),
    });
    events.chain(retry).collect()
}
