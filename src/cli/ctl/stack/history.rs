//! Remembers what a stack's last two deployments applied, for `stack rollback`.
//!
//! The record is a Secret of the stack. Of secrets, configs and PVCs it has only the names, because each
//! version of a secret or config is an object of its own. A deployment that failed, or changed nothing, never
//! becomes the target of a rollback.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use k8s_openapi::ByteString;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::objects::{RESTARTED_AT, Stack, display_name};
use super::updates::set_template_annotation;
use super::{STACK_LABEL, items, kind, label};
use crate::cli::ctl::output::notice;
use crate::client::Propagation;
use crate::compose::convert::{Manifests, Workload};
use crate::compose::routes::proxy::API_VERSION as TRAEFIK_API_VERSION;
use crate::model::stack_variables::{EXPOSED_VARIABLES, PRIVATE_VARIABLES};
use crate::object::annotations::{RESTART, TRIAL};
use crate::object::{Value, meta};

/// The record's key in the Secret. A new format of the record needs a new key.
const KEY: &str = "history.v1.json";

/// What one deployment applied.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Release {
    pub objects: Vec<Value>,
    pub workloads: Vec<Workload>,
}

impl Release {
    fn of(manifests: &Manifests) -> Self {
        let objects = manifests.objects.iter().map(without_content).collect();
        Self { objects, workloads: manifests.workloads.clone() }
    }

    /// Returns the release without the parts that can differ between two deployments of the same files.
    fn essence(&self) -> Self {
        let mut release = self.clone();
        for Workload { object, has_restart_policy, .. } in &mut release.workloads {
            set_template_annotation(object, TRIAL, None);
            if !*has_restart_policy {
                set_template_annotation(object, RESTART, None);
            }

            for key in [PRIVATE_VARIABLES, EXPOSED_VARIABLES] {
                meta::remove(object, &["metadata", "annotations", key]);
            }
            if meta::annotations(object).is_some_and(|annotations| annotations.is_empty()) {
                meta::remove(object, &["metadata", "annotations"]);
            }
        }
        release
    }
}

/// Whether a rollback applies an object. A Job is not run again, as it may be an outdated migration. The list
/// is closed, so that whoever can edit the record cannot have an administrator apply other kinds.
pub(super) fn is_restored(object: &Value) -> bool {
    matches!(
        (meta::text(object, &["apiVersion"]), kind(object)),
        ("apps/v1", "Deployment" | "DaemonSet")
            | ("v1", "Service")
            | ("networking.k8s.io/v1", "NetworkPolicy" | "Ingress")
            | (TRAEFIK_API_VERSION, "IngressRoute" | "Middleware")
    )
}

