//! Copies a stack's data before an update, through a VolumeOperation of its author.
//!
//! This is the last step of a preparation. The old version serves throughout, and the copy has the data of
//! the moment at which it ends, just before the update's first change.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};

use super::Preparation;
use crate::client::ListOptions;
use crate::compose::record::Record;
use crate::compose::submission::PrivateData;
use crate::model::predicates::is_terminal;
use crate::model::stack::claims::{
    self, BACKUP_CHOICE, LARGE_DIRECTORY, OPTED_OUT_EXPORTS, anonymous_name, first_name,
    host_path_of,
};
use crate::model::stack::data::written_data;
use crate::model::stack::kind::{Outcome, Phase, ServiceProgress};
use crate::model::stack::undo::SavedData;
use crate::model::storage::SELECTED_NODE;
use crate::model::volume_operations::{
    self, BACKUP_SCHEDULE, OperationKind, OperationSpec, OperationStatus, VolumeOperation,
};
use crate::object::Value;
use crate::object::annotations::STACK_LABEL;
use crate::reconcile::Object;
use crate::stacks::error::{Error, Result};
use crate::stacks::history::Acceptance;
use crate::stacks::objects::{WORKLOADS, pod_of, service_label};
use crate::stacks::{data, nodes, undo};

/// How long a copy may wait behind other operations before the update goes on without it.
const START_PATIENCE: Duration = Duration::from_secs(60);
const OPT_OUT: &str = "`x-clusterd: {backup: {PATH-IN-CONTAINER: false}}` leaves a mount out";

/// The data that an update may change, apart from what is opted out of backups.
#[derive(Default)]
struct Choice {
    claims: Vec<PersistentVolumeClaim>,
    /// The data that a rollback must not or cannot replace, each with the reason.
    left_out: Vec<String>,
}

