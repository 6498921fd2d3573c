//! The rules for objects that run no pods: nodes, PVCs, autoscalers, webhooks and custom kinds.

use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use super::inventory::{GRACE_SECONDS, Inventory, Item, Kind, SETTLE_SECONDS};
use super::messages;
use crate::model::finding::{Finding, Severity, UNKNOWN_CAUSE, ctl_command};
use crate::model::health_checks::Check;
use crate::model::storage::NO_PROVISIONER;
use crate::model::view::Condition;
use crate::model::view::access::{Webhook, WebhookService};
use crate::model::view::storage::PvcReference;
use crate::object::quantity::Quantity;
use crate::object::selector::Selector;
use crate::object::time;
use crate::object::well_known::annotation::PROVISIONED_BY;
use crate::object::well_known::label::SERVICE_NAME;
use crate::stdx::encoding::text::shell_word;
use crate::stdx::sort::StableSort;

const ADMISSION: &str = "admissionregistration.k8s.io/v1";
const VALIDATING_WEBHOOKS: Kind =
    Kind::cluster(ADMISSION, "ValidatingWebhookConfiguration", "validatingwebhookconfigurations");
const MUTATING_WEBHOOKS: Kind =
    Kind::cluster(ADMISSION, "MutatingWebhookConfiguration", "mutatingwebhookconfigurations");
const API_SERVICE: Kind = Kind::cluster("apiregistration.k8s.io/v1", "APIService", "apiservices");
const HELM_CHART: Kind = Kind::namespaced("helm.cattle.io/v1", "HelmChart", "helmcharts");
/// Stands for any kind that has no rules of its own.
pub(super) const OTHER: Kind = Kind::namespaced("", "", "");

const COMPARED_VOLUMES_MAX: usize = 6;

/// What these rules read, besides the kinds that workloads need.
pub(super) const KINDS: &[Kind] = &[
    Kind::NAMESPACE,
    Kind::SERVICE,
    Kind::ENDPOINT_SLICE,
    Kind::DISRUPTION_BUDGET,
    VALIDATING_WEBHOOKS,
    MUTATING_WEBHOOKS,
    API_SERVICE,
    HELM_CHART,
    Kind::CONFIG_MAP,
];

/// Returns the kinds that the rules read for one object of `kind`.
pub(super) fn kinds_for(kind: Kind) -> &'static [Kind] {
    match kind {
        Kind::CLAIM => &[Kind::VOLUME, Kind::STORAGE_CLASS, Kind::EVENT, Kind::POD],
        VALIDATING_WEBHOOKS | MUTATING_WEBHOOKS => &[Kind::SERVICE, Kind::ENDPOINT_SLICE],
        _ => &[],
    }
}

/// Returns what is wrong with an object, apart from its pods and its traffic.
pub(super) fn examine(inventory: &Inventory, item: &Item) -> Vec<Finding> {
    let findings = match item.kind {
        _ if item.is_deleting() => Vec::from_iter(stuck_deletion(inventory, item)),
        Kind::NODE => node_failures(inventory, item),
        Kind::CLAIM => Vec::from_iter(claim_failure(inventory, item)),
        Kind::AUTOSCALER => Vec::from_iter(autoscaler_failure(inventory, item)),
        Kind::DISRUPTION_BUDGET => Vec::from_iter(blocked_drain(item)),
        VALIDATING_WEBHOOKS | MUTATING_WEBHOOKS => {
            let webhooks = item.webhooks().webhooks.iter();
            webhooks.filter_map(|webhook| dead_webhook(inventory, item, webhook)).collect()
        }
        API_SERVICE | HELM_CHART => failed_conditions(inventory, item, GRACE_SECONDS),
        OTHER => failed_conditions(inventory, item, 0),
        _ => Vec::new(),
    };

    // Only the caller knows the real kind.
    if item.kind == OTHER {
        return findings;
    }
    findings.into_iter().map(|it| it.about(item.subject())).collect()
}

