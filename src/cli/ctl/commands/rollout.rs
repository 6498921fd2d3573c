//! `ctl rollout`: status, history, undo, restart, pause and resume.
//!
//! A Deployment's history is stored in its ReplicaSets. DaemonSets and StatefulSets use
//! ControllerRevisions, whose data is the patch that restores the revision. The cluster carries out `undo`.

use std::io::IsTerminal;
use std::ops::ControlFlow;
use std::time::Duration;

use clap::{Args, Subcommand};
use http::Request;
use http_body_util::Full;
use serde::Deserialize;
use serde_json::json;

use crate::cli::ctl::changes::{self, Filter};
use crate::cli::ctl::commands::describe;
use crate::cli::ctl::commands::describe::writer::{DescribeWriter, none_placeholder_if_empty};
use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::resource::manifests::Files;
use crate::cli::ctl::resource::pods;
use crate::cli::ctl::resource::watcher::{Watcher, WatcherEvent};
use crate::cli::ctl::resource::{ObjectInfo, ObjectSelectionArgs};
use crate::cli::ctl::session::Session;
use crate::client::http::with_query;
use crate::client::{Client, ListOptions, PatchKind, WriteOptions};
use crate::model::finding;
use crate::model::revisions::{PREVIOUS, ROUTE, RolledBack};
use crate::model::view::workloads::Workload;
use crate::model::view::{self, Metadata};
use crate::object::changes::{Change, LIMIT_MAX, template_checksum};
use crate::object::rollout::ROLLED_BACK;
use crate::object::well_known::annotation::{CHANGE_CAUSE, RESTART_TIME, REVISION};
use crate::object::{Gvr, Value, meta, time};
use crate::stdx::encoding::duration;
use crate::stdx::sort::StableSort;

/// Arguments of `ctl rollout`.
#[derive(Args, Clone, Debug)]
pub struct Rollout {
    #[command(subcommand)]
    action: RolloutSubcommand,
}

#[derive(Clone, Debug, Subcommand)]
enum RolloutSubcommand {
    /// Show the rollout status and wait for it to complete
    Status {
        #[command(flatten)]
        workload: WorkloadSelection,
        /// Maximum time to wait; 0 waits forever
        #[arg(long, default_value = "0s", value_parser = duration::parse_flag)]
        timeout: Duration,
        /// Wait for the rollout to complete; with =false, print the current status and exit
        #[arg(short = 'w')]
        #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1,
              default_missing_value = "true", require_equals = true)]
        watch: bool,
    },
    /// List the revisions of a workload, or show one
    History {
        #[command(flatten)]
        workload: WorkloadSelection,
        /// Show the pod template of this revision
        #[arg(long, default_value_t = 0)]
        revision: i64,
        /// Add each revision's time and author, which is the default on a terminal
        #[arg(long, short, value_name = "FORMAT", value_parser = ["wide"])]
        output: Option<String>,
    },
    /// Roll back to an earlier revision
    Undo {
        #[command(flatten)]
        workload: WorkloadSelection,
        /// Revision to roll back to; 0 means the previous one
        #[arg(long, default_value_t = 0)]
        to_revision: i64,
    },
    /// Restart all pods with a new rollout
    Restart(WorkloadSelection),
    /// Pause the rollout of a Deployment
    Pause(WorkloadSelection),
    /// Resume a paused Deployment
    Resume(WorkloadSelection),
}

/// The workloads to act on.
#[derive(Args, Clone, Debug)]
struct WorkloadSelection {
    #[command(flatten)]
    selection: ObjectSelectionArgs,
    #[command(flatten)]
    files: Files,
}

impl Rollout {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let (RolloutSubcommand::Status { workload, .. }
        | RolloutSubcommand::History { workload, .. }
        | RolloutSubcommand::Undo { workload, .. }
        | RolloutSubcommand::Restart(workload)
        | RolloutSubcommand::Pause(workload)
        | RolloutSubcommand::Resume(workload)) = &self.action;
        // A resource type without names, such as `deploy`, selects all objects of that type.
        let found = workload
            .selection
            .find(session, &workload.files, !workload.selection.has_names(), false)
            .await?;

