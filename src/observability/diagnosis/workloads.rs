//! The rules for objects that run pods. Each cause is reported once, about the topmost owner.

use std::iter::successors;

use serde_json::json;

use super::inventory::{GRACE_SECONDS, Inventory, Item, Kind, SETTLE_SECONDS, last_seen};
use super::objects::shown_by;
use super::{containers, messages, pods};
use crate::model::finding::{Finding, Severity, Subject, UNKNOWN_CAUSE, ctl_command};
use crate::model::stack::schedule::SCHEDULE;
use crate::model::view::Condition;
use crate::model::view::pods::PodSpec;
use crate::model::view::workloads::WorkloadBody;
use crate::object::queue::QUEUE_LABEL;
use crate::object::rollout::ROLLED_BACK;
use crate::object::well_known::annotation::REVISION;
use crate::stdx::encoding::text::shell_word;
use crate::stdx::sort::StableSort;

/// What the rules for workloads and pods read.
pub(super) const KINDS: &[Kind] = &[
    Kind::POD,
    Kind::NODE,
    Kind::DEPLOYMENT,
    Kind::REPLICA_SET,
    Kind::STATEFUL_SET,
    Kind::DAEMON_SET,
    Kind::JOB,
    Kind::CRON_JOB,
    Kind::CLAIM,
    Kind::VOLUME,
    Kind::STORAGE_CLASS,
    Kind::AUTOSCALER,
    Kind::EVENT,
];

/// The cause of a failure that the workload's current template may have repaired.
pub(super) const OUTDATED_POD: &str = "OutdatedPod";
/// Replicas fail alike, so only this many of a workload are decoded.
const EXAMINED_PODS_MAX: usize = 20;
const NAMED_PODS_MAX: usize = 5;
/// After this time, a run that holds up its CronJob is worth a mention.
const LONG_RUN_SECONDS: i64 = 60 * 60;

/// Returns the kind that a workload creates.
pub(super) fn child_kind(kind: Kind) -> Option<Kind> {
    match kind {
        Kind::DEPLOYMENT => Some(Kind::REPLICA_SET),
        Kind::CRON_JOB => Some(Kind::JOB),
        Kind::REPLICA_SET | Kind::STATEFUL_SET | Kind::DAEMON_SET | Kind::JOB => Some(Kind::POD),
        _ => None,
    }
}

pub(super) fn is_workload(kind: Kind) -> bool {
    kind == Kind::POD || child_kind(kind).is_some()
}

/// Returns the kind of `subject` if it is a workload or a pod.
pub(super) fn kind_of(subject: &Subject) -> Option<Kind> {
    let mut kinds = KINDS.iter().copied().filter(|kind| is_workload(*kind));
    kinds.find(|kind| kind.name == subject.kind && kind.api_version == subject.api_version)
}

/// The kinds whose pods keep running, and so can stand behind a Service.
pub(super) const SERVER_KINDS: [Kind; 3] = [Kind::DEPLOYMENT, Kind::STATEFUL_SET, Kind::DAEMON_SET];

/// Returns the workload for which a Service of this name would be meant.
pub(super) fn named<'a>(inventory: &'a Inventory, namespace: &str, name: &str) -> Option<&'a Item> {
    SERVER_KINDS.into_iter().find_map(|kind| inventory.get(kind, namespace, name).found())
}

/// Returns the command that gives a Deployment a Service. Without `--port`, it takes the declared ports.
pub(super) fn expose_command(deployment: &Item) -> String {
    let containers = &deployment.workload().spec.template.spec.containers;
    let has_ports = containers.iter().any(|container| !container.ports.is_empty());
    deployment.subject().command("expose") + if has_ports { "" } else { " --port PORT" }
}

/// Returns the visible workload that has created `item`.
pub(super) fn parent<'a>(inventory: &'a Inventory, item: &Item) -> Option<&'a Item> {
    let owner = item.controller()?;
    let kind =
        KINDS.iter().find(|it| it.name == owner.kind && child_kind(**it) == Some(item.kind))?;

    let parent = inventory.get(*kind, &item.metadata.namespace, &owner.name).found()?;
    (parent.metadata.uid == owner.uid).then_some(parent)
}

