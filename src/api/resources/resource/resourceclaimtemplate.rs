//! ResourceClaimTemplate.

use super::super::declarative::Declared;
use super::super::defaulting::child_mut;
use super::super::rules::Rule;
use super::super::validate;

/// The ResourceClaimTemplate's strategy.
pub(in super::super) const RESOURCE_CLAIM_TEMPLATE: Declared = Declared {
    defaults: |object| {
        if let Some(spec) = child_mut(object, &["spec", "spec"]) {
            super::default_claim(spec);
        }
    },
    rules: &[
        ("spec.spec", Rule::Check(super::devices::claim)),
        ("spec.metadata", Rule::Check(validate::template_metadata)),
    ],
    immutable: &["spec"],
    ..Declared::NONE
};
