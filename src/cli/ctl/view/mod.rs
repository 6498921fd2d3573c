//! Typed views of the objects that commands read, with only the fields that they need.
//!
//! A view is for reading. Objects are printed and written back as JSON, which keeps the fields of a newer
//! server. Unlike in `k8s_openapi`, a field is optional only if its absence differs from its zero value.

pub(super) mod cluster;
mod common;
pub(super) mod event;
mod lenient;
pub(super) mod node;
pub(super) mod pod;
pub(super) mod service;
pub(super) mod workload;

pub(super) use common::{Condition, LabelSelector, Metadata, Quantities, Strings, condition};
pub(super) use lenient::{read, read_all};
