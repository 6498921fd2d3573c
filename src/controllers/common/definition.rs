//! Keeps the CustomResourceDefinition of one of clusterd's own kinds installed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;

use crate::client::{PatchKind, Target, WriteOptions};
use crate::object::Value;
use crate::object::status::{Result, Status};
use crate::reconcile::change::Pass;
use crate::reconcile::definitions::Definition;
use crate::reconcile::informer::{CacheSync, Informer, Informers, Subscription};
use crate::reconcile::{self, Action, Controller, Object, ObjectKey};
use crate::stdx::tasks::Tasks;

/// The delay before a deleted definition is created again, so that clients see the deletion.
const RECREATE_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub struct OwnKind {
    /// The name of its [`DefinitionController`].
    pub controller: &'static str,
    /// `PLURAL.GROUP`.
    pub name: &'static str,
    /// The definition as JSON.
    pub definition: &'static str,
}

/// Applies the definition when this master becomes the leader, and after the definition is deleted.
pub struct DefinitionController {
    kind: OwnKind,
    definitions: Informer<Definition>,
    is_applied: AtomicBool,
}

impl DefinitionController {
    pub fn new(kind: OwnKind, informers: &Informers, tasks: &Tasks) -> Self {
        let definitions = Definition::watch(tasks, informers.client(), kind.name);
        Self { kind, definitions, is_applied: AtomicBool::new(false) }
    }
}

#[async_trait]
impl Controller for DefinitionController {
    #[allow(clippy::misnamed_getters, reason = "`kind.name` is the name of the definition")]
    fn name(&self) -> &'static str {
        self.kind.controller
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.definitions.clone())]
    }

    fn watch(&self, queue: &reconcile::Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        let name = self.kind.name;
        vec![self.definitions.subscribe_to_changes(move |event| {
            if event.new.is_none() {
                queue.add_after(ObjectKey::new("", name), RECREATE_AFTER);
            }
        })]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![ObjectKey::new("", self.kind.name)]
    }

    async fn reconcile(&self, _: &ObjectKey, pass: &Pass) -> Result<Action> {
        if self.is_applied.load(Ordering::Relaxed) && !self.definitions.is_empty() {
            return Ok(Action::Await);
        }

        let definition: Value = serde_json::from_str(self.kind.definition)
            .map_err(|error| Status::internal(format!("invalid definition: {error}")))?;
        let target = Target::object(&Definition::gvr(), "", self.kind.name);
        let field_manager = "clusterd".to_owned();
        let options = WriteOptions { field_manager, force: true, ..WriteOptions::default() };
        pass.client().patch(&target, PatchKind::Apply, definition, &options).await?;

        self.is_applied.store(true, Ordering::Relaxed);
        Ok(Action::Await)
    }
}
