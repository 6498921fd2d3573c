//! The API strategy for CSIStorageCapacity.

use crate::api::resources::columns::{CREATED_AT, CellSource};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::rules::FieldValidationRule;

pub(in crate::api::resources) const CSI_STORAGE_CAPACITY: DeclarativeStrategy =
    DeclarativeStrategy {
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