impl Preparation<'_> {
    /// Copies the data if the revision starts any container. Even a service without a volume may migrate a
    /// database over the network.
    pub(super) async fn copy_data(&self, record: &Record, found: &mut Acceptance) -> Result<()> {
        let spec = &self.stack.spec;
        let Some(latest) = self.stack.status.latest_accepted() else { return Ok(()) };
        let is_sound = latest.outcome == Outcome::Succeeded;
        let starts = |own: &ServiceProgress| {
            own.phase == Phase::Waiting && (own.is_changed || own.runs_again)
        };

        // A rollback of a failed update is urgent, and the data from before that update has been copied.
        let is_exempt = if is_sound { found.changes.is_empty() } else { self.is_rollback() };
        if is_exempt || spec.restores_data() || !found.services.values().any(starts) {
            return Ok(());
        }

        let choice = self.choose_data(record, found).await?;
        let copied = match choice.left_out.first() {
            Some(part) if spec.unattended => Err(Error::Refused(format!("it leaves out {part}"))),
            _ if choice.claims.is_empty() => Ok(None),
            _ => self.copy(&choice).await,
        };

        match copied {
            Ok(saved) => {
                let left_out = saved.as_ref().map_or(&choice.left_out, |own| &own.left_out).iter();
                found.notes.extend(left_out.map(|part| format!("not copied: {part}")));
                found
                    .notes
                    .extend(saved.iter().map(|own| format!("copied {}", own.contents.join(", "))));
                found.saved_data = saved;
            }
            Err(Error::Refused(reason)) if spec.unattended => {
                return Err(Error::Refused(format!(
                    "an unattended update does not start without a whole copy of the data: \
                     {reason}; remove the cause, or deploy it yourself; {OPT_OUT}"
                )));
            }
            Err(Error::Refused(reason)) => found.warnings.push(format!(
                "this update cannot be undone with its data, because the copy failed: {reason}"
            )),
            Err(passing) => return Err(passing),
        }

        // After a failed update, the data of the last good revision may be too old to restore unasked.
        if is_sound && found.saved_data.is_some() && !self.is_rollback() {
            let asking = record.services.iter().filter(|(_, service)| service.rolls_back_data);
            found.undone_by = asking.map(|(name, _)| name.clone()).collect();
        }
        Ok(())
    }

    async fn choose_data(&self, record: &Record, found: &Acceptance) -> Result<Choice> {
        let new = record.services.values().map(|service| &service.manifest);
        let workloads = Vec::from_iter(new.chain(self.live.workloads()));
        let pods = Vec::from_iter(workloads.iter().map(|workload| pod_of(workload)));
        let written = BTreeSet::from_iter(pods.iter().flat_map(written_data));
        let anonymous = workloads.iter().map(|workload| anonymous_name(service_label(workload)));
        let anonymous = BTreeSet::from_iter(anonymous);

        let scope = self.scope();
        let mut claims: Vec<PersistentVolumeClaim> =
            scope.list_of(&scope.namespace, &ListOptions::default()).await?;
        claims.retain(|claim| {
            let is_own = claim.label(STACK_LABEL) == Some(&scope.name);
            let is_written = match host_path_of(claim) {
                Some(path) => is_own && written.contains(path),
                None if anonymous.contains(first_name(claim.name())) => is_own,
                None => written.contains(Path::new(claim.name())),
            };
            let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
            is_written && phase == Some("Bound") && !claim.is_deleting()
        });
        claims.retain(|claim| choice_of(claim, found) != Some(false));

        let exports = BTreeSet::from_iter(workloads.into_iter().flat_map(written_exports));
        let mut choice = Choice { claims: Vec::new(), left_out: Vec::from_iter(exports) };
        if claims.is_empty() {
            return Ok(choice);
        }

        let others = self.read_others(&claims).await?;
        for claim in claims {
            let is_undecided =
                claim.annotation(LARGE_DIRECTORY).is_some() && choice_of(&claim, found).is_none();
            let reason = others.obstacle(&claim, &scope.name);
            match reason.or(is_undecided.then_some("it is large, and the file does not ask for it"))
            {
                Some(reason) => {
                    choice.left_out.push(format!("{}, because {reason}", claims::describe(&claim)))
                }
                None => choice.claims.push(claim),
            }
        }
        Ok(choice)
    }

    /// Fails if others have begun to use some of the data since it was saved. Without that part, the rest
    /// would belong to no revision.
    pub(super) async fn check_still_own(&self, saved: &SavedData) -> Result<()> {
        let scope = self.scope();
        let mut claims: Vec<PersistentVolumeClaim> =
            scope.list_of(&scope.namespace, &ListOptions::default()).await?;
        claims.retain(|claim| saved.backups.contains_key(claim.name()));

        let others = self.read_others(&claims).await?;
        for claim in &claims {
            if let Some(reason) = others.obstacle(claim, &scope.name) {
                return Err(Error::Refused(format!(
                    "cannot set {} back, because {reason} now; end that use, or roll back without \
                     the data\nnothing was changed",
                    claims::describe(claim)
                )));
            }
        }
        Ok(())
    }

    async fn read_others(&self, claims: &[PersistentVolumeClaim]) -> Result<Others> {
        let scope = self.scope();
        let label_selector = format!("{STACK_LABEL}!={}", scope.name);
        let workloads =
            scope.select(&WORKLOADS, &format!("{STACK_LABEL},{label_selector}")).await?;
        let mut others =
            Others { templates: workloads.iter().map(pod_of).collect(), ..Others::default() };

        let options = ListOptions { label_selector, ..ListOptions::default() };
        others.pods.extend(scope.list_of::<Pod>(&scope.namespace, &options).await?);
        if claims.iter().all(|claim| host_path_of(claim).is_none()) {
            return Ok(others);
        }

        let options = ListOptions { label_selector: STACK_LABEL.to_owned(), ..Default::default() };
        others.claims = scope.list_of("", &options).await?;
        others.claims.retain(|claim| {
            claim.namespace() != scope.namespace || claim.label(STACK_LABEL) != Some(&scope.name)
        });

        let all = [self.stack.spec.private_data.as_ref(), self.stack.status.variables_source()];
        for parts in all.into_iter().flatten() {
            match self.author.read(parts).await {
                Err(Error::Refused(_)) => {}
                project => others.projects.push(project?),
            }
        }
        Ok(others)
    }

    /// Returns `None` if no PVC has ever had data.
    async fn copy(&self, choice: &Choice) -> Result<Option<SavedData>> {
        let on_nodes = choice.claims.iter().filter_map(|claim| claim.annotation(SELECTED_NODE));
        for name in on_nodes {
            if !self.nodes.iter().any(|node| node.name() == name && nodes::is_ready(node)) {
                return Err(Error::Refused(format!("the node {name} is not ready")));
            }
        }

        // The copy from before a failed update is the one that the user needs, however often they try again.
        let status = &self.stack.status;
        let needed = status.history.iter().rfind(|own| own.outcome == Outcome::Succeeded);
        let needed = needed.and_then(|revision| revision.data.as_ref());
        let spec = OperationSpec {
            kind: OperationKind::Checkpoint,
            claim: choice.claims.first().map_or("", Object::name).to_owned(),
            claims: choice.claims.iter().map(|claim| claim.name().to_owned()).collect(),
            keep: needed.iter().flat_map(|saved| saved.backups.values().cloned()).collect(),
            ..OperationSpec::default()
        };

        let operation = self.operation("copy", spec);
        let result = self.run_copy(&operation).await;
        if !matches!(result, Err(Error::Passing(_))) {
            // Release 0.4.0 could not read it after a rollback of the cluster.
            data::delete_operation(self.scope(), &operation).await?;
        }

        let result = result?;
        let copied = choice.claims.iter().filter(|claim| result.backups.contains_key(claim.name()));
        let saved = SavedData {
            time: result.completion_time.unwrap_or_else(|| self.scope().context.clock.now()),
            contents: copied.map(claims::describe).collect(),
            backups: result.backups,
            bytes: result.bytes,
            left_out: [&choice.left_out[..], &result.warnings].concat(),
            task_runs: undo::task_runs(&self.live),
            ..SavedData::default()
        };
        Ok(Some(saved).filter(|saved| !saved.backups.is_empty()))
    }

    async fn run_copy(&self, operation: &VolumeOperation) -> Result<OperationStatus> {
        let scope = self.scope();
        let phase = || async {
            let found = scope.get::<VolumeOperation>(&scope.namespace, operation.name()).await;
            found.map(|found| found.map(|found| found.status.phase))
        };

        // An earlier leader has ended this copy, and the services have written since.
        if phase().await?.is_some_and(volume_operations::Phase::is_finished) {
            data::delete_operation(scope, operation).await?;
        }
        self.author.start(operation).await?;
        (self.report)("copying the data, while the services run".to_owned());

        let ahead = self.follow(operation, true);
        tokio::pin!(ahead);
        match tokio::time::timeout(START_PATIENCE, &mut ahead).await {
            Ok(result) => result?,
            Err(_) if phase().await? == Some(volume_operations::Phase::Pending) => {
                let text = "other operations keep the volumes busy; see `ctl get volumeoperations`";
                return Err(Error::Refused(text.to_owned()));
            }
            Err(_) => ahead.await?,
        };

        data::release(scope, operation).await?;
        self.follow(operation, false).await
    }
}

