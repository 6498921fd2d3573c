//! Remembers the tasks that have finished, so that only a deployment runs them again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use k8s_openapi::api::core::v1::{Node, Pod};

use super::error::Result;
use super::live::Live;
use super::nodes;
use super::objects::{DEPLOYMENT, annotation, kind, label, service_label, template_hash};
use super::plan::SETTLE_TIME;
use super::scope::Scope;
use crate::client::Target;
use crate::compose::names::label_value;
use crate::model::stack::kind::{FinishedTask, Revision, StackStatus};
use crate::model::stack::node_calls::{Answer, Question};
use crate::model::stack::pods::{self, Counts};
use crate::object::annotations::{ENDED, ENDED_CONDITION, ended_mark};
use crate::object::well_known::label::POD_TEMPLATE_HASH;
use crate::object::{Value, meta};
use crate::reconcile::Object;

/// Directories whose content changes all the time, and is no input of a task.
const SYSTEM_DIRECTORIES: [&str; 5] = ["/dev", "/proc", "/run", "/sys", "/var/run"];

/// Whether a pod that has ended ran for so long that it may have been a server.
pub(super) fn was_long(pod: &Pod) -> bool {
    pods::terminated(pod).and_then(pods::run_time) > Some(SETTLE_TIME)
}

/// Notes the tasks that have finished since the last pass.
pub(super) async fn note_finished(
    scope: &Scope,
    live: &Live,
    status: &mut StackStatus,
) -> Result<()> {
    if status.is_deploying() {
        let present = BTreeSet::from_iter(live.workloads().map(service_label));
        status.tasks.retain(|service, _| present.contains(service.as_str()));
    }

    classify(live, status);
    for workload in live
        .workloads()
        .filter(|workload| !meta::is_deleting(workload) && live.has_finished(workload))
    {
        let service = service_label(workload);
        mark_as_ended(scope, live, workload).await?;

        let Some(pod) = live.new_pods(workload).into_iter().find(|pod| pods::has_completed(pod))
        else {
            continue;
        };
        if status.tasks.get(service).is_none_or(|task| task.pod != pod.uid())
            && let Some(task) = describe_run(scope, pod).await
        {
            status.tasks.insert(service.to_owned(), task);
        }
    }
    Ok(())
}

/// Records in the latest revision which of its services have turned out to be tasks.
fn classify(live: &Live, status: &mut StackStatus) {
    let Some(latest) = status.history.iter_mut().rfind(|revision| revision.record.is_some()) else {
        return;
    };
    let rollout = status.deployment.as_ref();
    let applied = rollout.iter().flat_map(|rollout| &rollout.services);
    let applied = BTreeMap::from_iter(
        applied.map(|(name, progress)| (label_value(name), &progress.template)),
    );

    for workload in live.workloads().filter(|workload| !meta::is_deleting(workload)) {
        // A workload that the revision has not applied belongs to an earlier one. A revision that has been
        // taken over has no deployment, and a later request has applied nothing until it is accepted.
        let service = service_label(workload);
        if rollout.is_some()
            && applied.get(service).is_none_or(|hash| **hash != template_hash(workload))
        {
            continue;
        }

        if live.has_finished(workload) {
            add_finished(latest, live, workload);
            status.expected_services.remove(service);
        } else if live.current_pods(workload).into_iter().any(pods::is_running) {
            latest.tasks.remove(service);
            latest.long_tasks.remove(service);
        }
    }
}

/// Adds a workload that has finished to the tasks of a revision.
pub(super) fn add_finished(revision: &mut Revision, live: &Live, workload: &Value) {
    let service = service_label(workload).to_owned();
    // Without its pods, nothing tells for how long it ran.
    let pods = live.new_pods(workload);
    let is_short = !pods.is_empty() && !pods.into_iter().any(was_long);

    if !is_short && !revision.tasks.contains(&service) {
        revision.long_tasks.insert(service.clone());
    }
    if is_short || kind(workload) == "Job" {
        revision.tasks.insert(service);
    }
}

/// Keeps a Deployment from replacing the pods of a task, once their nodes confirm that they ended by
/// themselves.
async fn mark_as_ended(scope: &Scope, live: &Live, workload: &Value) -> Result<()> {
    let Some(set) = live.current_set(workload) else { return Ok(()) };
    let current = live.current_pods(workload);
    let mark = ended_mark(label(set, POD_TEMPLATE_HASH), Counts::of(workload).wanted as i32);

    let is_confirmed =
        !current.is_empty() && current.iter().all(|pod| pods::is_true(pod, ENDED_CONDITION));
    if is_confirmed && annotation(workload, ENDED) != mark {
        let target = Target::object(&DEPLOYMENT.gvr(), &scope.namespace, meta::name(workload));
        scope.annotate(&target, meta::uid(workload), ENDED, &mark).await?;
    }
    Ok(())
}

/// The digest is taken after the run, so the files that the task wrote itself are no change. Returns `None`
/// if the node does not tell it.
async fn describe_run(scope: &Scope, pod: &Pod) -> Option<FinishedTask> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let paths = volumes.filter_map(|volume| Some(&volume.host_path.as_ref()?.path));
    let is_input = |path: &&String| {
        *path != "/" && !SYSTEM_DIRECTORIES.iter().any(|system| Path::new(path).starts_with(system))
    };

    let mut task = FinishedTask {
        pod: pod.uid().to_owned(),
        was_long: was_long(pod),
        node: pods::node(pod).to_owned(),
        paths: paths.filter(is_input).cloned().collect(),
        files: String::new(),
    };
    if task.paths.is_empty() {
        return Some(task);
    }

    let since = pods::terminated(pod)?.finished_at.as_ref().map(|time| time.0);
    let question = Question::Files { paths: task.paths.clone(), since };
    let (_, answer) = nodes::ask(&scope.context.nodes, std::slice::from_ref(&task.node), &question)
        .await
        .pop_first()?;
    let Answer::Digest(digest) = answer else { return None };
    task.files = digest;
    Some(task)
}

pub(super) async fn have_files_changed(
    scope: &Scope,
    task: &FinishedTask,
    nodes: &[Node],
) -> Result<bool> {
    let has_node = nodes.iter().any(|node| node.name() == task.node && nodes::is_ready(node));
    if task.paths.is_empty() || !has_node {
        return Ok(false);
    }

    let question = Question::Files { paths: task.paths.clone(), since: None };
    let answers =
        nodes::insist(&scope.context.nodes, std::slice::from_ref(&task.node), &question).await?;
    Ok(task.files.is_empty()
        || answers.get(&task.node) != Some(&Answer::Digest(task.files.clone())))
}
