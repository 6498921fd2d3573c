//! The API strategy for ResourceClaimTemplate.

use super::super::declarative::DeclarativeStrategy;
use super::super::defaulting::existing_map_mut;
use super::super::rules::FieldValidationRule;
use super::super::validate;

pub(in super::super) const RESOURCE_CLAIM_TEMPLATE: DeclarativeStrategy = DeclarativeStrategy {
    defaults: |object| {
        if let Some(spec) = existing_map_mut(object, &["spec", "spec"]) {
            super::default_claim(spec);
        }
    },
    rules: &[
        ("spec.spec", FieldValidationRule::Check(super::devices::validate_claim)),
        ("spec.metadata", FieldValidationRule::Check(validate::template_metadata)),
    ],
    immutable: &["spec"],
    ..DeclarativeStrategy::DEFAULT
};
