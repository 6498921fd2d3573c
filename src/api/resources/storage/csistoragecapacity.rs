//! CSIStorageCapacity.

use super::super::columns::{CREATED_AT, Cell};
use super::super::declarative::Declared;
use super::super::rules::Rule;

/// The CSIStorageCapacity's strategy.
pub(in super::super) const CSI_STORAGE_CAPACITY: Declared = Declared {
    rules: &[
        ("nodeTopology", Rule::Selector),
        ("storageClassName", Rule::Check(super::object_name)),
        ("capacity", Rule::Amount),
    ],
    immutable: &["nodeTopology", "storageClassName"],
    unconditional: false,
    columns: &[CREATED_AT],
    cells: &[Cell::CREATED_AT],
    ..Declared::NONE
};
