//! The API strategy for VolumeAttributesClass.

use super::strategy::StorageKindStrategy;
use crate::api::resources::columns::{AGE, CellSource, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;

pub(in crate::api::resources) const VOLUME_ATTRIBUTES_CLASS: StorageKindStrategy =
    StorageKindStrategy { update: validate_update, declared: DECLARED };

const DECLARED: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("driverName", FieldValidationRule::Check(super::validate_provisioner)),
        ("parameters", FieldValidationRule::Check(validate_parameters)),
    ],
    columns: &[string_column("DriverName"), AGE],
    cells: &[CellSource::Text(&["driverName"]), CellSource::Age],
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
