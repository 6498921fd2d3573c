//! Decides how a new version of a service takes over.
//!
//! It gets a trial, unless it stops first or nothing of it serves. The old version then serves until the new
//! one has kept running and listens. A service that listens on nothing has no requests to lose, and may do
//! harm if it runs twice, so it stops first.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::Preparation;
use super::forms::{Adapted, template_annotation};
use crate::compose::record::{Record, ServiceRecord};
use crate::compose::routes::ports::FIRST_EPHEMERAL;
use crate::model::predicates::host_ports;
use crate::model::request_path::Socket;
use crate::model::stack::claims;
use crate::model::stack::data::write_same_files;
use crate::model::stack::pods::{self, Counts, Health};
use crate::object::annotations::{
    PLACEHOLDER_PORT, STARTS_FIRST, TRIAL, TRIAL_HEALTHY, TRIAL_PORTS_MAX,
};
use crate::object::{Value, meta};
use crate::stacks::error::{Error, Result};
use crate::stacks::nodes;
use crate::stacks::objects::{
    SERVICE, WORKLOADS, annotation, is_among, items, kind, pod_of, recreates, service_label,
    set_annotation, stops_first, template, template_mut,
};
use crate::stacks::plan::obsolete;
use crate::stacks::plan::routes::{self, Backend, port_number};