/// Adds a condition as the evidence and the start of a finding.
pub(super) fn shown_by(finding: Finding, condition: &Condition) -> Finding {
    let Condition { kind, status, reason, message, last_transition_time, .. } = condition;
    let detail = if message.is_empty() { reason } else { message };
    finding.evidence(format!("{kind}={status}: {detail}")).since(*last_transition_time)
}

/// Returns why a node runs no pods.
pub(super) fn node_outage(inventory: &Inventory, node: &Item) -> Option<Finding> {
    let name = &node.metadata.name;
    if let Some(condition) = node.condition_with("HostUnreachable", "True") {
        let finding = Finding::broken("HostUnreachable", format!("Host {name} does not answer."));
        return Some(shown_by(finding, condition).advice("Check the host's power and network."));
    }

    let ready = node.condition("Ready")?;
    let finding = match ready.status.as_str() {
        "Unknown" => Finding::broken("NodeSilent", format!("Node {name} has stopped reporting."))
            .advice("Check that the host is up, runs clusterd, and can reach a master."),
        "False" if inventory.age(ready.last_transition_time) >= SETTLE_SECONDS => {
            Finding::broken("NodeNotReady", format!("Node {name} cannot run pods."))
                .advice("Run clusterd check on that host.")
        }
        _ => return None,
    };
    Some(shown_by(finding, ready))
}

fn node_failures(inventory: &Inventory, node: &Item) -> Vec<Finding> {
    let outage = node_outage(inventory, node);
    // The other conditions of a silent node are out of date.
    if outage.as_ref().is_some_and(|it| it.reason != "NodeNotReady") {
        return Vec::from_iter(outage);
    }

    let mut findings: Vec<Finding> =
        Check::ALL.iter().filter_map(|check| failed_check(node, *check)).collect();
    if findings.is_empty() {
        findings.extend(outage);
    }

    for condition in node.conditions().iter().filter(|it| it.status == "True") {
        let is_lasting = inventory.age(condition.last_transition_time) > GRACE_SECONDS;
        let problem = match condition.kind.as_str() {
            "MemoryPressure" => "is low on memory",
            "DiskPressure" => "is low on disk space",
            "PIDPressure" => "is low on process IDs",
            "NetworkUnavailable" if is_lasting => "has no pod network",
            _ => continue,
        };

        let summary = format!("Node {} {problem}.", node.metadata.name);
        let finding = shown_by(Finding::degraded(&condition.kind, summary), condition);
        findings.push(finding.advice("Repair this on the host. Until then it may refuse pods."));
    }
    findings
}

fn failed_check(node: &Item, check: Check) -> Option<Finding> {
    let condition = node.condition(check.condition())?;
    if !check.fails_on(&node.decode::<Node>()?) {
        return None;
    }

    let problem = match check {
        Check::Store => "cannot use its store",
        Check::Docker => "cannot use Docker",
        Check::Forwarding => "does not forward its pods' packets",
        Check::PodNetwork => "cannot reach the pods of other nodes",
        Check::Address => "has lost its address",
        Check::Clock => "has a clock that disagrees with the masters",
        Check::Disk => "has a data disk that hangs",
        Check::Log => "cannot write its log",
    };
    let summary = format!("Node {} {problem}.", node.metadata.name);
    let finding = shown_by(Finding::broken(check.condition(), summary), condition);
    Some(finding.advice("Correct what the message names, and run clusterd check on that host."))
}

pub(super) fn claim_failure(inventory: &Inventory, claim: &Item) -> Option<Finding> {
    let created = claim.metadata.creation_timestamp;
    let finding = match claim.status.phase.as_str() {
        "Lost" => {
            let summary = format!("The volume of PVC {} is gone.", claim.metadata.name);
            Finding::broken("VolumeLost", summary)
                .evidence(format!("It was bound to {}.", claim.claim().spec.volume_name))
                .advice("Create the PersistentVolume again, or restore the PVC from a backup.")
        }
        "Pending" if inventory.age(created) >= SETTLE_SECONDS => {
            unbound_claim(inventory, claim)?.since(created)
        }
        _ => return None,
    };
    Some(finding.about(claim.subject()))
}

