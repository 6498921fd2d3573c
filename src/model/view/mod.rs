//! Typed views of objects, with only the fields that `ctl` and diagnosis read, so that a mistyped field fails
//! to compile.
//!
//! A view is for reading. Objects are printed and written back as JSON, which keeps the fields of a newer
//! server. A field is optional only if its absence differs from its zero value. The types of `k8s_openapi`
//! would take kilobytes for each element of a list, and fail as a whole on one field of an unexpected type.
//!
//! To read another field, add it to its view. Diagnosis keeps many views at once, so put a large part that
//! few objects have into a `Box`. A test checks the name and the type of each field against the API's
//! schema. [`reader`] lists the types that a field may have.

pub(crate) mod access;
pub(crate) mod clusters;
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

pub(crate) use common::{
    Condition, LabelSelector, Metadata, NumberOrName, Quantities, Strings, condition,
};
pub(crate) use reader::{read, read_all};
