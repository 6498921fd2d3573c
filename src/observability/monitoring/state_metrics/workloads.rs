//! The series of Deployments, ReplicaSets, StatefulSets and DaemonSets, and of their autoscalers and
//! disruption budgets.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use super::kind::{Kind, Samples, text};
use crate::model::stack::schedule::SCHEDULE;
use crate::object::annotations::{ENDED_REASON, STACK_LABEL};
use crate::object::lifecycle::STOPPED;
use crate::reconcile::Object;

const GENERATION: &str = "The generation of the spec.";
const OBSERVED: &str = "The generation that the controller has seen.";
const DESIRED: &str = "Number of desired pods.";
const EXISTING: &str = "Number of pods.";
const READY: &str = "Number of ready pods.";
const AVAILABLE: &str = "Number of available pods.";
const UNAVAILABLE: &str = "Number of desired pods that are not available.";
const UPDATED: &str = "Number of pods with the newest template.";
pub(super) const STOPPED_HELP: &str = "1 while it is a stack's service that is meant not to run.";

/// Adds the series that keeps alerts quiet about a stopped service. Its Service has the workload's name.
pub(super) fn add_stopped(
    workload: &impl Object,
    replicas: Option<i32>,
    samples: &mut Samples<'_>,
) {
    let is_scaled_down = replicas == Some(0)
        && workload.label(STACK_LABEL).is_some()
        && workload.annotation(SCHEDULE).is_none();
    if is_scaled_down || workload.annotation(STOPPED).is_some() {
        samples.add(&[("service", workload.name())], 1);
    }
}

/// A stack's task that has done its work wants no pod, so no alert reports that it lacks one.
fn desired_replicas(deployment: &Deployment) -> Option<i32> {
    let mut conditions =
        deployment.status.iter().flat_map(|status| status.conditions.iter().flatten());
    match conditions.any(|condition| condition.reason.as_deref() == Some(ENDED_REASON)) {
        true => Some(0),
        false => deployment.spec.as_ref()?.replicas,
    }
}

pub(super) static DEPLOYMENTS: Kind<Deployment> = Kind {
    name: "deployment",
    name_label: "deployment",
    has_uid_label: false,
    counts: &[
        ("spec_replicas", DESIRED, desired_replicas),
        ("spec_paused", "Whether it is paused.", |it| it.spec.as_ref()?.paused.map(i32::from)),
        ("status_replicas", EXISTING, |it| it.status.as_ref()?.replicas),
        ("status_replicas_ready", READY, |it| it.status.as_ref()?.ready_replicas),
        ("status_replicas_available", AVAILABLE, |it| it.status.as_ref()?.available_replicas),
        ("status_replicas_unavailable", UNAVAILABLE, |it| it.status.as_ref()?.unavailable_replicas),
        ("status_replicas_updated", UPDATED, |it| it.status.as_ref()?.updated_replicas),
    ],
    values: &[
        ("metadata_generation", GENERATION, |it| it.metadata.generation),
        ("status_observed_generation", OBSERVED, |it| {
            it.status.as_ref()?.observed_generation.or(Some(0))
        }),
    ],
    labelled: &[
        ("status_condition", "The Deployment's conditions.", |it, samples| {
            for one in it.status.iter().flat_map(|status| status.conditions.iter().flatten()) {
                let labels = [("condition", one.type_.as_str()), ("reason", text(&one.reason))];
                samples.add_condition(&labels, &one.status);
            }
        }),
        ("stopped", STOPPED_HELP, |workload, samples| {
            add_stopped(workload, workload.spec.as_ref().and_then(|spec| spec.replicas), samples)
        }),
    ],
};

pub(super) static REPLICA_SETS: Kind<ReplicaSet> = Kind {
    name: "replicaset",
    name_label: "replicaset",
    has_uid_label: false,
    counts: &[
        ("spec_replicas", DESIRED, |it| it.spec.as_ref()?.replicas),
        ("status_replicas", EXISTING, |it| Some(it.status.as_ref()?.replicas)),
        ("status_ready_replicas", READY, |it| it.status.as_ref()?.ready_replicas),
    ],
    values: &[],
    labelled: &[("owner", "The owners.", |it, samples| samples.add_owners(&it.metadata))],
};

