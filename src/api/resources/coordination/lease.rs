//! The API strategy for Lease.

use crate::api::resources::columns::{AGE, CellSource, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;

pub(in crate::api::resources) const LEASE: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("spec.leaseDurationSeconds", FieldValidationRule::Check(validate_duration)),
        ("spec.leaseTransitions", FieldValidationRule::NonNegative),
        ("spec", FieldValidationRule::Check(validate_preferred_holder)),
    ],
    create_on_update: true,
    unconditional: false,
    // Every node renews its Lease every ten seconds, so batch Lease updates into one fsync.
    patient_updates: true,
    columns: &[string_column("Holder"), AGE],
    cells: &[CellSource::Text(&["spec", "holderIdentity"]), CellSource::Age],
    ..DeclarativeStrategy::DEFAULT
};

fn validate_duration(field: &Field, out: &mut Errors) {
    if field.as_integer().is_some_and(|seconds| seconds <= 0) {
        out.push(field.invalid("must be greater than 0"));
    }
}

fn validate_preferred_holder(spec: &Field, out: &mut Errors) {
    let holder = spec.get("preferredHolder");
    if !holder.str_or_empty().is_empty() && spec.get("strategy").str_or_empty().is_empty() {
        out.push(holder.forbidden("may only be specified if `strategy` is defined"));
    }
}