        for item in &found {
            match &self.action {
                RolloutSubcommand::Status { timeout, watch, .. } => {
                    report_rollout_status(session, item, *timeout, *watch).await?;
                }
                RolloutSubcommand::History { revision, output, .. } => {
                    // Scripts expect kubectl's columns.
                    let is_wide = output.is_some() || std::io::stdout().is_terminal();
                    print_history(session, item, *revision, is_wide).await?
                }
                RolloutSubcommand::Undo { to_revision, .. } => {
                    undo(session, item, *to_revision).await?
                }
                RolloutSubcommand::Restart(_) => restart(session, item).await?,
                RolloutSubcommand::Pause(_) => set_paused(session, item, true).await?,
                RolloutSubcommand::Resume(_) => set_paused(session, item, false).await?,
            }
        }
        Ok(0)
    }
}

/// A ReplicaSet, or a ControllerRevision, which has a number and a patch.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Revision {
    metadata: Metadata,
    revision: Option<i64>,
    data: Value,
}

/// Returns kubectl's status message for a rollout, and whether the rollout is complete.
fn rollout_status(kind: &str, object: &Value) -> anyhow::Result<(String, bool)> {
    let workload: Workload = view::read(object);
    let Workload { metadata, spec, status } = &workload;
    let name = &metadata.name;
    let replicas = spec.replicas.unwrap_or(1);
    let observed = status.observed_generation >= metadata.generation.max(1);
    let rolling = spec.update_strategy.kind == "RollingUpdate";

    let (line, done) = match kind {
        "Deployment" if !observed => {
            ("Waiting for deployment spec update to be observed...".to_owned(), false)
        }
        "Deployment" => deployment_status(&workload, replicas)?,

        "DaemonSet" | "StatefulSet" if !rolling => {
            anyhow::bail!("rollout status is only available for RollingUpdate strategy type")
        }
        "DaemonSet" if !observed => {
            ("Waiting for daemon set spec update to be observed...".to_owned(), false)
        }
        "DaemonSet" => {
            let prefix = format!("Waiting for daemon set {name:?} rollout to finish:");
            let desired = status.desired_number_scheduled;
            let updated = status.updated_number_scheduled;
            let available = status.number_available;
            if updated < desired {
                let text = format!("{updated} out of {desired} new pods have been updated...");
                (format!("{prefix} {text}"), false)
            } else if available < desired {
                let text = format!("{available} of {desired} updated pods are available...");
                (format!("{prefix} {text}"), false)
            } else {
                (format!("daemon set {name:?} successfully rolled out"), true)
            }
        }
        "StatefulSet" if !observed => {
            ("Waiting for statefulset spec update to be observed...".to_owned(), false)
        }
        "StatefulSet" => stateful_set_status(&workload, replicas),
        other => anyhow::bail!("no status viewer has been implemented for {other}"),
    };
    Ok((line, done))
}

fn deployment_status(deployment: &Workload, replicas: i64) -> anyhow::Result<(String, bool)> {
    let name = &deployment.metadata.name;
    let status = &deployment.status;
    let deadline_exceeded = status
        .conditions
        .iter()
        .any(|it| it.kind == "Progressing" && it.reason == "ProgressDeadlineExceeded");
    anyhow::ensure!(!deadline_exceeded, "deployment {name:?} exceeded its progress deadline");

    let updated = status.updated_replicas;
    let all = status.replicas;
    let available = status.available_replicas;
    let text = if updated < replicas {
        format!("{updated} out of {replicas} new replicas have been updated...")
    } else if all > updated {
        format!("{} old replicas are pending termination...", all - updated)
    } else if available < updated {
        format!("{available} of {updated} updated replicas are available...")
    } else {
        return Ok((format!("deployment {name:?} successfully rolled out"), true));
    };
    Ok((format!("Waiting for deployment {name:?} rollout to finish: {text}"), false))
}

