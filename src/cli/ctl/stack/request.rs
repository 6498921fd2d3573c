//! Finds, writes and watches the Stack object of a stack.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::StreamExt;
use tokio::time::Instant;

use super::objects::{POLL_INTERVAL, Stack};
use crate::cli::ctl::output::{self, notice};
use crate::client::error::is_retryable;
use crate::client::{ListOptions, Watch, WatchEvent};
use crate::compose::submission::PrivateData;
use crate::model::stack::kind::{Stack as StackObject, StackSpec};
use crate::model::stack::parts::Parts;
use crate::model::stack::requests::Requests;
use crate::object::stack::REMOVAL_FAILED;
use crate::object::{Status, status};
use crate::reconcile::Object;

/// A master installs the definition of Stack a moment after its start.
const DEFINITION_WAIT: Duration = Duration::from_secs(10);
/// How long a client waits for a cluster that has stopped answering.
const RECONNECT_WAIT: Duration = Duration::from_secs(120);
/// How long the controller may take to look at a Stack.
const CONTROLLER_WAIT: Duration = Duration::from_secs(60);

impl Stack<'_> {
    pub(super) fn requests(&self) -> Requests<'_> {
        Requests { client: &self.session.http, name: self.name, namespace: self.namespace }
    }

    pub(super) async fn find(&self) -> Result<Option<StackObject>> {
        let started = Instant::now();
        loop {
            match self.requests().find().await {
                Err(status) if status.is_not_found() && started.elapsed() < DEFINITION_WAIT => {}
                Err(status) if status.is_not_found() => {
                    bail!(
                        "this cluster has no Stack objects; upgrade it, or use the client of its release"
                    )
                }
                found => return Ok(found?),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the Stack, which is created without a spec if there is none. One that is being removed is
    /// waited for.
    pub(super) async fn find_or_create(&self) -> Result<StackObject> {
        match self.find().await? {
            Some(stack) if stack.is_deleting() => {
                output::print("waiting until the stack has been removed\n")?;
                self.wait_until_removed(&stack).await?;
            }
            Some(stack) => return Ok(stack),
            None => {}
        }
        Ok(self.requests().create().await?)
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
        if let Some(data) = data {
            let stored = self.requests().stored_already(stack, &spec, data).await;
            spec.private_data = Some(match stored {
                Some(parts) => parts,
                None => self.store(stack, data).await?,
            });
        }
        Ok(self.requests().submit(stack, spec).await?)
    }

    /// Stores private data for the next spec of a Stack.
    pub(super) async fn store(
        &self,
        stack: &StackObject,
        data: &(impl serde::Serialize + Sync),
    ) -> Result<Parts> {
        Ok(self.requests().store(stack, data).await?)
    }

    pub(super) fn watch<'a>(&'a self, stack: &'a StackObject) -> Updates<'a> {
        Updates { stack: self, object: stack, watch: None }
    }

    pub(super) async fn wait_for(
        &self,
        stack: &StackObject,
        is_reached: impl Fn(&StackObject) -> bool,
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

        let requests = self.stack.requests();
        let (latest, revision) = requests.list().await?;
        let options = ListOptions {
            field_selector: format!("metadata.name={}", self.object.name()),
            resource_version: revision.to_string(),
            ..ListOptions::default()
        };
        self.watch = Some(requests.client.watch(&requests.collection(), &options).await?);
        Ok(latest)
    }
}
