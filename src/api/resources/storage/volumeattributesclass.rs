//! The API strategy for VolumeAttributesClass.

use super::super::columns::{AGE, Cell, col};
use super::super::declarative::DeclarativeStrategy;
use super::super::field::{Errors, Field};
use super::super::rules::Rule;
use super::strategy::StorageKind;

pub(in super::super) const VOLUME_ATTRIBUTES_CLASS: StorageKind =
    StorageKind { update: validate_update, declared: DECLARED };

const DECLARED: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("driverName", Rule::Check(super::validate_provisioner)),
        ("parameters", Rule::Check(validate_parameters)),
    ],
    columns: &[col("DriverName"), AGE],
    cells: &[Cell::Text(&["driverName"]), Cell::Age],
    ..DeclarativeStrategy::DEFAULT
};

fn validate_parameters(field: &Field, out: &mut Errors) {
    super::validate_parameters(field, out);
    if field.is_empty() {
        out.push(field.required("must contain at least one key/value pair"));
    }
}

fn validate_update(new: &Field, old: &Field, out: &mut Errors) {
    for name in ["driverName", "parameters"] {
        if new.get(name).value() != old.get(name).value() {
            out.push(new.get(name).forbidden(format!("updates to {name} are forbidden.")));
        }
    }
}
