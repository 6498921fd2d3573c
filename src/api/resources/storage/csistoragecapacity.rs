//! The API strategy for CSIStorageCapacity.

use super::super::columns::{CREATED_AT, Cell};
use super::super::declarative::DeclarativeStrategy;
use super::super::rules::Rule;

pub(in super::super) const CSI_STORAGE_CAPACITY: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("nodeTopology", Rule::Selector),
        ("storageClassName", Rule::Check(super::validate_object_name)),
        ("capacity", Rule::Quantity),
    ],
    immutable: &["nodeTopology", "storageClassName"],
    unconditional: false,
    columns: &[CREATED_AT],
    cells: &[Cell::CREATED_AT],
    ..DeclarativeStrategy::DEFAULT
};
