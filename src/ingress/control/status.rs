//! Publishes the serving nodes' addresses in the status of each Ingress, and its problems as events.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::{Value, json};

use super::caches::secret_names;
use super::port_conflicts::{external_ports, host_ports, node_name};
use super::problems::{Problem, ReferenceCheck, reachable_nodes, service_backends};
use super::reports::Reports;
use super::{COMPONENT, Caches, ControlContext};
use crate::client::PatchKind;
use crate::ingress::acme;
use crate::ingress::node::try_translation;
use crate::model::predicates::HostPort;
use crate::object::status::Result;
use crate::reconcile::change::Pass;
use crate::reconcile::informer::{CacheSync, IndexBy, Subscription};
use crate::reconcile::{Action, CachedPod, Change, Controller, Object, ObjectKey, Queue};
use crate::stdx::clock::SharedClock;

static BY_SERVICE: IndexBy<Ingress> = IndexBy(|ingress| {
    let key = |name: &str| ObjectKey::new(ingress.namespace(), name).to_string();
    service_backends(ingress).map(|backend| key(&backend.name)).collect()
});
static BY_SECRET: IndexBy<Ingress> = IndexBy(|ingress| {
    let key = |name: String| ObjectKey::new(ingress.namespace(), name).to_string();
    secret_names(ingress).into_iter().map(key).collect()
});

pub(super) struct StatusController {
    caches: Caches,
    clock: SharedClock,
    has_acme_server: bool,
    reports: Reports,
}

/// Returns the host ports that a scheduled pod takes, and its node.
fn taken_ports(pod: &Arc<CachedPod>) -> Option<(Vec<HostPort>, String)> {
    let ports = Some(host_ports(pod)).filter(|ports| !ports.is_empty())?;
    Some((ports, node_name(pod)?.to_owned()))
}

fn current_addresses(ingress: &Ingress) -> Vec<&str> {
    let status = ingress.status.iter().filter_map(|status| status.load_balancer.as_ref());
    let entries = status.flat_map(|status| status.ingress.iter().flatten());
    entries.filter_map(|entry| entry.ip.as_deref().or(entry.hostname.as_deref())).collect()
}

fn set_addresses(ingress: &Ingress, addresses: &[String]) -> Change {
    let entries: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let entries = (!entries.is_empty()).then_some(entries);
    let body = json!({"metadata": {"resourceVersion": ingress.metadata.resource_version},
        "status": {"loadBalancer": {"ingress": entries}}});
    Change::Patch { target: ingress.target().sub("status"), kind: PatchKind::Merge, body }
}

/// Removes the addresses of an Ingress that has left our classes, unless another controller wrote them.
async fn withdraw_addresses(ingress: &Ingress, pass: &Pass) -> Result<()> {
    if current_addresses(ingress).is_empty() {
        return Ok(());
    }

    // Informers drop `managedFields`.
    let stored = pass.client().get(&ingress.target()).await?;
    let mut managers = stored["metadata"]["managedFields"].as_array().into_iter().flatten();
    let is_ours = managers.any(|entry| {
        entry["manager"] == COMPONENT
            && entry["fieldsV1"]["f:status"]["f:loadBalancer"]["f:ingress"].is_object()
    });

    if is_ours {
        pass.apply(set_addresses(ingress, &[])).await?;
    }
    Ok(())
}

impl StatusController {
    pub(super) fn new(caches: &Caches, context: &ControlContext) -> Self {
        caches.ingresses.add_index(&BY_SERVICE);
        caches.ingresses.add_index(&BY_SECRET);
        Self {
            caches: caches.clone(),
            clock: context.clock.clone(),
            has_acme_server: context.acme.is_some(),
            reports: Reports::new(context.clock.clone()),
        }
    }
}

#[async_trait]
impl Controller for StatusController {
    fn name(&self) -> &'static str {
        "ingress-status"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        self.caches.all()
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.caches.ingresses.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let [for_node, for_pod] = [(); 2].map(|()| {
            let ingresses = self.caches.ingresses.clone();
            let queue = queue.clone();
            move || ingresses.keys().into_iter().for_each(|key| queue.add_batched(key))
        });
        let [for_class, for_port, for_relist, for_floating] = [(); 4].map(|()| {
            let ingresses = self.caches.ingresses.clone();
            let queue = queue.clone();
            move || ingresses.keys().into_iter().for_each(|key| queue.add(key))
        });
        let [for_service, for_secret] = [&BY_SERVICE, &BY_SECRET].map(|index| {
            let ingresses = self.caches.ingresses.clone();
            let queue = queue.clone();
            move |key: &ObjectKey| {
                ingresses
                    .by_index(index, &key.to_string())
                    .iter()
                    .for_each(|it| queue.add(it.key()));
            }
        });
        let queue = queue.clone();

        vec![
            self.caches.ingresses.subscribe(move |event| {
                event.newest().into_iter().for_each(|ingress| queue.add(ingress.key()));
            }),
            self.caches.classes.subscribe(move |_| for_class()),
            self.caches.on_serving_node_change(for_node),
            self.caches.floating.informer.subscribe(move |_| for_floating()),
            self.caches.services.subscribe(move |event| {
                event.newest().into_iter().for_each(|service| for_service(&service.key()));
                if event.old_and_new().any(|service| !external_ports(service).is_empty()) {
                    for_port();
                }
            }),
            self.caches.pods.subscribe_to_changes(move |event| {
                if event.old.and_then(taken_ports) != event.new.and_then(taken_ports) {
                    for_pod();
                }
            }),
            self.caches.secrets.subscribe(move |key| match key {
                Some(key) => for_secret(key),
                None => for_relist(),
            }),
        ]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        pass.record_objects(self.caches.nodes.len());

        let ingress = match self.caches.ingresses.get_by_key(key) {
            Some(ingress) if self.caches.served_classes().serves(&ingress) => ingress,
            other => {
                self.reports.forget(key);
                if let Some(ingress) = other {
                    withdraw_addresses(&ingress, pass).await?;
                }
                return Ok(Action::Await);
            }
        };

        let (nodes, unreachable) = reachable_nodes(&self.caches, &ingress);
        let addresses = self.caches.published_addresses(&nodes);
        if addresses != current_addresses(&ingress) {
            // The write enqueues the Ingress again.
            pass.apply(set_addresses(&ingress, &addresses)).await?;
            return Ok(Action::Await);
        }

        let mut warnings = match try_translation(&ingress, |it| it.warnings).await {
            Ok(warnings) => warnings,
            Err(error) => {
                let problem = Problem::new("LimitExceeded", error.to_string());
                self.reports.report(&*ingress, [problem].into(), pass);
                return Ok(Action::Await);
            }
        };
        warnings.extend(acme::warnings(&ingress));
        let mut problems: BTreeSet<Problem> = warnings
            .into_iter()
            .map(|message| Problem::new("InvalidConfiguration", message))
            .collect();

        let grace = self.reports.remaining_grace(&ingress.metadata);
        if grace.is_none() {
            let check = ReferenceCheck {
                caches: &self.caches,
                client: pass.client(),
                has_acme_server: self.has_acme_server,
                now: self.clock.now(),
            };
            problems.extend(check.find_problems(&ingress).await?);
            problems.extend(unreachable);
        }

        self.reports.report(&*ingress, problems, pass);
        Ok(grace.map_or(Action::Await, Action::After))
    }
}
