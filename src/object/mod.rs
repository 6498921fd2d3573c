//! Kubernetes objects as pure values: names, metadata, selectors, quantities, times, Status,
//! the schema table and the four patches.
//!
//! Why values: the server is driven by a table over one ordered value type, so that no kind needs
//! code of its own. Nothing in this folder does IO, reads a clock or knows the store. Maps are
//! ordered by key, so equal objects have equal bytes.

pub(crate) mod cel;
pub(crate) mod csr;
#[cfg(test)]
mod fuzz;
pub mod gvk;
pub mod jsonpath;
pub mod meta;
pub(crate) mod names;
pub(crate) mod node_identity;
pub mod patch;
pub mod quantity;
pub mod quota;
pub mod schedule;
pub mod schema;
pub mod selector;
pub mod status;
pub(crate) mod storage_class;
pub(crate) mod structural;
pub mod time;
pub(crate) mod version;

/// Any JSON value; maps are sorted by key.
pub type Value = serde_json::Value;
/// A JSON object.
pub type Map = serde_json::Map<String, Value>;

pub use gvk::{GroupKind, GroupVersion, Gvk, Gvr};
pub use status::Status;