/// Returns the topmost visible workload above `item`, or else `item` itself.
pub(super) fn owner_of(inventory: &Inventory, item: &Item) -> Subject {
    successors(Some(item), |it| parent(inventory, it)).last().unwrap_or(item).subject()
}

/// Returns the pods that tell how a workload is doing now.
pub(super) fn pods_of<'a>(inventory: &'a Inventory, item: &'a Item) -> Vec<&'a Item> {
    let children = match item.kind {
        Kind::POD => return vec![item],
        Kind::CRON_JOB => current_jobs(inventory, item),
        kind => inventory.children(child_kind(kind).unwrap_or(Kind::POD), item),
    };
    let mut pods: Vec<&Item> = children.into_iter().flat_map(|it| pods_of(inventory, it)).collect();

    // A failed pod stays until it is collected, long after it has been replaced.
    let is_batch = matches!(item.kind, Kind::JOB | Kind::CRON_JOB);
    let is_complete = item.condition_with("Complete", "True").is_some();
    pods.retain(|pod| {
        let is_recent = inventory.age(pods::last_change(pod)) < 2 * GRACE_SECONDS;
        pod.status.phase != "Failed" || (!is_complete && (is_batch || is_recent))
    });
    pods
}

/// Returns a CronJob's last finished run, and those that have not finished.
fn current_jobs<'a>(inventory: &'a Inventory, cron_job: &Item) -> Vec<&'a Item> {
    let jobs = inventory.children(Kind::JOB, cron_job);
    let (finished, mut current): (Vec<&Item>, Vec<&Item>) = jobs.into_iter().partition(|job| {
        ["Complete", "Failed"].iter().any(|name| job.condition_with(name, "True").is_some())
    });

    current.extend(finished.into_iter().max_by_key(|job| job.metadata.creation_timestamp));
    current
}

/// Returns why `pods` are not ready, as a finding about their workload.
pub(super) fn cause_of_pods(inventory: &Inventory, pods: &[&Item]) -> Option<Finding> {
    let pods = suspects(inventory, pods);
    pods.iter()
        .find_map(|pod| Some(replica_failure(inventory, pod)?.about(owner_of(inventory, pod))))
}

/// Whether a pod belongs to an earlier revision of its Deployment.
pub(super) fn is_superseded(inventory: &Inventory, pod: &Item) -> bool {
    let Some(set) = parent(inventory, pod) else { return false };
    parent(inventory, set)
        .is_some_and(|deployment| deployment.annotation(REVISION) != set.annotation(REVISION))
}

/// Returns the pods that are worth decoding. Unready pods come first, then those of the newest revision, and
/// otherwise they are in the order of their age.
pub(super) fn suspects<'a>(inventory: &Inventory, pods: &[&'a Item]) -> Vec<&'a Item> {
    // In a rollout, a new pod may wait for the room of one that is ending.
    let is_making_room = pods.iter().any(|it| {
        it.is_deleting() && inventory.age(it.metadata.deletion_timestamp) < SETTLE_SECONDS
    });

    let mut suspects = pods.to_vec();
    suspects.retain(|pod| pods::is_suspect(inventory, pod));
    suspects.retain(|pod| !(is_making_room && pod.spec.node_name.is_empty()));

    suspects.sort_stable_by_key(|pod| {
        let is_old = is_superseded(inventory, pod);
        (pod.is_ready(), is_old, pod.status.phase == "Failed", pod.metadata.creation_timestamp)
    });
    suspects.truncate(EXAMINED_PODS_MAX);
    suspects
}

/// Returns what is wrong with a workload or a pod. The first finding is the cause.
pub(super) fn examine(inventory: &Inventory, item: &Item) -> Vec<Finding> {
    let findings = match item.kind {
        _ if item.is_deleting() || item.has_done_its_work() => Vec::new(),
        _ if item.is_stopped() || item.is_run_by_hand() => Vec::new(),
        Kind::POD if is_past_run(inventory, item) => Vec::new(),
        Kind::POD if is_outdated(inventory, item) => {
            Vec::from_iter(replica_failure(inventory, item))
        }
        Kind::POD => Vec::from_iter(pods::examine(inventory, item)),
        Kind::JOB => job_failures(inventory, item),
        Kind::CRON_JOB => cron_job_failures(inventory, item),
        _ => replica_failures(inventory, item),
    };
    merge(findings).into_iter().map(|it| it.about(item.subject())).collect()
}