fn unbound_claim(inventory: &Inventory, claim: &Item) -> Option<Finding> {
    let name = &claim.metadata.name;
    let class_name = &claim.claim().spec.storage_class_name;
    let class = inventory.get(Kind::STORAGE_CLASS, "", class_name);
    let warning = inventory
        .current_warning(claim, &["ProvisioningFailed", "FailedBinding", "VolumeMismatch"]);

    let volume = &claim.claim().spec.volume_name;
    if !volume.is_empty() && inventory.get(Kind::VOLUME, "", volume).is_absent() {
        let summary = format!("PVC {name} names the volume {volume}, which does not exist.");
        let finding = Finding::broken("NoMatchingVolume", summary)
            .evidence("No volume is created for a PVC that has a volumeName.")
            .advice("Create that PersistentVolume, or the PVC again without volumeName.");
        return Some(finding.command(ctl_command("get pv", "")));
    }

    // A class that only joins PVCs to hand-made volumes needs no StorageClass.
    let candidates = candidate_volumes(inventory, claim);
    let has_no_provisioner =
        class.found().is_some_and(|class| class.storage_class().provisioner == NO_PROVISIONER);
    let is_static = class_name.is_empty()
        || !volume.is_empty()
        || (class.is_absent() && !candidates.is_empty())
        || (has_no_provisioner && inventory.list(Kind::VOLUME, "").is_some());
    if is_static {
        return no_matching_volume(inventory, claim, candidates);
    }

    // A tenant may not list the classes, but sees the controller's warning.
    let is_reported =
        class.found().is_none() && warning.is_some_and(|it| it.starts_with("storageclass."));
    if class.is_absent() || is_reported {
        let summary = if inventory.list(Kind::VOLUME, "").is_some() {
            format!("PVC {name} asks for the unknown storage class {class_name}.")
        } else {
            format!("PVC {name} finds no volume that fits, and no storage class {class_name}.")
        };
        let finding = Finding::broken("UnknownStorageClass", summary)
            .evidence("No StorageClass has this name, and no PersistentVolume fits the PVC.")
            .advice("Create the PVC again with an existing class, or add a volume that fits.");
        return Some(finding.command(ctl_command("get storageclasses", "")));
    }

    let finding = Finding::broken("ClaimUnbound", format!("PVC {name} gets no volume."));
    if let Some(warning) = warning {
        return Some(finding.evidence(warning).advice("Correct what the message names."));
    }

    // With the other mode, a PVC just waits for its first pod.
    let class = class
        .found()
        .map(Item::storage_class)
        .filter(|class| class.volume_binding_mode == "Immediate")?;
    let finding = finding
        .evidence(format!("It waits for the provisioner {}.", class.provisioner))
        .advice("Check that this provisioner is installed and runs.");
    (inventory.age(claim.metadata.creation_timestamp) > GRACE_SECONDS).then_some(finding)
}

/// Returns the volume that a PVC names, or else the hand-made volumes of its class.
fn candidate_volumes<'a>(inventory: &'a Inventory, claim: &Item) -> Vec<&'a Item> {
    let wanted = &claim.claim().spec;
    let volumes =
        inventory.all(Kind::VOLUME).iter().filter(|volume| match wanted.volume_name.as_str() {
            "" => {
                volume.volume().spec.storage_class_name == wanted.storage_class_name
                    && volume.annotation(PROVISIONED_BY).is_none_or(str::is_empty)
            }
            name => volume.metadata.name == name,
        });
    volumes.collect()
}

