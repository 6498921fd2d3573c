//! What is worth checking besides the cause: settings that are often mistakes, but may be intended.
//!
//! A hint states a fact and has the severity of a risk, so it is never a cause and changes no exit
//! code. Only `why` gives hints. They quote names and a line of a log, and no variable's value.

mod container;
mod logs;
mod mounts;
mod pod;
mod sources;
mod subjects;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use self::container::Container;
use self::logs::{Logs, Symptom};
use self::sources::Sources;
use super::inquiry::{Inquiry, Network, compute};
use super::inventory::{Inventory, Item, Kind};
use super::path::facts::POLICY;
use super::workloads;
use crate::model::finding::{Finding, Subject};
use crate::object::status::Result;

const PODS_MAX: usize = 4;
const CONTAINERS_MAX: usize = 20;
const HINTS_MAX: usize = 10;
const LOCAL_KINDS: &[Kind] = &[POLICY, Kind::ENDPOINT_SLICE, pod::ROLE, pod::BINDING];
const CLUSTER_KINDS: &[Kind] = &[
    POLICY,
    Kind::SERVICE,
    Kind::NAMESPACE,
    pod::CLUSTER_ROLE,
    pod::BINDING,
    pod::CLUSTER_BINDING,
];

/// Returns the hints for the workloads and Services among `related`, in the first one's namespace.
pub(super) async fn find(inquiry: &Inquiry, related: Vec<Subject>) -> Result<Vec<Finding>> {
    let first = related.iter().find(|it| workload_kind(it).is_some());
    let Some(namespace) = first.map(|it| it.namespace.clone()) else { return Ok(Vec::new()) };

    let mut kinds = [workloads::KINDS, LOCAL_KINDS].concat();
    kinds.retain(|kind| ![Kind::EVENT, Kind::AUTOSCALER].contains(kind));
    let local = inquiry.inventory(&namespace, &kinds).await?;
    let cluster = inquiry.inventory("", CLUSTER_KINDS).await?;
    let network = inquiry.context.network.clone();
    let scene = Arc::new(Scene { local, cluster, network, related });

    let shared = scene.clone();
    let wanted = compute(move || sources::wanted(&shared.pods())).await?;
    let sources = sources::read(inquiry, &namespace, wanted).await;

    let shared = scene.clone();
    let wanted = compute(move || logs::wanted(&shared.pods())).await?;
    let logs = logs::read(inquiry, &namespace, wanted).await;
    compute(move || scene.hints(&sources, &logs)).await
}

fn workload_kind(subject: &Subject) -> Option<Kind> {
    let mut kinds = workloads::KINDS.iter().copied();
    kinds.find(|it| {
        workloads::is_workload(*it)
            && it.name == subject.kind
            && it.api_version == subject.api_version
    })
}

struct Scene {
    local: Arc<Inventory>,
    cluster: Arc<Inventory>,
    network: Network,
    related: Vec<Subject>,
}

impl Scene {
    /// Returns a pod of each workload: an unready one, of the newest revision, the oldest.
    fn pods(&self) -> Vec<&Item> {
        let pods = self.related.iter().filter_map(|it| {
            let workload = self.local.get(workload_kind(it)?, &it.namespace, &it.name).found()?;
            workloads::pods_of(&self.local, workload)
                .into_iter()
                .filter(|pod| !pod.is_deleting())
                .min_by_key(|pod| {
                    let is_old = workloads::is_superseded(&self.local, pod);
                    (pod.is_ready(), is_old, pod.metadata.creation_timestamp)
                })
        });
        pods.take(PODS_MAX).collect()
    }

    fn container_hints(
        &self,
        container: &Container<'_>,
        sources: &Sources,
        logs: &Logs,
    ) -> Vec<Finding> {
        let Self { local, cluster, network, .. } = self;
        let original = logs.get(&logs::key(container)).map_or("", String::as_str);
        let log = original.to_ascii_lowercase();
        let logged = Symptom::current(container, &log).unwrap_or_default();

        // A container that could not start has no log, but the node's message names the path.
        let message = container.failed_exit().map_or("", |exit| &exit.message).to_ascii_lowercase();
        let at_start = Symptom::find(&message);

        let mut hints = Vec::new();
        hints.extend(container.command_line());
        hints.extend(container.address(local, cluster, network));
        hints.extend(container.pod_address(network));
        hints.extend(container.late_service(cluster));
        hints.extend(container.service_link(cluster, &log));
        hints.extend(container.variable());
        hints.extend(container.cpu_limit());
        hints.extend(sources::hint(container, sources));
        hints.extend(
            mounts::hint(container, sources, at_start.as_ref().unwrap_or(&logged))
                .or_else(|| self.log_hint(container, &logged))
                .map(|it| it.evidence(logged.quote(original))),
        );
        if network.enforces_policies && logged.reason == "ConnectionFails" {
            hints.extend(pod::egress(local, container.pod));
        }
        hints
    }

    fn log_hint(&self, container: &Container<'_>, logged: &Symptom<'_>) -> Option<Finding> {
        let Self { local, cluster, network, .. } = self;
        let hint = logged.hint(container)?;
        if logged.reason == "ApiForbidden" {
            return Some(subjects::add_bindings(hint, local, cluster, container.pod, logged.line));
        }

        if logged.reason == "NameNotResolved"
            && let Some(advice) =
                subjects::host_advice(local, cluster, container.pod, &network.domain, logged.line)
        {
            return Some(hint.advice(advice));
        }
        Some(hint)
    }

    fn hints(&self, sources: &Sources, logs: &Logs) -> Vec<Finding> {
        let Self { local, cluster, network, .. } = self;
        let mut hints = Vec::new();

        for item in self.pods() {
            let mut own = Vec::new();
            for container in Container::all(item).iter().take(CONTAINERS_MAX) {
                own.extend(self.container_hints(container, sources, logs));
            }
            own.extend(pod::dns(item));
            own.extend(pod::unmounted_volume(item));
            own.extend(pod::host_path(local, item));

            let owner = workloads::owner_of(local, item);
            hints.extend(own.into_iter().map(|it| it.about(owner.clone())));
            hints.extend(pod::binding(local, cluster, item));
            hints.extend(pod::local_traffic(local, cluster, item));
            if network.enforces_policies {
                hints.extend(pod::policy(local, cluster, item));
            }
        }

        hints.truncate(HINTS_MAX);
        hints
    }
}