/// Whether a pod is a run of a stack's scheduled service that no longer counts, because a later run has ended
/// or the service is stopped.
fn is_past_run(inventory: &Inventory, pod: &Item) -> bool {
    let Some(reference) = pod.controller().filter(|owner| owner.kind == Kind::DEPLOYMENT.name)
    else {
        return false;
    };
    let owner = inventory.get(Kind::DEPLOYMENT, &pod.metadata.namespace, &reference.name);
    let Some(owner) = owner.found() else { return false };

    let is_later_result = |run: &&Item| {
        ["Succeeded", "Failed"].contains(&run.status.phase.as_str())
            && run.metadata.creation_timestamp > pod.metadata.creation_timestamp
    };
    owner.is_stopped() || inventory.children(Kind::POD, owner).iter().any(is_later_result)
}

/// Joins the findings that differ only in their pods.
fn merge(findings: Vec<Finding>) -> Vec<Finding> {
    let mut merged: Vec<Finding> = Vec::new();
    for finding in findings {
        if let Some(same) = merged.iter_mut().find(|it| it.summary == finding.summary) {
            same.severity = same.severity.min(finding.severity);
            same.pods.extend(finding.pods);
            same.pods.truncate(NAMED_PODS_MAX);
        } else {
            merged.push(finding);
        }
    }
    merged
}

fn pod_failures(inventory: &Inventory, workload: &Item) -> Vec<Finding> {
    let suspects = suspects(inventory, &pods_of(inventory, workload));
    suspects.into_iter().filter_map(|pod| replica_failure(inventory, pod)).collect()
}

/// Returns why a pod fails, and says so if its workload has moved on to another template.
fn replica_failure(inventory: &Inventory, pod: &Item) -> Option<Finding> {
    let finding = pods::examine(inventory, pod)?;
    if is_superseded(inventory, pod) {
        let summary = format!("In an earlier revision: {}", finding.summary);
        return Some(Finding { summary, ..finding });
    }
    if !is_outdated(inventory, pod) || pods::stage(inventory, pod) == Some(pods::Stage::Node) {
        return Some(finding);
    }

    let name = &pod.metadata.name;
    let summary =
        format!("Pod {name} fails with an older template, and is not replaced while it fails.");
    let symptom = finding.summary.clone();
    let finding = Finding { summary, cause: Some(OUTDATED_POD.to_owned()), ..finding }
        .evidence(symptom)
        .advice("Delete the pod to give it the current template. Its PVCs stay.")
        .command(pod.subject().command("delete"));
    Some(finding)
}

/// Whether a StatefulSet's pod still has an earlier template. A StatefulSet does not replace an unready pod,
/// even after its template is repaired.
fn is_outdated(inventory: &Inventory, pod: &Item) -> bool {
    let Some(set) = parent(inventory, pod).filter(|set| set.kind == Kind::STATEFUL_SET) else {
        return false;
    };
    let WorkloadBody { spec, status, .. } = set.workload();
    let partition =
        spec.update_strategy.rolling_update.as_ref().and_then(|update| update.partition);

    // Below a partition, a deleted pod comes back with the older template.
    let revision = pod.metadata.labels.get("controller-revision-hash");
    partition.unwrap_or(0) == 0
        && !status.update_revision.is_empty()
        && revision.is_some_and(|revision| *revision != status.update_revision)
}

/// The pod counts of a Deployment, ReplicaSet, StatefulSet or DaemonSet.
pub(super) struct Replicas {
    pub desired: i64,
    pub ready: i64,
    updated: i64,
}

impl Replicas {
    pub(super) fn of(workload: &Item) -> Option<Self> {
        let kinds = [Kind::DEPLOYMENT, Kind::REPLICA_SET, Kind::STATEFUL_SET, Kind::DAEMON_SET];
        if !kinds.contains(&workload.kind) {
            return None;
        }

        let WorkloadBody { spec, status, .. } = workload.workload();
        if workload.kind == Kind::DAEMON_SET {
            return Some(Self {
                desired: status.desired_number_scheduled,
                ready: status.number_ready,
                updated: status.updated_number_scheduled,
            });
        }

        let updated = if workload.kind == Kind::REPLICA_SET {
            status.replicas
        } else {
            status.updated_replicas
        };
        Some(Self { desired: spec.replicas.unwrap_or(0), ready: status.ready_replicas, updated })
    }

