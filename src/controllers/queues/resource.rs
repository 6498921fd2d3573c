//! The Queue kind, and the controller that keeps its definition.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::client::{PatchKind, Target, WriteOptions};
use crate::model::predicates::Amounts;
use crate::object::quantity::Quantity;
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};
use crate::reconcile::change::Pass;
use crate::reconcile::definitions::Definition;
use crate::reconcile::informer::{CacheSync, Informer, Subscription};
use crate::reconcile::{self, Action, Controller, Object, ObjectKey, custom_kind};

pub(super) const DEFINITION_NAME: &str = "queues.scheduling.clusterd.io";
const DEFINITION: &str = include_str!("definition.json");
/// The delay before a deleted definition is created again, so that clients see the deletion.
const RECREATE_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Queue {
    pub(super) metadata: ObjectMeta,
    spec: Value,
    pub(super) status: Value,
}

custom_kind!(Queue, "scheduling.clusterd.io", "v1alpha1", "queues", ClusterResourceScope);

impl Queue {
    pub(super) fn weight(&self) -> u32 {
        self.spec["weight"].as_u64().and_then(|it| u32::try_from(it).ok()).unwrap_or(1)
    }

    pub(super) fn guarantee(&self) -> Amounts {
        parse_amounts(&self.spec["guarantee"])
    }

    pub(super) fn limit(&self) -> Amounts {
        parse_amounts(&self.spec["limit"])
    }
}

fn parse_amounts(map: &Value) -> Amounts {
    let parse = |(name, value): (&String, &Value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let quantity = Quantity::parse(&text).ok()?;
        Some((name.clone(), if name == "cpu" { quantity.millis() } else { quantity.units() }))
    };
    map.as_object().into_iter().flatten().filter_map(parse).collect()
}

/// Writes an amount as a quantity.
pub(super) fn format_amount(resource: &str, amount: i64) -> String {
    let is_bytes =
        matches!(resource, "memory" | "ephemeral-storage") || resource.starts_with("hugepages-");
    match resource {
        "cpu" => Quantity::from_millis(amount),
        _ if is_bytes && (amount % (1 << 20) == 0 || amount % 1_000_000 != 0) => {
            Quantity::from_bytes(amount)
        }
        _ => Quantity::from_units(amount),
    }
    .to_string()
}

/// Applies the definition when this master becomes the leader, and after the definition is deleted.
pub(super) struct DefinitionController {
    definitions: Informer<Definition>,
    is_applied: AtomicBool,
}

impl DefinitionController {
    pub(super) fn new(definitions: Informer<Definition>) -> Self {
        Self { definitions, is_applied: AtomicBool::new(false) }
    }
}

#[async_trait]
impl Controller for DefinitionController {
    fn name(&self) -> &'static str {
        "queue-definition"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.definitions.clone())]
    }

    fn watch(&self, queue: &reconcile::Queue<ObjectKey>) -> Vec<Subscription> {
        let queue = queue.clone();
        vec![self.definitions.subscribe_to_changes(move |event| {
            if event.new.is_none() {
                queue.add_after(ObjectKey::new("", DEFINITION_NAME), RECREATE_AFTER);
            }
        })]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![ObjectKey::new("", DEFINITION_NAME)]
    }

    async fn reconcile(&self, _: &ObjectKey, pass: &Pass) -> Result<Action> {
        if self.is_applied.load(Ordering::Relaxed) && !self.definitions.is_empty() {
            return Ok(Action::Await);
        }

        let definition: Value = serde_json::from_str(DEFINITION)
            .map_err(|error| Status::internal(format!("invalid Queue definition: {error}")))?;
        let target = Target::object(&Definition::gvr(), "", meta::name(&definition));
        let field_manager = "clusterd".to_owned();
        let options = WriteOptions { field_manager, force: true, ..WriteOptions::default() };
        pass.client().patch(&target, PatchKind::Apply, definition, &options).await?;

        self.is_applied.store(true, Ordering::Relaxed);
        Ok(Action::Await)
    }
}
