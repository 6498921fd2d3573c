//! The API strategy for Lease.

use super::super::columns::{AGE, Cell, col};
use super::super::declarative::DeclarativeStrategy;
use super::super::field::{Errors, Field};
use super::super::rules::Rule;

pub(in super::super) const LEASE: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("spec.leaseDurationSeconds", Rule::Check(validate_duration)),
        ("spec.leaseTransitions", Rule::NonNegative),
        ("spec", Rule::Check(validate_preferred_holder)),
    ],
    create_on_update: true,
    unconditional: false,
    // Every node renews its Lease every ten seconds, so let these writes share an fsync.
    patient_updates: true,
    columns: &[col("Holder"), AGE],
    cells: &[Cell::Text(&["spec", "holderIdentity"]), Cell::Age],
    ..DeclarativeStrategy::DEFAULT
};

fn validate_duration(field: &Field, out: &mut Errors) {
    if field.int().is_some_and(|seconds| seconds <= 0) {
        out.push(field.invalid("must be greater than 0"));
    }
}

fn validate_preferred_holder(spec: &Field, out: &mut Errors) {
    let holder = spec.get("preferredHolder");
    if !holder.text().is_empty() && spec.get("strategy").text().is_empty() {
        out.push(holder.forbidden("may only be specified if `strategy` is defined"));
    }
}