fn stateful_set_status(set: &Workload, replicas: i64) -> (String, bool) {
    let ready = set.status.ready_replicas;
    let updated = set.status.updated_replicas;
    if ready < replicas {
        return (format!("Waiting for {} pods to be ready...", replicas - ready), false);
    }

    if let Some(rolling) = &set.spec.update_strategy.rolling_update {
        let desired = replicas - rolling.partition.unwrap_or(0);
        let text = format!("{updated} new pods have been updated...");
        if updated < desired {
            let text = format!("{updated} out of {desired} new pods have been updated...");
            return (format!("Waiting for partitioned roll out to finish: {text}"), false);
        }
        return (format!("partitioned roll out complete: {text}"), true);
    }

    let new = &set.status.update_revision;
    let old = &set.status.current_revision;
    if new != old {
        let text = format!("{updated} pods at revision {new}...");
        return (format!("waiting for statefulset rolling update to complete {text}"), false);
    }
    let text = format!("{} pods at revision {old}...", set.status.current_replicas);
    (format!("statefulset rolling update complete {text}"), true)
}

async fn report_rollout_status(
    session: &Session,
    workload: &ObjectInfo<'_>,
    timeout: Duration,
    watch: bool,
) -> anyhow::Result<()> {
    let watcher = Watcher::for_object(session, workload.kind, &workload.namespace, &workload.name);

    let mut last_line = String::new();
    let handler = |event: WatcherEvent| match event {
        WatcherEvent::Applied(object) => {
            let rolled_back = meta::text(&object, &["metadata", "annotations", ROLLED_BACK]);
            if last_line.is_empty() && !rolled_back.is_empty() {
                notice!("Warning: {rolled_back}");
            }
            let (line, done) = rollout_status(&workload.kind.kind, &object)?;
            if line != last_line {
                output::print(&format!("{line}\n"))?;
                last_line = line;
            }
            Ok(if done || !watch { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        }
        WatcherEvent::InitDone if last_line.is_empty() => anyhow::bail!("object has been deleted"),
        WatcherEvent::Deleted(_) => anyhow::bail!("object has been deleted"),
        WatcherEvent::InitDone => Ok(ControlFlow::Continue(())),
    };

    let watcher = watcher.run(handler);
    if timeout.is_zero() {
        return watcher.await;
    }
    let result = tokio::time::timeout(timeout, watcher).await;
    result.map_err(|_| anyhow::anyhow!("timed out waiting for the condition"))?
}

/// Returns whether the workload is a Deployment, whose rollout history is in ReplicaSets instead of
/// ControllerRevisions.
fn is_deployment(workload: &ObjectInfo<'_>) -> bool {
    workload.kind.qualified_name() == "deployment.apps"
}

/// Returns the resource that stores a workload's revisions.
fn source_of_revisions(workload: &ObjectInfo<'_>) -> anyhow::Result<&'static str> {
    match workload.kind.qualified_name().as_str() {
        "deployment.apps" => Ok("replicasets.apps"),
        "daemonset.apps" | "statefulset.apps" => Ok("controllerrevisions.apps"),
        _ => anyhow::bail!("no history viewer has been implemented for {:?}", workload.kind.kind),
    }
}

/// Returns a workload's ReplicaSets or ControllerRevisions with their revision numbers, oldest first.
async fn revisions(
    session: &Session,
    workload: &ObjectInfo<'_>,
) -> anyhow::Result<Vec<(i64, Value)>> {
    let kind = session.kind(source_of_revisions(workload)?).await?;
    let target = session.target(kind, &workload.namespace, "");
    let selector = pods::selector(&view::read::<Workload>(&workload.object).spec.selector);
    let options = ListOptions { label_selector: selector, ..ListOptions::default() };
    let (all, _) = session.list(kind, &target, &options).await?;

    let numbered = all.into_iter().filter_map(|item| {
        let Revision { metadata, revision, .. } = view::read(&item);
        if metadata.controller()?.uid != meta::uid(&workload.object) {
            return None;
        }
        let annotated = metadata.annotation(REVISION).parse().ok();
        let revision = if is_deployment(workload) { annotated } else { revision };
        Some((revision?, item))
    });
    let mut revisions: Vec<(i64, Value)> = numbered.collect();
    revisions.sort_stable_by_key(|(revision, _)| *revision);
    Ok(revisions)
}

fn template_of(workload: &Value) -> Value {
    workload["spec"]["template"].clone()
}

fn is_paused(workload: &ObjectInfo<'_>) -> bool {
    view::read::<Workload>(&workload.object).spec.paused
}

/// Returns the pod template of a ReplicaSet or a ControllerRevision.
fn revision_pod_template(revision: &Value) -> Value {
    let Revision { data: patch, .. } = view::read(revision);
    let mut template = template_of(if patch.is_null() { revision } else { &patch });
    meta::remove(&mut template, &["$patch"]);
    template
}

async fn print_history(
    session: &Session,
    workload: &ObjectInfo<'_>,
    revision: i64,
    is_wide: bool,
) -> anyhow::Result<()> {
    let revisions = revisions(session, workload).await?;
    if revision > 0 {
        let found = revisions.iter().find(|(number, _)| *number == revision);
        let (_, set) =
            found.ok_or_else(|| anyhow::anyhow!("unable to find the specified revision"))?;
        let text = describe::describe_pod_template(&revision_pod_template(set));
        return output::print(&format!(
            "{} with revision #{revision}\n{text}\n",
            workload.display_name()
        ));
    }

    if revisions.is_empty() {
        return output::print(&format!(
            "{} \nNo rollout history found.\n",
            workload.display_name()
        ));
    }

    let changes = if is_wide { changes_of(session, workload).await } else { Vec::new() };
    let headers = if is_wide { "TIME\tAUTHOR\t" } else { "" };

    let mut out = DescribeWriter::default();
    out.write_line(0, &format!("REVISION\t{headers}CHANGE-CAUSE"));
    for (number, set) in &revisions {
        let cause = meta::text(set, &["metadata", "annotations", CHANGE_CAUSE]);
        let cause = &cause.replace(['\n', '\t'], " ");
        let cells = if is_wide { time_and_author(set, &changes) } else { String::new() };
        out.write_line(0, &format!("{number}\t{cells}{}", none_placeholder_if_empty(cause)));
    }
    output::print(&format!("{} \n{}\n", workload.display_name(), out.finish()))
}

/// Returns a workload's changes, newest first, or none if the server has no history.
async fn changes_of(session: &Session, workload: &ObjectInfo<'_>) -> Vec<Change> {
    let objects = &[format!("{}/{}", workload.kind.kind, workload.name)];
    let namespace = &workload.namespace;
    let filter = Filter { namespace, objects, since: None, until: None, limit: LIMIT_MAX };
    let mut list = changes::fetch(session, &filter).await.unwrap_or_default();

    for warning in &list.warnings {
        notice!("Warning: {warning}");
    }
    list.items.retain(|change| change.uid == meta::uid(&workload.object));
    list.items
}

/// Returns the cells for the last write that set a revision's pod template. The revision's own time is only
/// a fallback, because a rollback reuses its object.
fn time_and_author(revision: &Value, history: &[Change]) -> String {
    let checksum = template_checksum(&revision_pod_template(revision));
    let created = meta::text(revision, &["metadata", "creationTimestamp"]);

    match history.iter().find(|change| change.template_checksum == Some(checksum)) {
        Some(change) => format!("{}\t{}\t", time::seconds(change.time), changes::author(change)),
        None => format!("{created}\t<unknown>\t"),
    }
}

/// Asks the cluster for a rollback. A `desired` revision of 0 means the previous one, as for kubectl.
async fn undo(session: &Session, workload: &ObjectInfo<'_>, desired: i64) -> anyhow::Result<()> {
    source_of_revisions(workload)?;

    let to = if desired == 0 { PREVIOUS.to_owned() } else { desired.to_string() };
    let parameters = [
        ("namespace", workload.namespace.as_str()),
        ("kind", workload.kind.kind.as_str()),
        ("name", workload.name.as_str()),
        ("to", to.as_str()),
    ];
    let uri = with_query(format!("{}{ROUTE}", finding::PATH), &parameters);

    let answer = match session.http.call(Request::post(uri).body(Full::default())?).await {
        // kubectl finds these errors itself, and so prints them without "Error from server".
        Err(status) if status.code == 400 => anyhow::bail!("{}", status.message),
        answer => answer?,
    };

    let name = workload.display_name();
    if serde_json::from_slice::<RolledBack>(&answer)?.is_skipped {
        let reason = format!("(current template already matches revision {desired})");
        return output::print(&format!("{name} skipped rollback {reason}\n"));
    }
    output::print(&format!("{name} rolled back\n"))
}

async fn patch_workload(
    session: &Session,
    workload: &ObjectInfo<'_>,
    patch: Value,
) -> anyhow::Result<()> {
    let target = session.target(workload.kind, &workload.namespace, &workload.name);
    let options =
        WriteOptions { field_manager: "kubectl-rollout".to_owned(), ..WriteOptions::default() };
    session.http.patch(&target, PatchKind::Strategic, patch, &options).await?;
    Ok(())
}

async fn restart(session: &Session, workload: &ObjectInfo<'_>) -> anyhow::Result<()> {
    anyhow::ensure!(
        !template_of(&workload.object).is_null() && workload.kind.gvr.group == "apps",
        "{} restarting is not supported",
        workload.kind.gvr.group_resource()
    );
    anyhow::ensure!(
        !is_paused(workload),
        "can't restart paused deployment (run rollout resume first)"
    );

    let now = time::seconds(jiff::Timestamp::now());
    let annotations = json!({RESTART_TIME: now});
    let patch = json!({"spec": {"template": {"metadata": {"annotations": annotations}}}});
    patch_workload(session, workload, patch).await?;
    output::print(&format!("{} restarted\n", workload.display_name()))
}

async fn set_paused(
    session: &Session,
    workload: &ObjectInfo<'_>,
    should_pause: bool,
) -> anyhow::Result<()> {
    let gvr: &Gvr = &workload.kind.gvr;
    let verb = if should_pause { "pausing" } else { "resuming" };
    anyhow::ensure!(
        workload.kind.qualified_name() == "deployment.apps",
        "{} {verb} is not supported",
        gvr.group_resource()
    );

    let paused = is_paused(workload);
    let state = if should_pause { "already paused" } else { "not paused" };
    anyhow::ensure!(
        paused != should_pause,
        "{} {:?} is {state}",
        gvr.group_resource(),
        workload.name
    );

    let patch = json!({"spec": {"paused": should_pause}});
    patch_workload(session, workload, patch).await?;
    output::print(&format!(
        "{} {}\n",
        workload.display_name(),
        if should_pause { "paused" } else { "resumed" }
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_messages_match_kubectl() {
        let mut web = json!({"metadata": {"name": "web", "generation": 2},
            "spec": {"replicas": 3}, "status": {"observedGeneration": 1}});
        let line = |web: &Value| rollout_status("Deployment", web).unwrap();
        let prefix = "Waiting for deployment \"web\" rollout to finish:";
        assert_eq!(line(&web).0, "Waiting for deployment spec update to be observed...");
        web["status"] = json!({"observedGeneration": 2, "updatedReplicas": 1, "replicas": 4});
        let text = "1 out of 3 new replicas have been updated...";
        assert_eq!(line(&web), (format!("{prefix} {text}"), false));
        web["status"]["updatedReplicas"] = json!(3);
        assert_eq!(line(&web).0, format!("{prefix} 1 old replicas are pending termination..."));
        web["status"]["replicas"] = json!(3);
        assert_eq!(line(&web).0, format!("{prefix} 0 of 3 updated replicas are available..."));
        web["status"]["availableReplicas"] = json!(3);
        assert_eq!(line(&web), ("deployment \"web\" successfully rolled out".to_owned(), true));
    }

    #[test]
    fn template_is_read_from_replica_sets_and_controller_revisions() {
        let template = json!({"spec": {"containers": [{"name": "c"}]}});
        let mut stored = template.clone();
        stored["$patch"] = json!("replace");
        assert_eq!(
            revision_pod_template(&json!({"data": {"spec": {"template": stored}}})),
            template
        );
        assert_eq!(revision_pod_template(&json!({"spec": {"template": template}})), template);
    }
}
