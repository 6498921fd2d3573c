//! The API strategy for CSIStorageCapacity.

use super::super::columns::{CREATED_AT, CellSource};
use super::super::declarative::DeclarativeStrategy;
use super::super::rules::FieldValidationRule;

pub(in super::super) const CSI_STORAGE_CAPACITY: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("nodeTopology", FieldValidationRule::Selector),
        ("storageClassName", FieldValidationRule::Check(super::validate_object_name)),
        ("capacity", FieldValidationRule::Quantity),
    ],
    immutable: &["nodeTopology", "storageClassName"],
    unconditional: false,
    columns: &[CREATED_AT],
    cells: &[CellSource::CREATED_AT],
    ..DeclarativeStrategy::DEFAULT
};
