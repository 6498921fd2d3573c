//! Settings that are often mistakes, and the errors in a container's log.
//!
//! A hint states a fact and has the severity of a risk, so it changes no exit code. Only `why` gives hints.
//! If the log confirms a hint, the [`Examination`] also has it as a cause. Hints quote names and a line of a
//! log, and no variable's value.

mod addresses;
mod confirmation;
mod connections;
mod container;
mod logs;
mod mounts;
mod pod;
mod sources;
mod subjects;
mod symptom;
#[cfg(test)]
mod tests;
pub(super) mod throttling;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use futures::future::try_join_all;
use jiff::Timestamp;

pub(super) use self::confirmation::Cause;
use self::container::Container;
use self::logs::Logs;
use self::sources::Sources;
pub(super) use self::subjects::meant_elsewhere;
use self::symptom::Symptom;
pub(super) use self::symptom::quote;
use super::inquiry::{Inquiry, Network, compute};
use super::inventory::{Inventory, Item, Kind};
use super::path::facts::POLICY;
use super::workloads;
use crate::model::finding::{ContainerLog, Finding, Subject};
use crate::object::status::Result;

/// The cause of a failure that follows from that of a server.
pub(super) const DEPENDENCY_DOWN: &str = "DependencyDown";
/// The most pods of one namespace that are examined.
pub(super) const PODS_MAX: usize = 4;
const CONTAINERS_MAX: usize = 20;
const HINTS_MAX: usize = 10;
/// What the hints read in all namespaces, besides the caller's inventory of the pod's own.
const CLUSTER_KINDS: &[Kind] = &[
    POLICY,
    Kind::SERVICE,
    Kind::NAMESPACE,
    pod::ROLE,
    pod::CLUSTER_ROLE,
    pod::BINDING,
    pod::CLUSTER_BINDING,
];

/// What to examine in one namespace.
#[derive(Default)]
pub(super) struct Request {
    /// Pods and workloads, the most important first. One pod of each workload is examined.
    pub related: Vec<Subject>,
    /// The logs that the failures of those pods name.
    pub logs: Vec<ContainerLog>,
    /// When the failure of each of those pods began, by the pod's name.
    pub onsets: BTreeMap<String, Timestamp>,
    /// Whether to return the hints and the lines around a site's error, and not only the causes.
    pub is_thorough: bool,
}

impl Request {
    /// Returns the seconds since a site's last error, if the pod has failed that request.
    fn error_age(&self, pod: &Item) -> Option<u64> {
        self.logs.iter().find(|log| log.pod == pod.metadata.name)?.error_age
    }

    /// Returns the containers of a pod, each with a note of which of its runs has failed.
    fn containers<'a>(&self, pod: &'a Item) -> Vec<Container<'a>> {
        let mut containers = Container::all(pod);
        for container in &mut containers {
            let log = self
                .logs
                .iter()
                .find(|log| log.pod == pod.metadata.name && log.container == container.name);
            container.blames_previous_run = log.map(|log| log.previous);
        }
        containers
    }
}

/// What is known about one container.
pub(super) struct Examination {
    pub pod: Subject,
    /// The topmost workload of the pod.
    pub owner: Subject,
    pub container: String,
    pub is_ready: bool,
    pub has_cpu_limit: bool,
    /// The last container of a pod also has the hints about the pod itself.
    pub hints: Vec<Finding>,
    pub cause: Option<Cause>,
    /// The log from the time of a site's last error.
    pub lines: Vec<String>,
}

/// Examines the pods of `requests`, which are by namespace. `local` has the workloads and Services of those.
pub(super) async fn examine(
    inquiry: &Inquiry,
    local: &Arc<Inventory>,
    requests: BTreeMap<String, Request>,
) -> Result<Vec<Examination>> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }

    let cluster = inquiry.inventory("", CLUSTER_KINDS).await?;
    let examinations = requests.into_iter().map(|(namespace, request)| {
        let network = inquiry.context.network.clone();
        let scene = Scene { local: local.clone(), cluster: cluster.clone(), network, request };
        examine_namespace(inquiry, namespace, Arc::new(scene))
    });
    Ok(try_join_all(examinations).await?.into_iter().flatten().collect())
}

async fn examine_namespace(
    inquiry: &Inquiry,
    namespace: String,
    scene: Arc<Scene>,
) -> Result<Vec<Examination>> {
    let shared = scene.clone();
    let wanted = compute(move || sources::wanted(&shared.pods())).await?;
    let sources = sources::read(inquiry, &namespace, wanted).await;

    let shared = scene.clone();
    let wanted =
        compute(move || logs::wanted(&shared.local, &shared.pods(), &shared.request)).await?;
    let logs = logs::read(inquiry, &namespace, wanted).await;

    // A rule that has seen an object as empty may conclude anything.
    let examinations = compute(move || scene.examine(&sources, &logs)).await?;
    Ok(if inquiry.allowance.has_misread(&namespace) { Vec::new() } else { examinations })
}

struct Scene {
    local: Arc<Inventory>,
    cluster: Arc<Inventory>,
    network: Network,
    request: Request,
}

