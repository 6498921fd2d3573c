//! VolumeAttributesClass.

use super::super::columns::{AGE, Cell, col};
use super::super::declarative::Declared;
use super::super::field::{Errors, Field};
use super::super::rules::Rule;
use super::strategy::StorageKind;

/// The VolumeAttributesClass's strategy.
pub(in super::super) const VOLUME_ATTRIBUTES_CLASS: StorageKind =
    StorageKind { update, declared: DECLARED };

const DECLARED: Declared = Declared {
    rules: &[
        ("driverName", Rule::Check(super::provisioner)),
        ("parameters", Rule::Check(parameters)),
    ],
    columns: &[col("DriverName"), AGE],
    cells: &[Cell::Text(&["driverName"]), Cell::Age],
    ..Declared::NONE
};

fn parameters(field: &Field, out: &mut Errors) {
    super::parameters(field, out);
    if field.is_empty() {
        out.push(field.required("must contain at least one key/value pair"));
    }
}

fn update(new: &Field, old: &Field, out: &mut Errors) {
    for name in ["driverName", "parameters"] {
        if new.get(name).value() != old.get(name).value() {
            out.push(new.get(name).forbidden(format!("updates to {name} are forbidden.")));
        }
    }
}
