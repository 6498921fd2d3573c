//! The API strategy for DeviceClass.

use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::rules::FieldValidationRule;

pub(in crate::api::resources) const DEVICE_CLASS: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[("spec", FieldValidationRule::Check(super::devices::validate_class))],
    generation: true,
    returns_deleted: true,
    ..DeclarativeStrategy::DEFAULT
};
