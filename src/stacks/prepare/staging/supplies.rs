//! Gives a copy's namespace what the original's pods use besides their project and their data.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::json;

use super::{Source, refuse};
use crate::client::{PatchKind, Target, WriteOptions};
use crate::compose::record::Record;
use crate::model::shared_images::{RBAC_GROUP, RBAC_RESOURCE};
use crate::reconcile::Object;
use crate::stacks::error::{Error, Result};
use crate::stacks::objects::{Kind, PVC, SECRET};
use crate::stacks::prepare::Preparation;

/// The ServiceAccount whose pull secrets a stack's pods get.
const ACCOUNT: &str = "default";

impl Preparation<'_> {
    /// Copies the external secrets and configs, and the credentials for registries.
    pub(super) async fn copy_secrets(&self, source: &Source, record: &Record) -> Result<()> {
        for external in record.external.iter().filter(|external| external.kind != PVC.name) {
            self.copy_object(source, &external.kind, &external.name).await?;
        }

        let scope = self.scope();
        let theirs = scope.get::<ServiceAccount>(&source.author.scope.namespace, ACCOUNT).await?;
        let wanted = theirs.and_then(|account| account.image_pull_secrets).unwrap_or_default();
        if wanted.is_empty() {
            return Ok(());
        }

        let own = scope.get::<ServiceAccount>(&scope.namespace, ACCOUNT).await?;
        let own = own.ok_or_else(|| Error::passing("waiting for the ServiceAccount".to_owned()))?;
        let mut references = own.image_pull_secrets.clone().unwrap_or_default();
        for reference in wanted {
            self.copy_object(source, SECRET.name, &reference.name).await?;
            if !references.contains(&reference) {
                references.push(reference);
            }
        }

        let patch = json!({"imagePullSecrets": references});
        let target = own.target();
        let options = WriteOptions::default();
        let patched = self.author.client().patch(&target, PatchKind::Merge, patch, &options).await;
        patched.map(drop).map_err(|status| Error::of_request("cannot add the pull secrets", status))
    }

    /// Copies a Secret or a ConfigMap, which then goes with the Stack. One that the user has put in the
    /// copy's namespace stays as it is.
    async fn copy_object(&self, source: &Source, kind: &str, name: &str) -> Result<()> {
        let mut object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}});
        let Some(gvr) = Kind::of(&object).map(|kind| kind.gvr()) else { return Ok(()) };
        let Some(theirs) = source.author.get(&object).await? else { return Ok(()) };

        for field in ["type", "data", "binaryData"] {
            if let Some(value) = theirs.get(field) {
                object[field] = value.clone();
            }
        }
        let mut owner = self.stack.owner_reference();
        owner.block_owner_deletion = None;
        object["metadata"]["ownerReferences"] = json!([owner]);

        let target = Target::all(&gvr, &self.scope().namespace);
        match self.author.client().create(&target, object, &WriteOptions::default()).await {
            Err(status) if !status.is_already_exists() => {
                Err(Error::of_request(&format!("cannot copy the {kind} {name}"), status))
            }
            _ => Ok(()),
        }
    }

    /// Lets the copy's namespace use the images that were pushed to the original's.
    pub(super) async fn share_images(&self, source: &Source) -> Result<()> {
        let pushed = source.record.pins().map(|pin| pin.pushed.clone());
        let ids = BTreeSet::from_iter(pushed.filter(|id| !id.is_empty()));
        if ids.is_empty() {
            return Ok(());
        }

        let scope = self.scope();
        if !self.author.may("create", RBAC_GROUP, RBAC_RESOURCE).await? {
            return refuse(format!(
                "the stack runs pushed images, so you must be allowed to push images to the \
                 namespace {}",
                scope.namespace
            ));
        }
        let from = &source.author.scope.namespace;
        let shared = scope.context.pushed_images.share(from, &scope.namespace, &ids).await;
        shared.map_err(|status| Error::of_request("cannot copy the pushed images", status))
    }
}