fn no_matching_volume<'a>(
    inventory: &'a Inventory,
    claim: &Item,
    mut volumes: Vec<&'a Item>,
) -> Option<Finding> {
    if volumes.is_empty() {
        volumes
            .extend(inventory.all(Kind::VOLUME).iter().filter(|it| it.status.phase == "Available"));
    }
    volumes.sort_stable_by_key(|it| it.status.phase == "Bound");

    // If one fits, the PVC only waits for its pod.
    let differences: Vec<String> =
        volumes.iter().map(|it| volume_difference(claim, it)).collect::<Option<_>>()?;

    let summary = format!("No PersistentVolume fits PVC {}.", claim.metadata.name);
    let finding = Finding::broken("NoMatchingVolume", summary)
        .evidence("None is created for it: it names a volume, or has no class with a provisioner.")
        .evidence(
            inventory.current_warning(claim, &["FailedBinding", "VolumeMismatch"]).unwrap_or(""),
        )
        .advice("Add a volume that fits, or correct the PVC. A volume serves only one PVC.")
        .command(ctl_command("get pv", ""));
    Some(differences.into_iter().take(COMPARED_VOLUMES_MAX).fold(finding, Finding::evidence))
}

/// Names the first field in which a volume does not fit a PVC.
pub(super) fn volume_difference(claim: &Item, volume: &Item) -> Option<String> {
    let name = &volume.metadata.name;
    if volume.status.phase == "Released" {
        return Some(format!("Volume {name} is Released: its claimRef names a deleted PVC."));
    }

    let offer = &volume.volume().spec;
    let PvcReference { namespace, name: holder } = &offer.claim_ref;
    if !holder.is_empty() && Kind::CLAIM.subject(namespace, holder) != claim.subject() {
        return Some(format!("Volume {name} is taken by the PVC {namespace}/{holder}."));
    }

    let request = &claim.claim().spec;
    if !request.selector.is_null()
        && let Ok(selector) = Selector::from_label_selector(&request.selector)
        && !selector.matches_labels(Some(&volume.metadata.labels))
    {
        return Some(format!("Volume {name} does not match the selector {selector}."));
    }

    for (field, offered, wanted) in [
        ("storageClassName", &offer.storage_class_name, &request.storage_class_name),
        ("volumeMode", &offer.volume_mode, &request.volume_mode),
    ] {
        if offered != wanted {
            return Some(format!("Volume {name} has the {field} {offered:?}, not {wanted:?}."));
        }
    }

    if let Some(mode) = request.access_modes.iter().find(|mode| !offer.access_modes.contains(mode))
    {
        return Some(format!("Volume {name} lacks {} in its accessModes.", json!(mode)));
    }

    let offered = &offer.capacity.storage;
    let wanted = &request.resources.requests.storage;
    let is_small = Quantity::parse(offered).ok()? < Quantity::parse(wanted).ok()?;
    is_small.then(|| format!("Volume {name} has a capacity of {offered}, less than {wanted}."))
}

/// Returns a state that may be intended, but answers someone who asks about the object.
pub(super) fn remark(inventory: &Inventory, item: &Item) -> Option<Finding> {
    match item.kind {
        Kind::CLAIM if item.status.phase == "Pending" => unused_claim(inventory, item),
        Kind::AUTOSCALER => disabled_autoscaler(item),
        Kind::VOLUME if item.status.phase == "Released" => {
            let finding = Finding::risk("VolumeReleased", "It still belongs to a deleted PVC.");
            Some(finding.advice("To let another PVC have it and its data, remove spec.claimRef."))
        }
        _ => None,
    }
}