impl Scene {
    /// Returns one pod of each workload. It prefers an unready pod, then the newest revision, then the oldest
    /// pod.
    fn pods(&self) -> Vec<&Item> {
        let pods = self.request.related.iter().filter_map(|subject| {
            let kind = workloads::kind_of(subject)?;
            let workload = self.local.get(kind, &subject.namespace, &subject.name).found()?;
            workloads::pods_of(&self.local, workload)
                .into_iter()
                .filter(|pod| !pod.is_deleting())
                .min_by_key(|pod| {
                    let is_old = workloads::is_superseded(&self.local, pod);
                    (pod.is_ready(), is_old, pod.metadata.creation_timestamp)
                })
        });

        let mut owners = HashSet::new();
        pods.filter(|pod| owners.insert(workloads::owner_of(&self.local, pod)))
            .take(PODS_MAX)
            .collect()
    }

    fn examine(&self, sources: &Sources, logs: &Logs) -> Vec<Examination> {
        let pods = self.pods();
        let of_pods = self.local.examine_each(pods, |pod| self.examine_pod(pod, sources, logs));
        let mut examinations: Vec<Examination> = of_pods.into_iter().flatten().collect();

        let mut room = if self.request.is_thorough { HINTS_MAX } else { 0 };
        for examination in &mut examinations {
            examination.hints.truncate(room);
            room -= examination.hints.len();
        }
        examinations
    }

    fn examine_pod(&self, pod: &Item, sources: &Sources, logs: &Logs) -> Vec<Examination> {
        let of_pod = self.pod_hints(pod);
        let containers = self.request.containers(pod);
        let examine = |container| self.examine_container(container, &of_pod, sources, logs);

        let mut examinations: Vec<Examination> =
            containers.iter().take(CONTAINERS_MAX).map(examine).collect();
        if let Some(last) = examinations.last_mut() {
            last.hints.extend(of_pod);
        }
        examinations
    }

    fn pod_hints(&self, item: &Item) -> Vec<Finding> {
        let Self { local, cluster, network, .. } = self;
        let owner = workloads::owner_of(local, item);
        let own = [pod::dns(item), pod::unmounted_volume(item), pod::host_path(local, item)];

        let mut hints: Vec<Finding> =
            own.into_iter().flatten().map(|hint| hint.about(owner.clone())).collect();
        hints.extend(pod::binding(cluster, item));
        hints.extend(pod::local_traffic(local, cluster, item));
        if network.enforces_policies {
            hints.extend(pod::policy(local, cluster, item));
        }
        hints
    }

    fn examine_container(
        &self,
        container: &Container<'_>,
        of_pod: &[Finding],
        sources: &Sources,
        logs: &Logs,
    ) -> Examination {
        let original = logs.get(&logs::key(container)).map_or("", String::as_str);
        let log = original.to_ascii_lowercase();
        let fails_requests = self.request.error_age(container.pod).is_some();
        let logged = match fails_requests {
            true => Symptom::of_requests(&log),
            false => Symptom::current(container, &log),
        };
        let logged = logged.unwrap_or_default();
        // A healthy server logs some errors for the mistakes of its clients.
        let is_routine = logged.is_routine() && !container.is_failing() && !fails_requests;
        let is_background = logged.recurs_in(&logs::before_failure(logs, container, &self.request));

        // A container that could not start has no log, but the node's message names the path.
        let message = container
            .failed_exit()
            .map(|exit| exit.message.to_ascii_lowercase())
            .unwrap_or_default();
        let at_start = Symptom::find(&message);

        let mut hints = self.setting_hints(container, sources, &log);
        let of_error = mounts::hint(container, sources, at_start.as_ref().unwrap_or(&logged))
            .or_else(|| if is_routine { None } else { self.log_hint(container, &logged) });
        hints.extend(of_error.map(|hint| {
            hint.evidence(logged.original(original).as_deref().map(quote).unwrap_or_default())
        }));
        if self.network.enforces_policies && logged.reason == "ConnectionFails" {
            hints.extend(pod::egress(&self.local, container.pod));
        }

        let is_decisive = at_start.is_some()
            || (!is_routine && !is_background && logged.is_decisive(&log, fails_requests));
        let evidence = confirmation::Evidence {
            symptom: at_start.as_ref().unwrap_or(&logged),
            is_decisive,
            log: &log,
            original,
        };
        let cause = confirmation::cause(self, container, &[&hints, of_pod].concat(), &evidence);

        let owner = workloads::owner_of(&self.local, container.pod);
        let has_lines = fails_requests && self.request.is_thorough;
        Examination {
            pod: container.pod.subject(),
            container: container.name.to_owned(),
            is_ready: !container.is_failing(),
            has_cpu_limit: container.spec.resources.limit("cpu").is_some(),
            hints: hints.into_iter().map(|hint| hint.about(owner.clone())).collect(),
            cause,
            lines: if has_lines { logged.surroundings(original) } else { Vec::new() },
            owner,
        }
    }

    fn setting_hints(
        &self,
        container: &Container<'_>,
        sources: &Sources,
        log: &str,
    ) -> Vec<Finding> {
        let Self { local, cluster, network, .. } = self;
        let hints = [
            container.command_line(),
            container.address(local, cluster, network),
            container.pod_address(network),
            container.late_service(cluster),
            container.service_link(cluster, log),
            container.variable(),
            container.cpu_limit(),
            sources::hint(container, sources),
        ];
        hints.into_iter().flatten().collect()
    }

    fn log_hint(&self, container: &Container<'_>, logged: &Symptom<'_>) -> Option<Finding> {
        let hint = logged.hint(container)?;
        match logged.reason {
            "ApiForbidden" => {
                Some(subjects::add_bindings(hint, &self.cluster, container.pod, logged.line))
            }
            "NameNotResolved" => Some(subjects::explain_host(hint, self, container, logged.line)),
            _ => Some(hint),
        }
    }
}
