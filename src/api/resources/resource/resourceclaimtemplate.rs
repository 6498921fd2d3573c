//! The API strategy for ResourceClaimTemplate.

use super::super::declarative::DeclarativeStrategy;
use super::super::defaulting::child_mut;
use super::super::rules::Rule;
use super::super::validate;

pub(in super::super) const RESOURCE_CLAIM_TEMPLATE: DeclarativeStrategy = DeclarativeStrategy {
    defaults: |object| {
        if let Some(spec) = child_mut(object, &["spec", "spec"]) {
            super::default_claim(spec);
        }
    },
    rules: &[
        ("spec.spec", Rule::Check(super::devices::validate_claim)),
        ("spec.metadata", Rule::Check(validate::template_metadata)),
    ],
    immutable: &["spec"],
    ..DeclarativeStrategy::DEFAULT
};
