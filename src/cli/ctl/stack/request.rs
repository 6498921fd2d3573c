//! Finds, writes and watches the Stack object of a stack.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use tokio::time::Instant;

use super::objects::{POLL_INTERVAL, Stack};
use crate::cli::ctl::output::{self, notice};
use crate::client::error::is_retryable;
use crate::client::{Client, ListOptions, PatchKind, Target, Watch, WatchEvent, WriteOptions};
use crate::compose::submission::PrivateData;
use crate::model::stack::kind::{RESTORING, Stack as StackObject, StackSpec, object_names};
use crate::model::stack::parts;
use crate::object::stack::REMOVAL_FAILED;
use crate::object::{Status, status};
use crate::reconcile::Object;
use crate::stdx::ids;

/// A master installs the definition of Stack a moment after its start.
const DEFINITION_WAIT: Duration = Duration::from_secs(10);
/// How long a client waits for a cluster that has stopped answering.
const RECONNECT_WAIT: Duration = Duration::from_secs(120);
/// How long the controller may take to look at a Stack.
const CONTROLLER_WAIT: Duration = Duration::from_secs(60);

impl Stack<'_> {
    fn collection(&self) -> Target {
        Target::all(&StackObject::gvr(), self.namespace)
    }

    /// Returns the Stack, if there is one, and the revision of the list.
    async fn list_object(&self) -> status::Result<(Option<StackObject>, u64)> {
        let listed = self.session.http.list(&self.collection(), &ListOptions::default()).await?;
        let all =
            listed.items.iter().map(|json| StackObject::from_json(json).map_err(Status::internal));
        let all = all.collect::<status::Result<Vec<_>>>()?;

        let names = object_names(self.name);
        let is_own = |stack: &StackObject| {
            stack.stack_name() == self.name && names.iter().any(|name| name == stack.name())
        };
        Ok((all.into_iter().find(is_own), listed.resource_version))
    }

    pub(super) async fn find(&self) -> Result<Option<StackObject>> {
        let started = Instant::now();
        loop {
            match self.list_object().await {
                Err(status) if status.is_not_found() && started.elapsed() < DEFINITION_WAIT => {}
                Err(status) if status.is_not_found() => {
                    bail!(
                        "this cluster has no Stack objects; upgrade it, or use the client of its release"
                    )
                }
                listed => return Ok(listed?.0),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the Stack, which is created without a spec if there is none. One that is being removed is
    /// waited for.
    pub(super) async fn find_or_create(&self) -> Result<StackObject> {
        for name in object_names(self.name) {
            match self.find().await? {
                Some(stack) if stack.is_deleting() => {
                    output::print("waiting until the stack has been removed\n")?;
                    self.wait_until_removed(&stack).await?;
                }
                Some(stack) => return Ok(stack),
                None => {}
            }

            let manifest = StackObject::new(self.namespace, &name, self.name).to_manifest();
            match self
                .session
                .http
                .create(&self.collection(), manifest, &WriteOptions::default())
                .await
            {
                Err(status) if status.is_already_exists() => {}
                created => return Ok(StackObject::from_value(created?)?),
            }
        }
        self.find().await?.context("other stacks have the names that this stack's object can have")
    }

    /// Returns the Stack once the controller has taken it over, for a command that needs its history.
    pub(super) async fn find_with_history(&self) -> Result<StackObject> {
        let Self { name, namespace, .. } = self;
        let stack = match self.find().await? {
            Some(stack) if stack.status.observed_generation > 0 => return Ok(stack),
            Some(stack) => stack,
            None if self.list(&super::objects::WORKLOADS).await?.is_empty() => {
                bail!("there is no stack {name:?} in the namespace {namespace}")
            }
            None => self.find_or_create().await?,
        };

        let observed = self.wait_for(&stack, |stack| stack.status.observed_generation > 0);
        let observed = tokio::time::timeout(CONTROLLER_WAIT, observed).await;
        observed.context("the stack controller does not answer; see `clusterd ctl status`")?
    }

    /// Replaces the spec, and returns the new Stack. Returns `None` if somebody else has replaced it since
    /// `stack` was read, because the spec may have been derived from that one.
    pub(super) async fn submit(
        &self,
        stack: &StackObject,
        mut spec: StackSpec,
        data: Option<&PrivateData>,
    ) -> Result<Option<StackObject>> {
        ensure!(
            stack.annotation(RESTORING).is_none(),
            "a restore of this stack has not finished; run `ctl restore namespace` again, or remove the stack"
        );

        let http = &self.session.http;
        let options = WriteOptions::default();
        if let Some(data) = data {
            spec.private_data = Some(self.store(stack, data).await?);
        }

        spec.request = ids::suffix(10);
        let patch = json!([
            {"op": "test", "path": "/metadata/uid", "value": stack.uid()},
            {"op": "test", "path": "/metadata/generation", "value": stack.generation()},
            {"op": "add", "path": "/spec", "value": spec},
        ]);
        match http.patch(&stack.target(), PatchKind::Json, patch, &options).await {
            Ok(submitted) => Ok(Some(StackObject::from_value(submitted)?)),
            Err(status) => match self.list_object().await.map(|(latest, _)| latest) {
                // The write may have succeeded although its answer was lost.
                Ok(Some(latest)) if latest.spec.request == spec.request => Ok(Some(latest)),
                Ok(Some(latest))
                    if latest.uid() == stack.uid() && latest.generation() == stack.generation() =>
                {
                    Err(status.into())
                }
                Ok(_) => Ok(None),
                Err(_) => Err(status.into()),
            },
        }
    }

    /// Stores private data for the next spec of a Stack.
    pub(super) async fn store(
        &self,
        stack: &StackObject,
        data: &impl serde::Serialize,
    ) -> Result<parts::Parts> {
        let (parts, secrets) = parts::pack(stack.name(), stack.generation() + 1, data)?;
        let target = Target::all(&Secret::gvr(), self.namespace);
        for secret in secrets {
            let created = self
                .session
                .http
                .create(&target, secret.to_value(), &WriteOptions::default())
                .await;
            created.context("cannot store the project's private values")?;
        }
        Ok(parts)
    }

    pub(super) fn watch<'a>(&'a self, stack: &'a StackObject) -> Updates<'a> {
        Updates { stack: self, object: stack, watch: None }
    }

    pub(super) async fn wait_for(
        &self,
        stack: &StackObject,
        is_reached: fn(&StackObject) -> bool,
    ) -> Result<StackObject> {
        let mut updates = self.watch(stack);
        loop {
            let latest = updates.next().await?.context("the stack has been removed")?;
            if is_reached(&latest) {
                return Ok(latest);
            }
        }
    }

    pub(super) async fn wait_until_removed(&self, stack: &StackObject) -> Result<()> {
        let mut updates = self.watch(stack);
        while let Some(StackObject { status, .. }) = updates.next().await? {
            let reason = status.conditions.first().map_or("", |condition| &condition.message);
            if status.state == REMOVAL_FAILED {
                bail!(
                    "cannot remove the stack: {reason}; a user with more rights can run `stack rm` again"
                );
            }
        }
        Ok(())
    }
}

/// The states of one Stack object, also across a restart of the cluster.
pub(super) struct Updates<'a> {
    stack: &'a Stack<'a>,
    object: &'a StackObject,
    watch: Option<Watch>,
}

impl Updates<'_> {
    /// Returns the present state at first, and then each later one. Returns `None` once the Stack is gone.
    pub(super) async fn next(&mut self) -> Result<Option<StackObject>> {
        let mut failing_since = None;
        loop {
            let status = match self.try_next().await {
                Ok(latest) => return Ok(latest.filter(|latest| latest.uid() == self.object.uid())),
                Err(status) => status,
            };

            self.watch = None;
            if failing_since.is_none() && !status.is_expired() {
                notice!("Reconnecting, because: {}", status.message);
            }
            let since = failing_since.get_or_insert_with(Instant::now);
            if !(is_retryable(&status) || status.is_expired()) || since.elapsed() > RECONNECT_WAIT {
                return Err(status)
                    .context("cannot follow the stack, which the cluster goes on with");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn try_next(&mut self) -> status::Result<Option<StackObject>> {
        while let Some(watch) = &mut self.watch {
            match watch.next().await.transpose()? {
                Some(WatchEvent::Added(json) | WatchEvent::Modified(json)) => {
                    return StackObject::from_json(&json).map(Some).map_err(Status::internal);
                }
                Some(WatchEvent::Deleted(_)) => return Ok(None),
                Some(WatchEvent::Bookmark { .. }) => {}
                None => self.watch = None,
            }
        }

        let (latest, revision) = self.stack.list_object().await?;
        let options = ListOptions {
            field_selector: format!("metadata.name={}", self.object.name()),
            resource_version: revision.to_string(),
            ..ListOptions::default()
        };
        self.watch = Some(self.stack.session.http.watch(&self.stack.collection(), &options).await?);
        Ok(latest)
    }
}
