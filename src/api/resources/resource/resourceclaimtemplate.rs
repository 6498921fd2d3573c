//! The API strategy for ResourceClaimTemplate.

use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::defaulting::existing_map_mut;
use crate::api::resources::rules::FieldValidationRule;
use crate::api::resources::validate;

pub(in crate::api::resources) const RESOURCE_CLAIM_TEMPLATE: DeclarativeStrategy =
    DeclarativeStrategy {
        defaults: |object| {
            if let Some(spec) = existing_map_mut(object, &["spec", "spec"]) {
                super::default_claim(spec);
            }
        },
        create_rules: &[
            ("spec.spec", FieldValidationRule::Check(super::devices::validate_claim)),
            ("spec.metadata", FieldValidationRule::Check(validate::template_metadata)),
        ],
        immutable: &["spec"],
        returns_deleted: true,
        ..DeclarativeStrategy::DEFAULT
    };
