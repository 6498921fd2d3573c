//! Adapts a service's workload to what the stack runs now.
//!
//! Deploying an unchanged project restarts nothing. A pod template has parts that the project does not
//! decide: the trial, the pin of the image and the implied restart policy. If a template that runs differs
//! only in those parts, and runs the same image, it is kept.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::Preparation;
use super::kept_tasks::left_alone;
use super::updates::Outlook;
use crate::client::PatchKind;
use crate::compose::convert::SPEC_HASH;
use crate::compose::names::label_value;
use crate::compose::record::{Record, ServiceRecord};
use crate::model::stack::images::{PINNED_IMAGES, Pin, Pins};
use crate::model::stack::kind::ServiceProgress;
use crate::model::stack::pods::{self, Counts, has_condition};
use crate::object::annotations::STARTS_FIRST;
use crate::object::annotations::{RESTART, Restart, TRIAL};
use crate::object::well_known::annotation::RESTART_TIME;
use crate::object::well_known::label::POD_TEMPLATE_HASH;
use crate::object::{Value, meta};
use crate::stacks::error::{Error, Result};
use crate::stacks::execute::uids;
use crate::stacks::managed_fields::is_template_applied;
use crate::stacks::objects::{
    DEPENDS_ON, display_name, kind, restart_mark, service_label, set_annotation, template,
    template_mut,
};
use crate::stacks::{pins, stop_marks, tasks};

/// A service's workload as it will be applied, and what that means for its pods.
pub(super) struct Adapted {
    pub manifest: Value,
    pub progress: ServiceProgress,
    /// Whether it is a task whose mounted files have changed since its last run.
    pub has_changed_files: bool,
}

/// A pod template that the cluster has for a service.
struct Revision<'a> {
    template: Value,
    pods: Vec<&'a Pod>,
    has_ready_pods: bool,
}