fn without_content(object: &Value) -> Value {
    if is_restored(object) {
        return object.clone();
    }
    json!({"apiVersion": object["apiVersion"], "kind": kind(object),
        "metadata": {"name": meta::name(object)}})
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct History {
    latest: Option<Release>,
    pub(super) has_succeeded: bool,
    /// The last release before `latest` that succeeded.
    previous: Option<Release>,
    /// The mark of `rollout restart` that each workload had when `previous` was replaced.
    #[serde(default)]
    restart_times: BTreeMap<String, String>,
}

fn empty_record(stack: &Stack<'_>) -> Value {
    let name = format!("stack-history.{}", stack.name.replace('_', "-"));
    json!({"apiVersion": "v1", "kind": "Secret", "type": "stack.clusterd.io/history",
        "metadata": {"name": name, "labels": {STACK_LABEL: stack.name}}})
}

impl History {
    /// Reads the stack's history. A record that cannot be decoded counts as empty, so that it does not
    /// prevent a deployment.
    pub(super) async fn read(stack: &Stack<'_>) -> Result<Self> {
        let record = stack.get(&empty_record(stack)).await?;
        let record = record.filter(|record| label(record, STACK_LABEL) == stack.name);

        let bytes = record.and_then(|record| ByteString::deserialize(&record["data"][KEY]).ok());
        Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes.0).ok()).unwrap_or_default())
    }

    /// Saves the stack's history. If the server refuses the record, for example because of a quota or its
    /// size, this only warns, so that the deployment continues.
    pub(super) async fn write(&self, stack: &Stack<'_>) -> Result<()> {
        let mut record = empty_record(stack);
        let live = stack.get(&record).await?;
        if live.as_ref().is_some_and(|live| label(live, STACK_LABEL) != stack.name) {
            let name = meta::name(&record);
            notice!("Warning: no rollback will be possible: secret/{name} is not this stack's");
            return Ok(());
        }

        record["data"] = json!({KEY: ByteString(serde_json::to_vec(self)?)});
        if let Err(error) = stack.apply(&record).await {
            notice!("Warning: no rollback will be possible: {error:#}");

            // With the outdated record, a rollback would go back too far.
            if let Some(live) = live {
                stack.delete(&live, Propagation::Background).await?;
            }
        }
        Ok(())
    }

    pub(super) fn begin_deployment(&mut self, manifests: &Manifests, live: &[Value]) {
        let release = Release::of(manifests);
        if self.latest.as_ref().is_some_and(|latest| latest.essence() == release.essence()) {
            return;
        }

        let replaced = self.latest.replace(release);
        if self.has_succeeded {
            self.previous = replaced;
            self.restart_times = live
                .iter()
                .map(|it| (display_name(it), meta::text(it, &RESTARTED_AT).to_owned()))
                .collect();
        }
        self.has_succeeded = false;
    }

    /// Replaces the record of the deployment in progress, which has gained the routes whose ports were found.
    pub(super) fn amend_deployment(&mut self, manifests: &Manifests) {
        self.latest = Some(Release::of(manifests));
    }

    /// Whether a rollback would restore what ran before the deployment in progress.
    pub(super) fn can_undo_deployment(&self) -> bool {
        self.previous.is_some() && !self.has_succeeded
    }

    /// Starts a rollback, and returns the release to restore. That release stays the target of a rollback, so
    /// an interrupted rollback can be repeated.
    pub(super) fn begin_rollback(&mut self) -> Result<Release> {
        let release = self.previous.clone().context(
            "no earlier successful deployment is recorded; deploy the earlier files, or use \
             `ctl rollout undo` for one service",
        )?;

        self.latest = Some(release.clone());
        self.has_succeeded = true;
        Ok(release)
    }

    /// Returns the mark of `rollout restart` that a rollback restores, which is empty for none.
    pub(super) fn restart_time(&self, workload: &Value) -> Option<&str> {
        self.restart_times.get(&display_name(workload)).map(String::as_str)
    }

    /// Returns the objects that a rollback needs, other than workloads.
    pub(super) fn needed_objects(&self, stack: &Stack<'_>) -> Vec<Value> {
        let objects = self.previous.iter().flat_map(|release| &release.objects);
        objects.cloned().chain([empty_record(stack)]).collect()
    }

    pub(crate) fn needed_images(&self) -> impl Iterator<Item = &str> {
        let workloads = self.previous.iter().flat_map(|release| &release.workloads);
        workloads
            .flat_map(|it| items(&it.object["spec"]["template"]["spec"]["containers"]))
            .filter_map(|container| container["image"].as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deploy(history: &mut History, name: &str, succeeds: bool) {
        let secret = json!({"kind": "Secret", "metadata": {"name": name}, "data": {"a": "b"}});
        let manifests = Manifests { objects: vec![secret], ..Manifests::default() };
        let mut live = json!({"kind": "Deployment"});
        meta::set(&mut live, &RESTARTED_AT, format!("before {name}"));

        history.begin_deployment(&manifests, &[live]);
        history.has_succeeded |= succeeds;
    }

    #[test]
    fn a_rollback_skips_deployments_that_failed_or_changed_nothing() {
        let mut history = History::default();
        deploy(&mut history, "good", true);
        assert!(history.begin_rollback().is_err());

        deploy(&mut history, "broken", false);
        deploy(&mut history, "unwanted", true);
        deploy(&mut history, "unwanted", true);

        for _ in 0..2 {
            let release = history.begin_rollback().unwrap();
            assert_eq!(meta::name(&release.objects[0]), "good");
            assert!(release.objects[0]["data"].is_null());
            assert_eq!(history.restart_time(&json!({"kind": "Deployment"})), Some("before broken"));
        }
    }
}