fn disabled_autoscaler(autoscaler: &Item) -> Option<Finding> {
    let condition =
        autoscaler.condition("ScalingActive").filter(|it| it.reason == "ScalingDisabled")?;
    let reference = &autoscaler.autoscaler().spec.scale_target_ref;
    let target = format!("{}/{}", reference.kind.to_lowercase(), reference.name);
    let command = format!("scale --replicas 1 {}", shell_word(&target));

    let summary = "Its target has no replicas, and it starts only one that it has stopped itself.";
    let finding = Finding::degraded("AutoscalerInactive", summary)
        .advice("Start the target once, and the autoscaler takes over.")
        .command(ctl_command(&command, &autoscaler.metadata.namespace));
    Some(shown_by(finding, condition))
}

fn unused_claim(inventory: &Inventory, claim: &Item) -> Option<Finding> {
    let name = &claim.metadata.name;
    let class = inventory.get(Kind::STORAGE_CLASS, "", &claim.claim().spec.storage_class_name);
    class
        .found()
        .filter(|class| class.storage_class().volume_binding_mode == "WaitForFirstConsumer")?;

    let pods = inventory.list(Kind::POD, &claim.metadata.namespace)?;
    let mut volumes = pods.iter().flat_map(|pod| &pod.pod().spec.volumes);
    // A pod does not name the PVC of an ephemeral volume, but owns it.
    let is_used = claim.controller().is_some_and(|it| it.kind == Kind::POD.name)
        || volumes.any(|volume| volume.claim_name() == Some(name.as_str()));

    let finding =
        Finding::degraded("ClaimUnused", format!("PVC {name} is Pending, because no pod uses it."))
            .evidence("Its class has volumeBindingMode: WaitForFirstConsumer.")
            .advice("Mount it in a pod. It gets its volume when that pod is scheduled.");
    (!is_used).then_some(finding)
}

fn autoscaler_failure(inventory: &Inventory, autoscaler: &Item) -> Option<Finding> {
    let names = ["AbleToScale", "ScalingActive"];
    let failed = names.into_iter().find_map(|name| autoscaler.condition_with(name, "False"))?;

    let message = format!("{}: {}", failed.reason, failed.message);
    let finding =
        messages::SCALING.recognize(&message, &autoscaler.autoscaler().spec.scale_target_ref.name);

    // New pods have no metrics for a while, and a target without replicas is left alone.
    let allowed =
        if finding.reason == "AutoscalerInactive" { 3 * GRACE_SECONDS } else { SETTLE_SECONDS };
    if failed.reason == "ScalingDisabled" || inventory.age(failed.last_transition_time) < allowed {
        return None;
    }
    Some(Finding { severity: Severity::Degraded, ..finding }.since(failed.last_transition_time))
}

fn blocked_drain(budget: &Item) -> Option<Finding> {
    let pods = budget.disruption_budget().status.expected_pods;
    let required = budget.disruption_budget().status.desired_healthy;

    let finding =
        Finding::risk("BudgetBlocksDrain", "The budget allows no eviction, so a drain never ends.")
            .evidence(format!("It requires {required} of {pods} pods."))
            .advice("Add a replica, or set maxUnavailable: 1.");
    (pods > 0 && required >= pods).then_some(finding)
}

fn dead_webhook(inventory: &Inventory, configuration: &Item, webhook: &Webhook) -> Option<Finding> {
    let WebhookService { namespace, name } = webhook.client_config.service.as_ref()?;
    let is_new = inventory.age(configuration.metadata.creation_timestamp) < SETTLE_SECONDS;
    if is_new || webhook.failure_policy == "Ignore" || webhook.rules.is_empty() {
        return None;
    }

    let summary =
        format!("Webhook {} has no server, so the writes that it checks fail.", webhook.name);
    let finding = Finding::broken("WebhookUnavailable", summary)
        .advice("Repair the webhook's server, or delete its configuration if it is left over.");

    let service = inventory.get(Kind::SERVICE, namespace, name);
    if service.is_absent() {
        return Some(finding.evidence(format!("Service {namespace}/{name} does not exist.")));
    }

    let service =
        service.found().filter(|service| service.service().spec.kind != "ExternalName")?;
    let is_served = inventory
        .list(Kind::ENDPOINT_SLICE, namespace)?
        .iter()
        .filter(|slice| slice.metadata.labels.get(SERVICE_NAME).is_some_and(|it| it == name))
        .flat_map(|slice| &slice.endpoint_slice().endpoints)
        .any(|endpoint| endpoint.conditions.ready != Some(false));

    let finding = finding.evidence(format!("Service {namespace}/{name} has no ready endpoint."));
    (!is_served).then(|| finding.command(service.subject().command("why")))
}