impl Preparation<'_> {
    pub(super) async fn adapt(
        &self,
        record: &Record,
        service: &ServiceRecord,
        outlook: &Outlook<'_>,
    ) -> Result<Adapted> {
        let mut wanted = service.workload.object.clone();
        if record.spec.is_some() {
            let labels = Vec::from_iter(service.depends_on.keys().map(|name| label_value(name)));
            set_annotation(&mut wanted, DEPENDS_ON, Some(&labels.join(",")));
        }

        let current = self.live.get(&wanted).filter(|current| !meta::is_deleting(current));
        let pin = record.pin_of(service);
        let mut adapted = Adapted {
            manifest: with_pin(&wanted, &service.image, pin, current.and_then(restart_mark)),
            progress: ServiceProgress { is_changed: true, ..ServiceProgress::default() },
            has_changed_files: false,
        };

        let mut keeps_trial = false;
        match current {
            Some(current) if kind(current) == "Job" => {
                self.adapt_job(service, pin, &wanted, current, &mut adapted).await?
            }
            Some(current) => {
                if let Some((manifest, revision)) =
                    self.find_revision(service, pin, &wanted, current).await?
                {
                    // A trial that its pod does not pass is decided anew, because the file may name other
                    // ports.
                    let is_stuck = revision.pods.iter().any(|pod| pods::is_on_trial(pod))
                        || self.live.serves(current);
                    keeps_trial = revision.has_ready_pods || !is_stuck;
                    adapted.manifest = manifest;
                    adapted.progress.keeps = uids(revision.pods.iter().copied());
                    adapted.progress.is_changed = revision.template != *template(current);
                }
            }
            None if service.is_dormant => {}
            None => self.check_other_writers(service, outlook, &mut adapted).await?,
        }

        self.choose_update(service, outlook, keeps_trial, &mut adapted).await;
        if let Some(paused) = current.filter(|current| current["spec"]["paused"] == true)
            && adapted.progress.is_changed
        {
            let name = display_name(paused);
            return Err(Error::Refused(format!(
                "{name} is paused; run `ctl rollout resume {name}`"
            )));
        }
        if adapted.progress.late_trial.is_none() {
            adapted.progress.keeps.clear();
        }
        if let Some(current) =
            current.filter(|current| kind(current) != "Job" && !adapted.progress.is_changed)
        {
            self.start_stopped_pods(current, &mut adapted).await?;
        }
        Ok(adapted)
    }

    /// A Job runs again if it has failed, or if its settings, its image or its mounted files have changed.
    async fn adapt_job(
        &self,
        service: &ServiceRecord,
        pin: Option<&Pin>,
        wanted: &Value,
        current: &Value,
        adapted: &mut Adapted,
    ) -> Result<()> {
        let hash = |job: &Value| job["metadata"]["annotations"][SPEC_HASH].clone();
        let revision = Revision {
            template: template(current).clone(),
            pods: self.live.owned_pods(current),
            has_ready_pods: false,
        };

        if hash(wanted) == hash(current)
            && !has_condition(current, "Failed")
            && self.runs_image(current, &revision, &service.image, pin).await
        {
            adapted.has_changed_files = self.has_changed_files(current).await?;
            if !adapted.has_changed_files {
                let mut same = wanted.clone();
                set_annotation(
                    template_mut(&mut same),
                    PINNED_IMAGES,
                    template_annotation(&revision.template, PINNED_IMAGES),
                );
                adapted.manifest = same;
                adapted.progress.is_changed = false;
                return self.check_not_suspended(current, adapted);
            }
        }

        adapted.progress.replaces.insert(meta::uid(current).to_owned());
        Ok(())
    }

    /// A restore suspends Jobs, so that they do not run again.
    fn check_not_suspended(&self, job: &Value, adapted: &mut Adapted) -> Result<()> {
        if job["spec"]["suspend"] != true {
            return Ok(());
        }
        if !self.stack.status.tasks.contains_key(service_label(job)) {
            let name = display_name(job);
            return Err(Error::Refused(format!(
                "{name} is suspended; resume it, or delete it to have it run anew"
            )));
        }

        adapted.progress = left_alone("has completed before, and does not run again");
        Ok(())
    }

    /// Returns the workload in the form of a revision that runs what the project asks for, and that revision.
    async fn find_revision(
        &self,
        service: &ServiceRecord,
        pin: Option<&Pin>,
        wanted: &Value,
        current: &Value,
    ) -> Result<Option<(Value, Revision<'_>)>> {
        for revision in self.revisions(current) {
            let candidate = in_form_of(wanted, service, &revision.template);
            let is_same = self.has_template(current, &candidate, &revision.template).await?;
            if is_same && self.runs_image(current, &revision, &service.image, pin).await {
                return Ok(Some((candidate, revision)));
            }
        }
        Ok(None)
    }

    /// Whether the workload `current` would have the pod template `other` once `candidate` is applied.
    async fn has_template(
        &self,
        current: &Value,
        candidate: &Value,
        other: &Value,
    ) -> Result<bool> {
        if is_template_applied(current, candidate) {
            return Ok(template(current) == other);
        }

        let mut planned = template(candidate).clone();
        set_annotation(&mut planned, RESTART_TIME, restart_mark(current));

        // The server adds defaults, so only it can tell whether two templates are equal.
        let patch = json!([{"op": "replace", "path": "/spec/template", "value": planned}]);
        match self.author.patch(current, PatchKind::Json, patch, true).await {
            Err(Error::Refused(_)) => Ok(false),
            planned => Ok(template(&planned?) == other),
        }
    }

    /// Returns the revisions that serve, and then the workload's own. After a failed update, these differ.
    fn revisions(&self, workload: &Value) -> Vec<Revision<'_>> {
        let mut found = Vec::new();
        for set in self
            .live
            .sets_of(workload)
            .into_iter()
            .filter(|set| set["status"]["readyReplicas"].as_i64() > Some(0))
        {
            let mut template = template(set).clone();
            meta::remove(&mut template, &["metadata", "labels", POD_TEMPLATE_HASH]);
            found.push(Revision {
                template,
                pods: self.live.owned_pods(set),
                has_ready_pods: true,
            });
        }

        if found.iter().all(|revision| revision.template != *template(workload)) {
            let has_ready_pods = kind(workload) == "DaemonSet" && Counts::of(workload).is_ready();
            found.push(Revision {
                template: template(workload).clone(),
                pods: self.live.new_pods(workload),
                has_ready_pods,
            });
        }
        found
    }

    /// Whether a revision runs the image that the name stands for now. In doubt, a running pod is kept.
    async fn runs_image(
        &self,
        workload: &Value,
        revision: &Revision<'_>,
        name: &str,
        wanted: Option<&Pin>,
    ) -> bool {
        let Some(wanted) = wanted else { return true };
        let annotation = |key| template_annotation(&revision.template, key);

        let own = match (
            pins::in_force(annotation(PINNED_IMAGES), annotation(RESTART_TIME), name),
            revision.pods.first(),
        ) {
            (Some(own), _) => Some(own),
            (None, Some(pod)) => pins::of_pod(self.scope(), pod).await,
            (None, None) => return kind(workload) == "Job" || self.live.has_finished(workload),
        };
        own.is_none_or(|own| own.is_same_image(wanted))
    }

    async fn has_changed_files(&self, workload: &Value) -> Result<bool> {
        let task = self.stack.status.tasks.get(service_label(workload));
        match task.filter(|_task| self.live.has_finished(workload)) {
            Some(task) => tasks::have_files_changed(self.scope(), task, &self.nodes).await,
            None => Ok(false),
        }
    }

    /// Like `docker compose up`, a deployment starts the containers that have stopped. It leaves out a short
    /// task that has done its work, unless its files have changed.
    async fn start_stopped_pods(&self, current: &Value, adapted: &mut Adapted) -> Result<()> {
        let pods = self.live.current_pods(current);
        let task = self.stack.status.tasks.get(service_label(current));

        if self.live.has_finished(current) && !self.is_rollback() {
            adapted.has_changed_files = self.has_changed_files(current).await?;
            adapted.progress.runs_again =
                adapted.has_changed_files || task.is_some_and(|task| task.was_long);
        }

        let needs_start = |pod: &&Pod| match pods::exit_code_if_final(pod) {
            Some(0) => adapted.progress.runs_again || (!self.is_rollback() && tasks::was_long(pod)),
            Some(_) => true,
            None => stop_marks::is_stuck(pod),
        };
        let stopped: BTreeSet<String> = uids(pods.into_iter().filter(needs_start));
        adapted.progress.runs_again |= !stopped.is_empty();
        adapted.progress.replaces.extend(stopped);
        Ok(())
    }
}

