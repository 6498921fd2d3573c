//! The rbac.authorization.k8s.io group.
//!
//! A binding's `roleRef` is immutable. Changing it would give the existing subjects permissions that
//! nobody explicitly granted them.

pub(super) mod binding;
pub(super) mod role;