/// What a revision does to the stack as a whole.
pub(super) struct Outlook<'a> {
    /// The live workloads that it removes, each with its pod.
    removed: Vec<(&'a Value, Pod)>,
    /// The live workloads that stay although it lacks them, and that have pods or will get some.
    left: Vec<(&'a Value, Pod)>,
    /// The services to which a host name moves from another service.
    successors: BTreeSet<String>,
    /// The revision's Services, and the backends of its routes, by the name of the Service.
    services: BTreeMap<String, Value>,
    backends: BTreeMap<String, Vec<Backend>>,
}

impl Preparation<'_> {
    pub(super) fn outlook(&self, record: &Record, prune: bool) -> Outlook<'_> {
        let (removed, mut left) = obsolete(record, &self.live, prune);
        // An untouched workload that the files no longer have may be the former name of a new service.
        left.extend(self.live.workloads().filter(|workload| {
            let label = service_label(workload);
            let project = record.spec.as_ref().and_then(|spec| spec.project.as_ref());
            record.untouched.services.contains(label)
                && project.is_some_and(|project| project["services"][label].is_null())
        }));
        left.retain(|object| {
            is_among(object, &WORKLOADS)
                && Counts::of(object).wanted > 0
                && !self.live.has_finished(object)
        });
        let removed = removed.into_iter().filter(|object| is_among(object, &WORKLOADS));
        let services = record.objects.iter().filter(|object| SERVICE.matches(object));

        Outlook {
            removed: removed.map(|workload| (workload, pod_of(workload))).collect(),
            left: left.into_iter().map(|workload| (workload, pod_of(workload))).collect(),
            successors: routes::waiting_hosts(record, &self.live).into_values().flatten().collect(),
            services: services
                .map(|service| (meta::name(service).to_owned(), service.clone()))
                .collect(),
            backends: routes::by_service(&record.objects),
        }
    }

    /// Keeps a new service from running beside a former one that writes to the same files. That is usually
    /// the same service under its earlier name, and no revision has asked for both.
    pub(super) async fn check_other_writers(
        &self,
        service: &ServiceRecord,
        outlook: &Outlook<'_>,
        adapted: &mut Adapted,
    ) -> Result<()> {
        let Adapted { manifest, progress, .. } = adapted;
        if outlook.left.is_empty() {
            return Ok(());
        }

        let pod = pod_of(manifest);
        for (other, other_pod) in &outlook.left {
            // A deployment that needs the other's port has been refused already.
            let needs_port = self.is_rollback() && share_port(&pod, other_pod);
            let is_rival = may_be_rivals(service, manifest, other)
                && (needs_port || write_same_files(&pod, other_pod));
            if !is_rival || self.have_run_together([manifest, other]).await? {
                continue;
            }
            if !self.is_rollback() {
                let [new, old] = [service_label(manifest), service_label(other)];
                return Err(Error::Refused(format!(
                    "{new} would write to the same files as {old}, which runs but is not in the file; pass \
                     --prune if {new} replaces it, or else enable the profile or file that has {old}"
                )));
            }
            progress.replaces.insert(meta::uid(other).to_owned());
        }
        Ok(())
    }

    /// Whether one revision of the history has the services of both workloads.
    async fn have_run_together(&self, workloads: [&Value; 2]) -> Result<bool> {
        for revision in self.stack.status.history.iter().rev() {
            let record = self.scope().read_record_if_whole(revision.record.as_ref()).await?;
            let services = record.iter().flat_map(|record| record.services.values());
            let labels =
                BTreeSet::from_iter(services.map(|service| service_label(&service.manifest)));
            if workloads.iter().all(|workload| labels.contains(service_label(workload))) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Sets the order and the trial of an update, and names the workloads that must make way for it.
    pub(super) async fn choose_update(
        &self,
        service: &ServiceRecord,
        outlook: &Outlook<'_>,
        keeps_trial: bool,
        adapted: &mut Adapted,
    ) {
        let Adapted { manifest, progress, .. } = adapted;
        let name = meta::name(manifest).to_owned();
        let is_job = kind(manifest) == "Job";
        let current = self.live.get(manifest);

        let old_pod = self
            .live
            .running_pods(manifest)
            .first()
            .copied()
            .filter(|_pod| !is_job && !recreates(manifest));
        // A service that keeps its pods keeps the order of its updates too, so its node need not be asked.
        let stays = keeps_trial
            && !progress.is_changed
            && self.unchanged.contains(&service.workload.service);
        let sockets = match old_pod {
            Some(pod) if !stays => nodes::sockets(&self.scope().context.nodes, pod).await,
            _ => None,
        };
        let declared = outlook
            .services
            .get(&name)
            .map(|service| listed_ports(service, None))
            .unwrap_or_default();
        let is_idle = match &sockets {
            Some(sockets) => listens_on_nothing(sockets, &declared),
            None => old_pod.is_some() && current.is_some_and(stops_first),
        };
        let is_exclusive = has_exclusive_volumes(manifest, &self.live.pods_of(manifest));
        if ((is_idle && !service.has_order) || is_exclusive) && !stops_first(manifest) {
            stop_first(manifest, current);
        }

        if progress.is_changed {
            progress.replaces.extend(outlook.conflicts(service, manifest));
        }
        if is_job || !progress.replaces.is_empty() {
            return;
        }

        let ports = match &service.workload.wait_for_ports {
            Some(given) => given.iter().copied().collect(),
            None => required_ports(&self.port_facts(&name, outlook, &sockets.unwrap_or_default())),
        };
        let ports = self.trial(manifest, &ports);

        if !keeps_trial {
            let has_predecessor = match self.live.serves(manifest) {
                true => current.is_none() || !recreates(manifest),
                false => outlook.successors.contains(&service.workload.service),
            };
            let trial = Some(ports.as_str()).filter(|_ports| has_predecessor);
            progress.is_changed |= template_annotation(template(manifest), TRIAL) != trial;
            set_annotation(template_mut(manifest), TRIAL, trial);
        }

        let lacks_trial = template_annotation(template(manifest), TRIAL).is_none();
        if progress.is_changed && lacks_trial && current.is_some() && !recreates(manifest) {
            progress.late_trial = Some(ports);
        }
    }

    /// Returns what a new version must do in its trial. It must be healthy if the old one is.
    fn trial(&self, manifest: &Value, ports: &BTreeSet<u16>) -> String {
        let mut entries = Vec::from_iter(ports.iter().take(TRIAL_PORTS_MAX).map(u16::to_string));
        let mut running = self.live.running_pods(manifest).into_iter();
        if running.any(|pod| pods::health(pod) == Some(Health::Healthy)) {
            entries.push(TRIAL_HEALTHY.to_owned());
        }
        entries.join(",")
    }

    fn port_facts(&self, name: &str, outlook: &Outlook<'_>, sockets: &[Socket]) -> PortFacts {
        let tcp_ports = |service: Option<&Value>| {
            service.map(|service| listed_ports(service, Some("TCP"))).unwrap_or_default()
        };
        PortFacts {
            routed: outlook
                .backends
                .get(name)
                .into_iter()
                .flatten()
                .map(|backend| backend.port)
                .collect(),
            declared: tcp_ports(outlook.services.get(name)),
            declared_before: tcp_ports(self.live.by_name(&format!("service/{name}"))),
            open: nodes::tcp_ports(sockets),
        }
    }
}

impl Outlook<'_> {
    /// Returns the UIDs of the removed workloads beside which a new one cannot run.
    fn conflicts(&self, service: &ServiceRecord, manifest: &Value) -> Vec<String> {
        let is_job = kind(manifest) == "Job";
        if self.removed.is_empty() || !(is_job || stops_first(manifest)) {
            return Vec::new();
        }

        let pod = pod_of(manifest);
        let conflicting = self.removed.iter().filter(|(workload, other)| {
            service_label(workload) == service_label(manifest)
                || (may_be_rivals(service, manifest, workload) && share_data_or_port(&pod, other))
        });
        conflicting.map(|(workload, _)| meta::uid(workload).to_owned()).collect()
    }
}

/// Whether a new workload must not run beside a former one with the same data or port. A Job is usually a
/// task, which may work on a server's files, but one with `restart: "no"` may be a renamed server.
fn may_be_rivals(service: &ServiceRecord, manifest: &Value, former: &Value) -> bool {
    match kind(manifest) {
        "Job" => !service.workload.runs_to_completion && kind(former) == "Job",
        _ => stops_first(manifest),
    }
}

