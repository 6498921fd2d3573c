//! Typed views of objects, with only the fields that rules read, so that a mistyped field fails to compile.
//!
//! Rules get a view from an accessor of an item, as in `item.pod().spec.containers`. A field is optional
//! only if its absence differs from its zero value. The types of `k8s_openapi` would take kilobytes for each
//! element of a list, and fail as a whole on one field of an unexpected type.
//!
//! To read another field, add it to its view. A test checks the name and the type of each field against
//! the API's schema. [`reader`] lists the types that a field may have.

pub(crate) mod access;
pub(crate) mod common;
pub(crate) mod configuration;
pub(crate) mod events;
pub(crate) mod monitoring;
pub(crate) mod network;
pub(crate) mod nodes;
pub(crate) mod pods;
pub(crate) mod reader;
pub(crate) mod routes;
pub(crate) mod storage;
#[cfg(test)]
mod tests;
pub(crate) mod workloads;
