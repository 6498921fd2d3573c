//! The API strategy for ResourceClaim.

use serde_json::json;

use super::super::columns::{AGE, Cell, col, list};
use super::super::declarative::DeclarativeStrategy;
use super::super::defaulting::child_mut;
use super::super::rules::Rule;
use crate::object::{Value, meta};

pub(in super::super) const RESOURCE_CLAIM: DeclarativeStrategy = DeclarativeStrategy {
    defaults: |object| {
        if let Some(spec) = child_mut(object, &["spec"]) {
            super::default_claim(spec);
        }
    },
    rules: &[("spec", Rule::Check(super::devices::validate_claim))],
    immutable: &["spec"],
    new_status: || Some(json!({})),
    columns: &[col("State"), AGE],
    cells: &[Cell::Computed(state), Cell::Age],
    ..DeclarativeStrategy::DEFAULT
};

fn state(object: &Value) -> Value {
    let mut states = Vec::new();
    let deleting = meta::is_deleting(object);
    if deleting {
        states.push("deleted");
    }
    if meta::at(object, &["status", "allocation"]).is_some() {
        states.push("allocated");
        if !list(object, &["status", "reservedFor"]).is_empty() {
            states.push("reserved");
        }
    } else if !deleting {
        states.push("pending");
    }
    states.join(",").into()
}