pub(super) fn template_annotation<'a>(template: &'a Value, key: &str) -> Option<&'a str> {
    template["metadata"]["annotations"][key].as_str()
}

fn with_pin(workload: &Value, name: &str, pin: Option<&Pin>, restart_mark: Option<&str>) -> Value {
    let mut workload = workload.clone();
    let pins = pin
        .map(|pin| pins::for_pods(pin, restart_mark))
        .map(|pin| json!(Pins::from([(name.to_owned(), pin)])).to_string());
    set_annotation(template_mut(&mut workload), PINNED_IMAGES, pins.as_deref());
    workload
}

/// Returns a workload with the parts that the project does not decide taken from another pod template.
fn in_form_of(wanted: &Value, service: &ServiceRecord, other: &Value) -> Value {
    let mut workload = wanted.clone();
    for key in [TRIAL, PINNED_IMAGES] {
        set_annotation(template_mut(&mut workload), key, template_annotation(other, key));
    }

    // Release 0.4.0 did not write this mark, and it matters only to a pod that starts.
    if template_annotation(other, STARTS_FIRST).is_none() {
        set_annotation(template_mut(&mut workload), STARTS_FIRST, None);
    }

    let policy = template_annotation(other, RESTART);
    let is_implied =
        policy.is_none_or(|policy| Restart::parse(policy) == Some(Restart::OnFailure(None)));
    if is_implied && !service.workload.has_restart_policy {
        set_annotation(template_mut(&mut workload), RESTART, policy);
    }
    workload
}
