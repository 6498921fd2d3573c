//! Builds the pods of a Job, and reads their failure counts and finish times.
//!
//! The failure count of an index is passed from each pod to its replacement in an annotation, so it
//! survives controller restarts.

use std::cmp::Reverse;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod};

use super::policy;
use crate::controllers::common::completion_indexes::INDEX;
use crate::controllers::common::pods;
use crate::model::stack::pods::unrequested_restarts;
use crate::object::annotations::STACK_LABEL;
use crate::object::well_known::finalizer::JOB_TRACKING;
use crate::reconcile::{CachedPod, Object};
use crate::stdx::sort::StableSort;

const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// Maximum length of `generateName`.
const PREFIX_BYTES_MAX: usize = 58;

/// How many earlier pods with a pod's completion index failed.
#[derive(Default)]
pub struct Failures {
    /// Those that count towards the backoff limit.
    pub counted: i32,
    /// Those that the pod failure policy ignores.
    pub ignored: i32,
}

impl Failures {
    pub fn total(&self) -> i32 {
        self.counted + self.ignored
    }
}

/// Returns how often the pod's containers were restarted, without the restarts that somebody has asked for.
pub fn restarts_after_failures(pod: &CachedPod) -> i64 {
    let total = pod.status.total_restarts;
    // Decoding is slow, and only the pods of stacks get such requests.
    if total == 0 || pod.label(STACK_LABEL).is_none() {
        return total;
    }

    let Some(pod) = pod.decode_without_node_fields() else { return total };
    let lists = pod
        .status
        .iter()
        .flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses));
    lists.flatten().map(|container| i64::from(unrequested_restarts(&pod, container))).sum()
}

pub fn failures(pod: &CachedPod) -> Failures {
    let read = |key: &str| pod.annotation(key).and_then(|it| it.parse().ok()).unwrap_or(0);
    Failures { counted: read(FAILURES), ignored: read(IGNORED_FAILURES) }
}

/// Builds a pod of the Job. `replaced` is the failed pod of the same index, if any.
pub fn pod(job: &Job, spec: &JobSpec, index: Option<i32>, replaced: Option<&CachedPod>) -> Pod {
    let mut pod = pods::from_template(&spec.template, job);
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|name| name == JOB_TRACKING) {
        finalizers.push(JOB_TRACKING.to_owned());
    }

    let Some(index) = index else { return pod };
    let number = index.to_string();
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(INDEX.to_owned(), number.clone());

    if spec.backoff_limit_per_index.is_some() {
        let Failures { mut counted, mut ignored } = replaced.map(failures).unwrap_or_default();
        if let Some(replaced) = replaced {
            match policy::match_policy(job, replaced).counts_as_failure() {
                true => counted += 1,
                false => ignored += 1,
            }
        }

        annotations.insert(FAILURES.to_owned(), counted.to_string());
        if ignored > 0 {
            annotations.insert(IGNORED_FAILURES.to_owned(), ignored.to_string());
        }
    }

    pod.metadata.labels.get_or_insert_default().insert(INDEX.to_owned(), number.clone());
    let suffix = format!("-{number}-");
    let prefix: String = job.name().chars().take(PREFIX_BYTES_MAX - suffix.len()).collect();
    pod.metadata.generate_name = Some(prefix + &suffix);

    let inner = pod.spec.get_or_insert_default();
    inner.hostname = Some(format!("{}-{number}", job.name()));
    let init = inner.init_containers.iter_mut().flatten();
    inner.containers.iter_mut().chain(init).for_each(add_index_variable);
    pod
}

fn add_index_variable(container: &mut Container) {
    let variables = container.env.get_or_insert_default();
    if variables.iter().any(|variable| variable.name == INDEX_VARIABLE) {
        return;
    }

    let field = ObjectFieldSelector {
        field_path: format!("metadata.labels['{INDEX}']"),
        ..ObjectFieldSelector::default()
    };
    let source = EnvVarSource { field_ref: Some(field), ..EnvVarSource::default() };
    variables.push(EnvVar {
        name: INDEX_VARIABLE.to_owned(),
        value_from: Some(source),
        ..EnvVar::default()
    });
}

/// Sorts the pods that have done the least work to the front (upstream's `ActivePods`). Unlike a
/// ReplicaSet, a Job compares exact times and ignores the deletion cost.
pub(super) fn sort_by_progress(active: &mut [Arc<CachedPod>]) {
    active.sort_stable_by_key(|pod| {
        (
            !pods::node_name(pod).is_empty(),
            pods::phase(pod) == "Running",
            pods::ready_since(pod).map(Reverse),
            Reverse(pod.status.highest_restarts),
            Reverse(pod.metadata.creation_timestamp.as_ref().map(|time| time.0)),
        )
    });
}

/// A pod's finish time: from its containers, or else its Ready condition, deletion time or creation time.
pub fn finished_at(pod: &CachedPod) -> Timestamp {
    let not_ready = || {
        let ready = pod.status.ready.as_ref().filter(|ready| ready.status == "False")?;
        ready.since
    };
    let deleted = || {
        let at = pod.metadata.deletion_timestamp.as_ref()?.0;
        let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
        // If subtracting the deletion grace period overflows, use the pod's creation time.
        at.checked_sub(SignedDuration::from_secs(grace)).ok()
    };
    let created = || pod.metadata.creation_timestamp.as_ref().map(|time| time.0);

    pod.status
        .containers_finished_at
        .or_else(not_ready)
        .or_else(deleted)
        .or_else(created)
        .unwrap_or(Timestamp::UNIX_EPOCH)
}