pub(super) static STATEFUL_SETS: Kind<StatefulSet> = Kind {
    name: "statefulset",
    name_label: "statefulset",
    has_uid_label: false,
    counts: &[
        ("replicas", DESIRED, |it| it.spec.as_ref()?.replicas),
        ("status_replicas", EXISTING, |it| Some(it.status.as_ref()?.replicas)),
        ("status_replicas_ready", READY, |it| it.status.as_ref()?.ready_replicas),
        ("status_replicas_available", AVAILABLE, |it| it.status.as_ref()?.available_replicas),
        ("status_replicas_updated", UPDATED, |it| it.status.as_ref()?.updated_replicas),
        ("status_replicas_current", "Number of pods with the current revision.", |it| {
            it.status.as_ref()?.current_replicas
        }),
    ],
    values: &[
        ("metadata_generation", GENERATION, |it| it.metadata.generation),
        ("status_observed_generation", OBSERVED, |it| {
            it.status.as_ref()?.observed_generation.or(Some(0))
        }),
    ],
    labelled: &[
        ("status_current_revision", "The revision before a rollout.", |it, samples| {
            let revision = it.status.as_ref().map_or("", |status| text(&status.current_revision));
            samples.add(&[("revision", revision)], 1);
        }),
        ("status_update_revision", "The newest revision.", |it, samples| {
            let revision = it.status.as_ref().map_or("", |status| text(&status.update_revision));
            samples.add(&[("revision", revision)], 1);
        }),
    ],
};

pub(super) static DAEMON_SETS: Kind<DaemonSet> = Kind {
    name: "daemonset",
    name_label: "daemonset",
    has_uid_label: false,
    counts: &[
        ("status_desired_number_scheduled", DESIRED, |it| {
            Some(it.status.as_ref()?.desired_number_scheduled)
        }),
        ("status_current_number_scheduled", "Number of eligible nodes with a pod.", |it| {
            Some(it.status.as_ref()?.current_number_scheduled)
        }),
        ("status_number_misscheduled", "Number of other nodes with a pod.", |it| {
            Some(it.status.as_ref()?.number_misscheduled)
        }),
        ("status_number_ready", READY, |it| Some(it.status.as_ref()?.number_ready)),
        ("status_number_available", AVAILABLE, |it| it.status.as_ref()?.number_available),
        ("status_number_unavailable", UNAVAILABLE, |it| it.status.as_ref()?.number_unavailable),
        ("status_updated_number_scheduled", UPDATED, |it| {
            it.status.as_ref()?.updated_number_scheduled
        }),
    ],
    values: &[
        ("metadata_generation", GENERATION, |it| it.metadata.generation),
        ("status_observed_generation", OBSERVED, |it| {
            it.status.as_ref()?.observed_generation.or(Some(0))
        }),
    ],
    labelled: &[("stopped", STOPPED_HELP, |workload, samples| {
        add_stopped(workload, None, samples)
    })],
};

pub(super) static AUTOSCALERS: Kind<HorizontalPodAutoscaler> = Kind {
    name: "horizontalpodautoscaler",
    name_label: "horizontalpodautoscaler",
    has_uid_label: false,
    counts: &[
        ("spec_min_replicas", "Lower limit of the pods.", |it| it.spec.min_replicas),
        ("spec_max_replicas", "Upper limit of the pods.", |it| Some(it.spec.max_replicas)),
        ("status_current_replicas", EXISTING, |it| it.status.as_ref()?.current_replicas),
        ("status_desired_replicas", DESIRED, |it| Some(it.status.as_ref()?.desired_replicas)),
    ],
    values: &[("metadata_generation", GENERATION, |it| it.metadata.generation)],
    labelled: &[
        ("info", "What the autoscaler scales.", |it, samples| {
            let target = &it.spec.scale_target_ref;
            let labels = [
                ("scaletargetref_api_version", text(&target.api_version)),
                ("scaletargetref_kind", &target.kind),
                ("scaletargetref_name", &target.name),
            ];
            samples.add(&labels, 1);
        }),
        ("status_condition", "The autoscaler's conditions.", |it, samples| {
            for one in it.status.iter().flat_map(|status| status.conditions.iter().flatten()) {
                samples.add_condition(&[("condition", &one.type_)], &one.status);
            }
        }),
    ],
};

pub(super) static DISRUPTION_BUDGETS: Kind<PodDisruptionBudget> = Kind {
    name: "poddisruptionbudget",
    name_label: "poddisruptionbudget",
    has_uid_label: false,
    counts: &[
        ("status_current_healthy", READY, |it| it.status.as_ref()?.current_healthy),
        ("status_desired_healthy", "Number of pods that must be ready.", |it| {
            it.status.as_ref()?.desired_healthy
        }),
        ("status_expected_pods", DESIRED, |it| it.status.as_ref()?.expected_pods),
        ("status_pod_disruptions_allowed", "Number of pods that may be evicted now.", |it| {
            it.status.as_ref()?.disruptions_allowed
        }),
    ],
    values: &[],
    labelled: &[],
};