    pub(super) fn describe(&self) -> String {
        let Self { desired, ready, updated } = self;
        format!("Replicas: {ready} of {desired} ready, {updated} up to date.")
    }
}

fn replica_failures(inventory: &Inventory, workload: &Item) -> Vec<Finding> {
    let Some(replicas) = Replicas::of(workload) else { return Vec::new() };

    let mut findings = pod_failures(inventory, workload);
    if replicas.updated < replicas.desired {
        findings.extend(creation_failure(inventory, workload));
    }
    if findings.is_empty() {
        findings.extend(stalled_rollout(inventory, workload, &replicas));
    }

    let is_initializing = findings.iter().all(|it| it.reason == containers::INIT_RUNNING);
    let is_down = replicas.ready == 0 && replicas.desired > 0 && !is_initializing;
    let severity = if is_down { Severity::Broken } else { Severity::Degraded };
    findings
        .into_iter()
        .map(|it| Finding { severity, ..it }.evidence(replicas.describe()))
        .collect()
}

/// Returns why the API server refuses a workload's pods or Jobs.
fn creation_failure(inventory: &Inventory, workload: &Item) -> Option<Finding> {
    if let Some(condition) = workload.condition_with("ReplicaFailure", "True") {
        // In a rollout, a quota may be full until an old pod has ended.
        let since = condition.last_transition_time;
        let is_making_room = pods_of(inventory, workload).iter().any(|it| it.is_deleting());
        let allowed = if is_making_room { GRACE_SECONDS } else { SETTLE_SECONDS };

        let is_lasting = condition.reason == "FailedCreate" && inventory.age(since) >= allowed;
        return is_lasting
            .then(|| messages::CREATION.recognize(&condition.message, "Pods").since(since));
    }

    let kind = child_kind(workload.kind)?;
    let warnings = inventory.warnings(workload);
    let event = warnings.iter().find(|warning| warning.event().reason == "FailedCreate")?;

    // The warning outlives its cause, so it counts only if nothing was created after it.
    let children = inventory.children(kind, workload);
    let scheduled = workload.workload().status.last_schedule_time;
    let newest =
        children.iter().filter_map(|it| it.metadata.creation_timestamp).max().max(scheduled);
    let is_known = inventory.list(kind, &workload.metadata.namespace).is_some();
    let is_new = inventory.age(workload.metadata.creation_timestamp) < SETTLE_SECONDS;
    if !is_known || is_new || newest >= last_seen(event) {
        return None;
    }

    let finding = messages::CREATION.recognize(&event.event().message, &format!("{}s", kind.name));
    Some(finding.since(event.metadata.creation_timestamp))
}

fn stalled_rollout(inventory: &Inventory, workload: &Item, replicas: &Replicas) -> Option<Finding> {
    let progress = workload.condition("Progressing")?;

    let is_held = workload.workload().spec.paused && replicas.updated < replicas.desired;
    let finding = if is_held && inventory.age(progress.last_transition_time) >= SETTLE_SECONDS {
        Finding::degraded("RolloutPaused", "The rollout is paused, so changes do not take effect.")
            .advice("Resume it when you are ready.")
            .command(workload.subject().command("rollout resume"))
    } else if progress.status == "False" {
        Finding::degraded(UNKNOWN_CAUSE, "The rollout makes no progress, and the cause is unknown.")
            .advice("Read the events of the Deployment and of its newest pods.")
    } else {
        return None;
    };
    Some(shown_by(finding, progress))
}

fn job_failures(inventory: &Inventory, job: &Item) -> Vec<Finding> {
    if ["Complete", "Suspended"].iter().any(|name| job.condition_with(name, "True").is_some()) {
        return Vec::new();
    }

    let mut findings = pod_failures(inventory, job);
    let Some(failure) = job.condition_with("Failed", "True") else {
        findings.extend(creation_failure(inventory, job));
        // The Job still tries, and may succeed.
        return findings
            .into_iter()
            .map(|it| Finding { severity: Severity::Degraded, ..it })
            .collect();
    };

    if failure.reason == "DeadlineExceeded" {
        let finding = Finding::broken("JobDeadlineExceeded", "The Job did not finish in time.");
        findings.insert(0, finding.advice("Raise activeDeadlineSeconds, or make it faster."));
    }
    if findings.is_empty() {
        let query = shell_word(&format!("pod:{}-*", job.metadata.name));
        let finding = Finding::broken("JobFailed", "The Job has failed, and no pod shows why.")
            .advice("Search its stored logs. restartPolicy: Never keeps failed pods.")
            .command(ctl_command(&format!("search {query}"), &job.metadata.namespace));
        findings.push(finding);
    }
    findings.into_iter().map(|it| shown_by(it, failure).about(job.subject())).collect()
}

