//! Finds a stack's Stack object and writes requests into it, with the rights of a client.

use k8s_openapi::api::core::v1::{Namespace, Secret};
use serde::Serialize;
use serde_json::json;

use super::kind::{RESTORING, Stack, StackSpec, Stage, object_names};
use super::parts::{self, LEFT_BY, Parts, PartsError, REFERENCE};
use crate::client::{Client, ListOptions, PatchKind, Target, WriteOptions};
use crate::object::stack::{FIELD_MANAGER, SINGLE_USE_FLAGS};
use crate::object::{Status, Value, meta, status};
use crate::reconcile::Object;
use crate::stdx::ids;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error(
        "a restore of this stack has not finished; run `ctl restore namespace` again, or remove \
         the stack"
    )]
    Restoring,
    #[error("cannot store the project's private values")]
    Storing(#[source] Status),
    #[error(transparent)]
    Parts(#[from] PartsError),
    #[error(transparent)]
    Api(#[from] Status),
}

/// Whether the controller has prepared the Stack's spec. A project that is still being prepared is about to
/// become the stack's, and an edit of the revision before it would undo that project.
pub(crate) fn has_no_pending_request(stack: &Stack) -> bool {
    let is_preparing =
        stack.status.deployment.as_ref().is_some_and(|rollout| rollout.stage == Stage::Preparing);
    stack.status.observed_generation == stack.generation()
        && !is_preparing
        && !stack.status.is_operating()
}

/// One stack, as a client sees it.
#[derive(Clone, Copy)]
pub(crate) struct Requests<'a> {
    pub client: &'a dyn Client,
    pub name: &'a str,
    pub namespace: &'a str,
}

impl Requests<'_> {
    pub(crate) fn collection(&self) -> Target {
        Target::all(&Stack::gvr(), self.namespace)
    }

    /// Returns the Stack, if there is one, and the revision of the list.
    pub(crate) async fn list(&self) -> status::Result<(Option<Stack>, u64)> {
        let listed = self.client.list(&self.collection(), &ListOptions::default()).await?;
        let names = object_names(self.name);

        for json in &listed.items {
            let stack = Stack::from_json(json).map_err(Status::internal)?;
            if stack.stack_name() == self.name && names.iter().any(|name| name == stack.name()) {
                return Ok((Some(stack), listed.resource_version));
            }
        }
        Ok((None, listed.resource_version))
    }

    pub(crate) async fn find(&self) -> status::Result<Option<Stack>> {
        Ok(self.list().await?.0)
    }

    /// Creates the stack's namespace if it is known to be absent.
    pub(crate) async fn create_namespace(&self) -> status::Result<()> {
        let target = Target::object(&Namespace::gvr(), "", self.namespace);

        // A user who may not read namespaces can still deploy to their own.
        if self.client.get(&target).await.is_err_and(|status| status.is_not_found()) {
            let options =
                WriteOptions { field_manager: FIELD_MANAGER.to_owned(), ..WriteOptions::default() };
            self.client.apply(&target, &namespace_manifest(self.namespace), &options).await?;
        }
        Ok(())
    }

    /// Creates the Stack without a spec. If somebody else has just done so, it returns that Stack.
    pub(crate) async fn create(&self) -> status::Result<Stack> {
        for name in object_names(self.name) {
            let manifest = Stack::new(self.namespace, &name, self.name).to_manifest();
            match self.client.create(&self.collection(), manifest, &WriteOptions::default()).await {
                Err(status) if status.is_already_exists() => {}
                created => return Stack::from_value(created?).map_err(Status::internal),
            }
            if let Some(stack) = self.find().await? {
                return Ok(stack);
            }
        }

        let text = "other stacks have the names that this stack's object can have";
        Err(Status::failure(409, "AlreadyExists", text))
    }

    /// Stores private data for the next spec of a Stack.
    pub(crate) async fn store(
        &self,
        stack: &Stack,
        data: &(impl Serialize + Sync),
    ) -> Result<Parts, RequestError> {
        let (parts, secrets) = parts::pack(stack.name(), stack.generation() + 1, data)?;
        self.create_secrets(secrets).await?;
        Ok(parts)
    }

    /// Returns the private data of the Stack's present spec, if a new `spec` with `data` only repeats that.
    /// Those Secrets stay until the spec changes, and [`Self::submit`] notices such a change.
    pub(crate) async fn stored_already(
        &self,
        stack: &Stack,
        spec: &StackSpec,
        data: &(impl Serialize + Sync),
    ) -> Option<Parts> {
        let parts = stack.spec.private_data.clone()?;
        let request = stack.spec.request.clone();
        let repeated = StackSpec { request, private_data: Some(parts.clone()), ..spec.clone() };
        if repeated != stack.spec {
            return None;
        }

        let flags = json!(StackSpec { project: None, ..repeated });
        if SINGLE_USE_FLAGS.iter().any(|flag| flags[*flag] == true) {
            return None;
        }
        let stored: Value = parts.read(self.client, self.namespace).await.ok()?;
        (stored == serde_json::to_value(data).ok()?).then_some(parts)
    }

    /// Creates the Secrets that [`parts::pack`] has returned.
    pub(crate) async fn create_secrets(&self, secrets: Vec<Secret>) -> Result<(), RequestError> {
        let target = Target::all(&Secret::gvr(), self.namespace);
        let options = WriteOptions::default();
        for secret in secrets {
            let created = self.client.create(&target, secret.to_value(), &options).await;
            created.map_err(RequestError::Storing)?;
        }
        Ok(())
    }

    /// Replaces the spec, whose private data must have been stored, and returns the new Stack. Returns `None`
    /// if somebody else has replaced it since `stack` was read, because the spec may depend on that one.
    pub(crate) async fn submit(
        &self,
        stack: &Stack,
        mut spec: StackSpec,
    ) -> Result<Option<Stack>, RequestError> {
        if stack.annotation(RESTORING).is_some() {
            return Err(RequestError::Restoring);
        }

        spec.request = ids::suffix(10);
        let patch = json!([
            {"op": "test", "path": "/metadata/uid", "value": stack.uid()},
            {"op": "test", "path": "/metadata/generation", "value": stack.generation()},
            {"op": "add", "path": "/spec", "value": spec},
        ]);
        let options = WriteOptions::default();
        let status =
            match self.client.patch(&stack.target(), PatchKind::Json, patch, &options).await {
                Ok(written) => {
                    return Ok(Some(Stack::from_value(written).map_err(Status::internal)?));
                }
                Err(status) => status,
            };

        let is_unchanged = |latest: &Stack| {
            latest.uid() == stack.uid() && latest.generation() == stack.generation()
        };
        match self.find().await {
            // The write may have succeeded although its answer was lost.
            Ok(Some(latest)) if latest.spec.request == spec.request => Ok(Some(latest)),
            Ok(Some(latest)) if is_unchanged(&latest) => Err(status.into()),
            Ok(_) => Ok(None),
            Err(_) => Err(status.into()),
        }
    }

    /// Returns the private data that a removed stack of this name has left with its PVCs.
    pub(crate) async fn left_behind(&self) -> status::Result<Option<Parts>> {
        let label_selector = format!("{LEFT_BY}={}", self.name);
        let options = ListOptions { label_selector, ..ListOptions::default() };
        let listed =
            self.client.list(&Target::all(&Secret::gvr(), self.namespace), &options).await?;

        Ok(listed.items.iter().find_map(|json| {
            let secret: Value = serde_json::from_slice(json).ok()?;
            serde_json::from_str(meta::text(&secret, &["metadata", "annotations", REFERENCE])).ok()
        }))
    }
}

pub(crate) fn namespace_manifest(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
}