/// Returns whether the user wants a PVC backed up, if they have said so. The new file decides first.
fn choice_of(claim: &PersistentVolumeClaim, found: &Acceptance) -> Option<bool> {
    let schedule = claim.annotation(BACKUP_SCHEDULE).map(|schedule| schedule != "off");
    let earlier = claim.annotation(BACKUP_CHOICE).map(|choice| choice != "false");
    let of_file = found.backup_choices.get(first_name(claim.name())).copied().or(earlier);
    schedule.into_iter().chain(of_file).min()
}

/// Describes the NFS volumes that a workload may change, and that are not opted out of backups.
fn written_exports(workload: &Value) -> Vec<String> {
    let pod = pod_of(workload);
    let opted_out = pod.annotation(OPTED_OUT_EXPORTS).unwrap_or("");
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let exports = volumes.filter(|volume| opted_out.split(',').all(|name| name != volume.name));
    let exports = exports.filter_map(|volume| volume.nfs.as_ref());

    let written = exports.filter(|export| export.read_only != Some(true));
    written.map(|nfs| format!("{}:{}, because it is on NFS", nfs.server, nfs.path)).collect()
}

/// What may have a part in a stack's data, and would be harmed by its rollback.
#[derive(Default)]
struct Others {
    /// The other pods of the namespace.
    pods: Vec<Pod>,
    /// The pods that the namespace's other stacks ask for. A scheduled service has none between its runs.
    templates: Vec<Pod>,
    /// The PVCs of all other stacks.
    claims: Vec<PersistentVolumeClaim>,
    /// The stack's own project, before and after the update.
    projects: Vec<PrivateData>,
}

impl Others {
    /// Returns why a rollback must not replace the data of a PVC.
    fn obstacle(&self, claim: &PersistentVolumeClaim, stack: &str) -> Option<&'static str> {
        let Some(path) = host_path_of(claim) else {
            let running = self.pods.iter().filter(|pod| !is_terminal(pod));
            let mut volumes =
                running.filter_map(|pod| pod.spec.as_ref()?.volumes.as_ref()).flatten();
            let is_mounted = volumes.any(|volume| {
                let source = volume.persistent_volume_claim.as_ref();
                source.is_some_and(|source| source.claim_name == claim.name())
            });
            let mut written = self.templates.iter().flat_map(written_data);
            let is_used = is_mounted || written.any(|data| data == Path::new(claim.name()));
            let is_foreign = claim.label(STACK_LABEL).is_some_and(|owner| owner != stack);
            return (is_used || is_foreign).then_some("it is shared with others");
        };

        if self.projects.iter().any(|project| project.source.is_in(path)) {
            return Some("it is the project's folder");
        }
        let node = claim.annotation(SELECTED_NODE);
        let on_node = self.claims.iter().filter(|other| other.annotation(SELECTED_NODE) == node);
        let mut paths = on_node.filter_map(host_path_of);
        let is_shared = paths.any(|other| other.starts_with(path) || path.starts_with(other));
        is_shared.then_some("another stack uses it")
    }
}