fn share_data_or_port(first: &Pod, second: &Pod) -> bool {
    let uses_host_network =
        |pod: &Pod| pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));

    (uses_host_network(first) && uses_host_network(second))
        || share_port(first, second)
        || write_same_files(first, second)
}

fn share_port(first: &Pod, second: &Pod) -> bool {
    let other_ports = host_ports(second);
    host_ports(first).iter().any(|port| other_ports.iter().any(|other| port.conflicts(other)))
}

/// Returns the container ports that a Service lists, for one protocol or for all.
fn listed_ports(service: &Value, protocol: Option<&str>) -> BTreeSet<u16> {
    let ports = items(&service["spec"]["ports"]).iter();
    let ports = ports.filter(|port| protocol.is_none_or(|protocol| port["protocol"] == protocol));
    ports
        .filter_map(|port| port_number(&port["targetPort"]))
        .filter(|port| *port != PLACEHOLDER_PORT)
        .collect()
}

/// A client's UDP socket looks like a server's, but has an ephemeral port.
fn listens_on_nothing(sockets: &[Socket], declared: &BTreeSet<u16>) -> bool {
    sockets.iter().all(|socket| {
        let port = socket.address.port();
        socket.is_udp && port >= FIRST_EPHEMERAL && !declared.contains(&port)
    })
}

/// Whether a new pod of a workload must wait for the anonymous volumes of one that exists.
pub(in crate::stacks) fn has_exclusive_volumes(workload: &Value, pods: &[&Pod]) -> bool {
    kind(workload) != "Job"
        && annotation(template(workload), STARTS_FIRST).is_empty()
        && pods.iter().any(|pod| claims::of_pod(pod).any(claims::is_anonymous))
}

/// Makes an update stop a single pod first, and replace several pods one by one.
pub(in crate::stacks) fn stop_first(manifest: &mut Value, current: Option<&Value>) {
    let field = if kind(manifest) == "DaemonSet" { "updateStrategy" } else { "strategy" };
    let present = current.map_or(1, |current| Counts::of(current).wanted);

    if field == "strategy" && manifest["spec"]["replicas"].as_i64().unwrap_or(present) <= 1 {
        manifest["spec"][field] = json!({"type": "Recreate"});
    } else {
        let rolling = &mut manifest["spec"][field]["rollingUpdate"];
        *rolling = json!({"maxSurge": 0, "maxUnavailable": rolling["maxSurge"]});
    }
}

struct PortFacts {
    /// The ports to which the stack's routes lead.
    routed: BTreeSet<u16>,
    /// The ports that the new version's Service lists.
    declared: BTreeSet<u16>,
    declared_before: BTreeSet<u16>,
    /// The ports on which the old version listens.
    open: BTreeSet<u16>,
}

/// Returns the ports that the new version must open in its trial.
///
/// A file may publish a port that its program never opens, so a port is required only if a route leads to it
/// or the old version listens on it. If the routes or the file name some of these ports, only those count,
/// because the others may be incidental, such as a debugger's.
fn required_ports(facts: &PortFacts) -> BTreeSet<u16> {
    let named = &facts.routed | &(&facts.declared & &facts.open);
    if !named.is_empty() {
        return named;
    }

    let lasting = facts.open.range(..FIRST_EPHEMERAL).copied();
    lasting.filter(|port| !facts.declared_before.contains(port)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn required(
        routed: &[u16],
        declared: &[u16],
        declared_before: &[u16],
        open: &[u16],
    ) -> Vec<u16> {
        let set = |ports: &[u16]| ports.iter().copied().collect();
        let facts = PortFacts {
            routed: set(routed),
            declared: set(declared),
            declared_before: set(declared_before),
            open: set(open),
        };
        Vec::from_iter(required_ports(&facts))
    }

    #[test]
    fn a_new_version_waits_only_for_ports_that_are_routed_or_were_open() {
        assert_eq!(required(&[], &[80, 443], &[80, 443], &[80, 9229]), [80]);
        assert_eq!(required(&[], &[], &[], &[8000, 40_000]), [8000]);
        assert_eq!(required(&[9000], &[9000], &[8000], &[8000]), [9000]);
        assert_eq!(required(&[], &[9000], &[8000], &[8000]), [0; 0], "the file has moved the port");
        assert_eq!(required(&[], &[80], &[80], &[]), [0; 0]);
    }

    #[test]
    fn the_socket_of_a_dns_query_makes_no_server() {
        let socket =
            |is_udp, port| Socket { is_udp, address: ([0, 0, 0, 0], port).into(), is_stuck: false };
        assert!(listens_on_nothing(&[socket(true, 45_000)], &[80].into()));
        assert!(!listens_on_nothing(&[socket(true, 51_820)], &[51_820].into()));
        assert!(!listens_on_nothing(&[socket(true, 53)], &[].into()));
        assert!(!listens_on_nothing(&[socket(false, 50_051)], &[].into()));
    }
}
