//! The API strategy for ResourceClaim.

use serde_json::json;

use crate::api::resources::columns::{AGE, CellSource, list_at, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::defaulting::existing_map_mut;
use crate::api::resources::rules::FieldValidationRule;
use crate::object::{Value, meta};

pub(in crate::api::resources) const RESOURCE_CLAIM: DeclarativeStrategy = DeclarativeStrategy {
    defaults: |object| {
        if let Some(spec) = existing_map_mut(object, &["spec"]) {
            super::default_claim(spec);
        }
    },
    create_rules: &[("spec", FieldValidationRule::Check(super::devices::validate_claim))],
    prepare_status: super::claim_status::prepare,
    validate_status: super::claim_status::validate_update,
    immutable: &["spec"],
    new_status: || Some(json!({})),
    columns: &[string_column("State"), AGE],
    cells: &[CellSource::Computed(state_cell), CellSource::Age],
    returns_deleted: true,
    ..DeclarativeStrategy::DEFAULT
};

fn state_cell(object: &Value) -> Value {
    let mut states = Vec::new();
    let deleting = meta::is_deleting(object);
    if deleting {
        states.push("deleted");
    }
    if meta::at(object, &["status", "allocation"]).is_some() {
        states.push("allocated");
        if !list_at(object, &["status", "reservedFor"]).is_empty() {
            states.push("reserved");
        }
    } else if !deleting {
        states.push("pending");
    }
    states.join(",").into()
}