fn cron_job_failures(inventory: &Inventory, cron_job: &Item) -> Vec<Finding> {
    // Runs that never start pile up, and fail alike.
    let jobs = current_jobs(inventory, cron_job).into_iter().rev().take(EXAMINED_PODS_MAX);
    let failures = jobs.flat_map(|job| job_failures(inventory, job));
    creation_failure(inventory, cron_job).into_iter().chain(failures).collect()
}

/// Returns a state that may be intended, but answers someone who asks why a workload does not run.
pub(super) fn remark(inventory: &Inventory, workload: &Item) -> Option<Finding> {
    let WorkloadBody { spec, status, .. } = workload.workload();
    let rollback = workload.annotation(ROLLED_BACK).unwrap_or("");
    let wants_no_pods = Replicas::of(workload).is_some_and(|it| it.desired == 0);
    let is_observed = status.observed_generation > 0;

    let finding = if let Some(waiting) = workload.condition_with("Admitted", "False") {
        queued(waiting)
    } else if spec.suspend {
        Finding::degraded("Suspended", "It is suspended, so it starts no pods.")
            .evidence("spec.suspend is true.")
            .advice("Set spec.suspend to false.")
    } else if workload.kind == Kind::POD
        && let Some(gate) = workload.pod().spec.scheduling_gates.first()
    {
        Finding::degraded("SchedulingGated", "The pod waits for a scheduling gate.")
            .evidence(format!("It has the gate {}.", json!(gate.name)))
            .advice("Check the controller that removes the gate.")
    } else if stopped_by_autoscaler(inventory, workload).is_some() {
        return None;
    } else if wants_no_pods && workload.kind != Kind::DAEMON_SET {
        Finding::degraded("ScaledToZero", "It is scaled to zero.")
            .evidence("spec.replicas is 0.")
            .advice("Start pods with clusterd ctl scale.")
    } else if wants_no_pods && is_observed {
        Finding::degraded("NoMatchingNode", "No node is eligible for its pods.")
            .evidence("status.desiredNumberScheduled is 0.")
            .advice("Compare its node selector and tolerations with the nodes' labels and taints.")
    } else if holds_update(workload) {
        Finding::degraded("UpdateHeld", "Its updateStrategy keeps pods on an older template.")
            .evidence(format!("spec.updateStrategy is {}.", json!(spec.update_strategy)))
            .advice("With OnDelete, delete the pods. With a partition, lower it.")
    } else if !rollback.is_empty() {
        Finding::degraded("RolledBack", "The last rollout failed and was rolled back.")
            .evidence(rollback)
            .advice("Search the logs of the failed revision, and deploy a corrected one.")
    } else {
        missing_service(inventory, workload).or_else(|| missed_runs(inventory, workload))?
    };
    Some(finding.about(workload.subject()))
}

/// Describes a Job that its queue has not admitted.
fn queued(admitted: &Condition) -> Finding {
    let finding = match admitted.reason.as_str() {
        "QueueNotFound" => {
            Finding::degraded("Queued", "The Job waits for a queue that does not exist.")
                .advice(format!(
                    "Create the queue, or create the Job again with another label {QUEUE_LABEL}."
                ))
                .command(ctl_command("get queues", ""))
        }
        "DoesNotFit" => {
            Finding::degraded("Queued", "The Job waits, and no node can take its pods.")
                .advice("Add a node that fits, or create the Job again with other requests.")
        }
        "ExceedsLimit" => Finding::degraded("Queued", "The Job needs more than its queue's limit.")
            .advice("Raise the queue's limit, or create the Job again with smaller requests."),
        _ => Finding::degraded("Queued", "The Job waits in its queue.")
            .advice("Wait, or raise the queue's limit."),
    };
    shown_by(finding, admitted)
}

