//! The API strategy for DeviceClass.

use super::super::declarative::DeclarativeStrategy;
use super::super::rules::FieldValidationRule;

pub(in super::super) const DEVICE_CLASS: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[("spec", FieldValidationRule::Check(super::devices::validate_class))],
    generation: true,
    ..DeclarativeStrategy::DEFAULT
};