fn stuck_deletion(inventory: &Inventory, item: &Item) -> Option<Finding> {
    // A pod's timestamp is the end of its grace period.
    let deleted = item.metadata.deletion_timestamp;
    if inventory.age(deleted) < GRACE_SECONDS {
        return None;
    }

    let node = inventory.get(Kind::NODE, "", &item.spec.node_name).found();
    let finding = if let Some(outage) = node.and_then(|it| node_outage(inventory, it)) {
        let summary = format!("The deletion waits for node {}.", item.spec.node_name);
        Finding::degraded("DeletionAwaitsNode", summary)
            .evidence(outage.summary)
            .advice(outage.advice)
    } else if !item.metadata.finalizers.is_empty() {
        stuck_finalizers(&item.metadata.finalizers)
    } else if item.kind == Kind::NAMESPACE {
        let finding = Finding::degraded("NamespaceStuck", "The namespace cannot be emptied.")
            .advice("Resolve what the conditions name, and the deletion goes on by itself.");
        item.conditions().iter().filter(|it| it.status == "True").fold(finding, shown_by)
    } else {
        Finding::degraded(UNKNOWN_CAUSE, "The deletion does not end, and the cause is unknown.")
            .evidence(
                inventory.current_warning(item, &["FailedKillPod", "FailedUnMount"]).unwrap_or(""),
            )
            .advice("Read its events.")
    };

    let age = time::human_duration(inventory.age(deleted));
    Some(finding.evidence(format!("It was deleted {age} ago.")).since(deleted))
}

fn stuck_finalizers(finalizers: &[String]) -> Finding {
    // Removing one of these by hand would delete data that is in use.
    let advice = if finalizers.iter().any(|it| it.ends_with("/pvc-protection")) {
        "A pod still uses the PVC. Save its data before that pod ends, if you need it."
    } else if finalizers.iter().any(|it| it.ends_with("/pv-protection")) {
        "A PVC still uses the volume. It is deleted when that PVC is."
    } else {
        "Repair the finalizer's controller. Remove the finalizer only if that is gone for good."
    };

    let summary = format!("The deletion waits for the finalizer {}.", finalizers.join(", "));
    Finding::degraded("StuckFinalizer", summary).advice(advice)
}

/// Applies the conventions for conditions that have lasted for `seconds`.
pub(super) fn failed_conditions(inventory: &Inventory, item: &Item, seconds: i64) -> Vec<Finding> {
    let failed = item.conditions().iter().filter(|it| match it.kind.as_str() {
        "Ready" | "Available" | "Accepted" | "Programmed" | "Established" | "Synced" => {
            it.status == "False"
        }
        "BackedUp" | "BackupsPresent" | "DataCurrent" | "RestoreTested" | "StandbyReady" => {
            it.status == "False"
        }
        "Failed" | "Stalled" | "Degraded" | "ReplicaFailure" => it.status == "True",
        _ => false,
    });

    failed
        .filter(|it| {
            it.last_transition_time.is_none() || inventory.age(it.last_transition_time) >= seconds
        })
        .map(|condition| {
            let summary = format!("The condition {} is {}.", condition.kind, condition.status);
            shown_by(Finding::degraded("ConditionFailed", summary), condition)
                .advice("Correct what the condition names, or read its controller's log.")
        })
        .collect()
}