/// Describes a workload that is idle by its autoscaler's decision, which is no failure.
pub(super) fn stopped_by_autoscaler(inventory: &Inventory, workload: &Item) -> Option<String> {
    let autoscalers = inventory.list(Kind::AUTOSCALER, &workload.metadata.namespace)?;
    let mut idle = autoscalers
        .iter()
        .filter(|autoscaler| autoscaler.condition_with("ScaledToZero", "True").is_some());
    let autoscaler = idle.find(|autoscaler| {
        let target = &autoscaler.autoscaler().spec.scale_target_ref;
        target.kind == workload.kind.name && target.name == workload.metadata.name
    })?;

    let detail =
        format!("The {} has stopped all pods until its metric rises.", autoscaler.subject());
    (workload.workload().spec.replicas == Some(0)).then_some(detail)
}

fn holds_update(workload: &Item) -> bool {
    let strategy = &workload.workload().spec.update_strategy;
    let partition = strategy.rolling_update.as_ref().and_then(|update| update.partition);
    let is_manual = strategy.kind == "OnDelete" || partition.unwrap_or(0) > 0;
    is_manual && Replicas::of(workload).is_some_and(|it| it.updated < it.ready)
}

/// Returns why the pods of a StatefulSet have no names in DNS.
fn missing_service(inventory: &Inventory, workload: &Item) -> Option<Finding> {
    let name = &workload.workload().spec.service_name;
    let service = inventory.get(Kind::SERVICE, &workload.metadata.namespace, name);
    if name.is_empty() || !service.is_absent() {
        return None;
    }

    let summary = format!("The Service {name} does not exist, so the pods have no DNS names.");
    let finding = Finding::degraded("ServiceNotFound", summary)
        .evidence(format!("spec.serviceName is {name}."))
        .advice("Create a Service of that name with clusterIP: None that selects the pods.");
    Some(finding)
}

/// Returns why a CronJob starts no new run.
fn missed_runs(inventory: &Inventory, cron_job: &Item) -> Option<Finding> {
    let WorkloadBody { spec, status, .. } = cron_job.workload();
    let last_run = status.last_schedule_time;
    let active = status.active.first().map_or("", |job| &job.name);
    let job = Kind::JOB.subject(&cron_job.metadata.namespace, active);

    let is_blocked = !job.name.is_empty() && spec.concurrency_policy == "Forbid";
    if is_blocked && inventory.age(last_run) > LONG_RUN_SECONDS {
        let finding =
            Finding::degraded("PreviousRunActive", format!("No run starts until {job} ends."))
                .evidence("Its concurrencyPolicy is Forbid.")
                .advice("Delete that Job if it hangs, and set activeDeadlineSeconds.");
        return Some(finding.command(job.command("logs")).since(last_run));
    }

    let event = inventory.warnings(cron_job).into_iter().find(|event| {
        let reasons = ["MissSchedule", "InvalidSchedule", "UnparseableSchedule", "UnknownTimeZone"];
        reasons.contains(&event.event().reason.as_str()) && last_seen(event) > last_run
    })?;
    let finding = Finding::degraded("ScheduleMissed", "A scheduled run has not started.")
        .evidence(&event.event().message)
        .advice("Check the schedule, its timeZone and startingDeadlineSeconds.");
    Some(finding)
}

/// Returns the spec of a pod, or that of a workload's pods.
pub(super) fn pod_spec(item: &Item) -> &PodSpec {
    match item.kind {
        Kind::POD => &item.pod().spec,
        _ => &item.workload().spec.pod_template().spec,
    }
}

/// Whether a workload has been told to stop, or is scaled to zero and has no schedule.
pub(super) fn is_off(workload: &Item) -> bool {
    let is_scaled_down = workload.mentions(r#""replicas":0"#)
        && workload.workload().spec.replicas == Some(0)
        && workload.annotation(SCHEDULE).is_none();
    workload.is_stopped() || is_scaled_down
}

/// Whether a workload is meant to keep running, unlike a task or a workload that is off.
pub(super) fn should_run(workload: &Item) -> bool {
    let is_task = [Kind::JOB, Kind::CRON_JOB].contains(&workload.kind)
        || workload.has_done_its_work()
        || workload.is_run_by_hand();
    !is_task && !is_off(workload)
}
