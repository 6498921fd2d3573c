//! Writes the objects, and then gives them back to their owners and field managers.
//!
//! An object is created without owners, since the garbage collector would delete it before they exist. Until
//! it is finished, its fields belong to [`MANAGER`], which is how a repeated run recognizes it.

use anyhow::{Context as _, Result, ensure};
use http::{Method, header};
use http_body_util::Full;
use serde::Deserialize;
use serde_json::json;

use super::fields::{self, group_kind};
use super::objects::{Item, Stage, is_finished_job};
use super::request::Request;
use crate::cli::ctl::output::notice;
use crate::cli::ctl::session::Session;
use crate::client::http::{list_path, object_path, path_with_write_options};
use crate::client::{Client, DeleteOptions, ListOptions, PatchKind, Target, WriteOptions};
use crate::model::stack::kind::{RESTORING, StackStatus};
use crate::model::volume_operations::RESTORE_FROM;
use crate::object::helm::{self, Author};
use crate::object::well_known::RBAC_GROUP;
use crate::object::{Status, Value, meta, stack};
use crate::stdx::encoding::percent;

const MANAGER: &str = "clusterd-restore";
/// How often an object is sent. This is enough for a Service that has lost both its address and its ports,
/// and for conflicts with controllers.
const ATTEMPTS: usize = 5;

pub(super) fn options() -> WriteOptions {
    WriteOptions { field_manager: MANAGER.to_owned(), ..WriteOptions::default() }
}

pub(super) async fn merge(client: &dyn Client, target: &Target, patch: Value) -> Result<()> {
    client.patch(target, PatchKind::Merge, patch, &options()).await?;
    Ok(())
}

/// Gives an object the field managers that it has in the snapshot. Otherwise a server-side apply that changes
/// a field would conflict with the restore's own manager.
pub(super) async fn restore_managers(
    client: &dyn Client,
    target: &Target,
    saved: &Value,
) -> Result<()> {
    // A list with an empty entry removes all managers.
    let managers = saved["metadata"].get("managedFields").cloned().unwrap_or_else(|| json!([{}]));
    merge(client, target, json!({"metadata": {"managedFields": managers}})).await
}

/// Gives a Stack its history, and only then lets the controller see it.
async fn restore_stack_status(
    client: &dyn Client,
    target: &Target,
    saved: &Value,
    mut present: Value,
) -> Result<()> {
    let status = Option::<StackStatus>::deserialize(&saved["status"])?.unwrap_or_default();
    present["status"] = json!(status.restored(meta::generation(&present)));

    client.update(&target.clone().sub("status"), present, &options()).await?;
    merge(client, target, json!({"metadata": {"annotations": {RESTORING: null}}})).await
}

pub(super) struct Writer<'a> {
    pub session: &'a Session,
    pub request: &'a Request,
    /// Whether the restore has created the namespace.
    pub is_new: bool,
}

