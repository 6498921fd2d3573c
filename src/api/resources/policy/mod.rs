//! The `policy` API group: PodDisruptionBudget.

pub(super) mod poddisruptionbudget;
