//! The API strategy for CSINode.

use std::collections::{HashMap, HashSet};

use super::strategy::StorageKindStrategy;
use crate::api::resources::columns::{AGE, CellSource, integer_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::{names, validate};

const NODE_ID_BYTES_MAX: usize = 256;

pub(in crate::api::resources) const CSI_NODE: StorageKindStrategy =
    StorageKindStrategy { update: validate_update, declared: DECLARED };

const DECLARED: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[("spec.drivers", FieldValidationRule::Check(validate_drivers))],
    unconditional: false,
    columns: &[integer_column("Drivers"), AGE],
    cells: &[CellSource::Count(&["spec", "drivers"]), CellSource::Age],
    ..DeclarativeStrategy::DEFAULT
};

fn validate_drivers(list: &Field, out: &mut Errors) {
    let mut seen = HashSet::new();
    for driver in list.items() {
        let name = driver.get("name");
        let id = driver.get("nodeID");
        super::validate_driver_name(&name, out);
        if !seen.insert(name.str_or_empty()) {
            out.push(name.duplicate());
        }

        validate::require_non_empty(&id, out);
        if id.str_or_empty().len() > NODE_ID_BYTES_MAX {
            out.push(id.invalid(format!("must be {NODE_ID_BYTES_MAX} characters or less")));
        }
        validate::non_negative(&driver.get("allocatable").get("count"), out);

        let keys = driver.get("topologyKeys");
        let mut seen = HashSet::new();
        // Upstream reports `topologyKeys` errors at the driver's field path, not the key's.
        for key in keys.items().map(|key| driver.named_child("", key.value())) {
            validate::require_non_empty(&key, out);
            if !seen.insert(key.str_or_empty()) {
                out.push(key.duplicate());
            }
            validate::string_format(&key, names::validate_qualified_name, out);
        }
    }
}

/// Validates a CSINode update: only `allocatable` may change in a registered driver's entry.
fn validate_update(new: &Field, old: &Field, out: &mut Errors) {
    let new = new.get("spec");
    let old = old.get("spec");
    let new = new.get("drivers");
    let old = old.get("drivers");

    let known: HashMap<_, _> =
        old.items().map(|it| (it.get("name").str_or_empty(), it.value())).collect();
    for driver in new.items() {
        let Some(before) = known.get(driver.get("name").str_or_empty()) else { continue };
        let same = |name: &str| validate::semantic_eq(driver.get(name).value(), &before[name]);
        if !same("nodeID") || !same("topologyKeys") {
            out.push(new.invalid_with_value(driver.value().clone(), validate::IMMUTABLE));
        }
    }
}