impl Writer<'_> {
    fn target(&self, item: &Item) -> Target {
        Target::object(&item.gvr, self.request.target(), meta::name(&item.saved))
    }

    async fn get(&self, target: &Target) -> Result<Option<Value>> {
        match self.session.get(target).await {
            Err(status) if status.is_not_found() => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    pub async fn note_existing(&self, items: &mut [Item]) -> Result<()> {
        for item in items {
            item.exists = self.get(&self.target(item)).await?.is_some();
        }
        Ok(())
    }

    /// Writes the items. It continues after a failure, so that the user learns of all refusals at once.
    pub async fn write_all(&self, items: &[&Item]) -> Result<()> {
        let mut failures = String::new();
        for item in items {
            if let Err(error) = self.write(item).await {
                failures += &format!("\n- {}: {error:#}", item.name);
            }
        }

        ensure!(
            failures.is_empty(),
            "remove the cause for these objects, or pass --exclude:{failures}"
        );
        Ok(())
    }

    async fn write(&self, item: &Item) -> Result<()> {
        // A new namespace gets a blank default account, which would lack the pull secrets.
        let is_overwritten =
            item.is_overwritten(self.request) || (self.is_new && item.stage == Stage::Accounts);
        let author = self.chart_author(item).await?;
        let mut object = item.manifest.clone();
        let mut attempts = 0;

        loop {
            let mut present = self.get(&self.target(item)).await?;
            if present.is_some() && !is_overwritten {
                return Ok(());
            }

            // The role of a RoleBinding cannot change.
            if group_kind(&object) == (RBAC_GROUP, "RoleBinding")
                && present.take_if(|present| present["roleRef"] != object["roleRef"]).is_some()
            {
                self.session.http.delete(&self.target(item), &DeleteOptions::default()).await?;
            }

            let Err(status) = self.send(item, object.clone(), present, author.as_ref()).await
            else {
                return Ok(());
            };

            attempts += 1;
            let is_invalid_service = status.code == 422 && group_kind(&object) == ("", "Service");
            if attempts == ATTEMPTS {
                return Err(status.into());
            } else if is_invalid_service && mentions_cluster_ip(&status) {
                notice!("Warning: {} cannot have its former cluster IP", item.name);
                fields::remove_cluster_ips(&mut object);
            } else if is_invalid_service && mentions_node_port(&status) {
                notice!("Warning: {} cannot have its former node ports", item.name);
                fields::remove_node_ports(&mut object);
            } else if status.code != 409 {
                return Err(status.into());
            }
        }
    }

    /// Creates the object, or replaces `present`.
    async fn send(
        &self,
        item: &Item,
        mut object: Value,
        present: Option<Value>,
        author: Option<&Author>,
    ) -> Result<(), Status> {
        let collection = Target::all(&item.gvr, self.request.target());
        let mut path = list_path(&collection, &ListOptions::default(), false);
        let mut method = Method::POST;
        if let Some(present) = present {
            path = object_path(&self.target(item))?;
            method = Method::PUT;
            for field in ["resourceVersion", "ownerReferences", "finalizers"] {
                meta::set(&mut object, &["metadata", field], present["metadata"][field].clone());
            }
        }

        let mut request = http::Request::builder()
            .method(method)
            .uri(path_with_write_options(path, &options()))
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(author) = author {
            request = impersonate(request, author);
        }

        let request = request.body(Full::from(object.to_string())).map_err(Status::internal)?;
        self.session.http.call(request).await.map(drop)
    }

    /// Gives a restored object back to its owners and field managers. It does nothing to an object that the
    /// restore has not written, or has already finished.
    pub async fn finish(&self, item: &Item) -> Result<()> {
        let client = &self.session.http;
        let target = self.target(item);
        let Some(present) = self.get(&target).await? else { return Ok(()) };

        // An object without any field has no manager.
        let mut managers = present["metadata"]["managedFields"].as_array().into_iter().flatten();
        if item.exists && !managers.any(|entry| entry["manager"] == MANAGER) {
            return Ok(());
        }

        if is_finished_job(&item.saved) {
            if !is_finished_job(&present) {
                let status = json!({"status": item.saved["status"]});
                merge(client, &target.clone().sub("status"), status).await?;
            }
            let spec = json!({"spec": {"suspend": item.saved["spec"]["suspend"]}});
            merge(client, &target, spec).await?;
        }

        if stack::is_stack(&item.gvr) {
            restore_stack_status(client, &target, &item.saved, present).await?;
        }

        // On an exported copy of the PVC, the annotation would repeat the restore.
        if item.stage == Stage::Claims {
            merge(client, &target, json!({"metadata": {"annotations": {RESTORE_FROM: null}}}))
                .await?;
        }

        let owners = self.present_owners(&item.saved).await?;
        if !owners.is_empty() {
            merge(client, &target, json!({"metadata": {"ownerReferences": owners}})).await?;
        }
        restore_managers(client, &target, &item.saved).await
    }

    /// Returns the references to those owners that exist now. A copy has none outside its namespace.
    async fn present_owners(&self, saved: &Value) -> Result<Vec<Value>> {
        let mut references = Vec::new();
        for mut reference in meta::owners(saved).iter().cloned() {
            let Ok(kind) = self.session.kind_of(&reference).await else { continue };
            let name = meta::text(&reference, &["name"]);
            let target = self.session.target(kind, self.request.target(), name);

            if (kind.namespaced || !self.request.is_copy())
                && let Some(owner) = self.get(&target).await?
                && !meta::is_deleting(&owner)
            {
                meta::set(&mut reference, &["uid"], meta::uid(&owner));
                references.push(reference);
            }
        }
        Ok(references)
    }

    /// Returns the user to impersonate for a HelmChart, or `None` for other objects. A HelmChart runs with
    /// the rights of whoever writes it, and must not gain the administrator's.
    async fn chart_author(&self, item: &Item) -> Result<Option<Author>> {
        if item.gvr.group != helm::GROUP {
            return Ok(None);
        }

        // The groups of both impersonations would add up.
        ensure!(!self.session.is_impersonating, "it is written as its author, which --as prevents");
        let author =
            Author::decode(meta::text(&item.saved, &["metadata", "annotations", helm::AUTHOR]));
        author.map(Some).context("it has no recorded author, and would run with your rights")
    }
}

/// Returns whether the refusal of a Service is about its cluster IP.
///
/// The causes would miss a refusal by an admission policy or a webhook, which names the field only in its
/// text.
fn mentions_cluster_ip(refusal: &Status) -> bool {
    refusal.message.contains("spec.clusterIP")
}

/// Returns whether the refusal of a Service is about a node port, including `healthCheckNodePort`. It reads
/// the text for the same reason as [`mentions_cluster_ip`].
fn mentions_node_port(refusal: &Status) -> bool {
    refusal.message.to_lowercase().contains("nodeport")
}

fn impersonate(request: http::request::Builder, author: &Author) -> http::request::Builder {
    let mut request = request.header("impersonate-user", &author.name);
    for group in &author.groups {
        request = request.header("impersonate-group", group);
    }
    for (key, values) in &author.extra {
        for value in values {
            request = request.header(format!("impersonate-extra-{}", percent::encode(key)), value);
        }
    }
    request
}
