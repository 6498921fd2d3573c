//! API machinery for unstructured objects: identifiers, metadata, selectors, quantities, timestamps,
//! `Status`, schemas, patches and CEL.
//!
//! Every object is a JSON value interpreted through a schema table, so no kind needs its own codec. This
//! module does no I/O, reads no clock and does not depend on the store. Maps are sorted by key, so equal
//! objects serialize to equal bytes.
//!
//! | module | contents |
//! |---|---|
//! | `gvk`, `meta`, `raw_json`, `status`, `version` | type identifiers, field access, errors |
//! | `names`, `selector`, `quantity`, `time`, `schedule`, `csr` | the syntax of fields |
//! | `schema`, `structural` | the table of types; pruning and validation of custom resources |
//! | `patch`, `jsonpath`, `cel` | the four patch types, and the expression languages |
//! | `well_known` | the names of labels, annotations, groups and users that modules share |
//! | `pod_support` | the pod fields that nodes do not implement, which cause a warning |
//! | `pod_security`, `pod_resources`, `quota`, `device_quota` | what a pod may do, and what it uses |
//! | `csi_migration` | in-tree cloud volumes, translated for their CSI drivers |
//! | `oldest_release` | which hosts are too old for this release |
//!
//! The other modules hold the names and rules of one feature each, such as `helm`, `ingress` or `rollout`.
//! Those that the API server needs must be here, because it cannot import `model`.

pub(crate) mod annotations;
pub(crate) mod backup_hooks;
pub(crate) mod cel;
pub(crate) mod changes;
pub(crate) mod compose_hooks;
pub(crate) mod container_commands;
pub(crate) mod container_settings;
pub(crate) mod csi_migration;
pub(crate) mod csr;
pub(crate) mod device_quota;
pub(crate) mod dns_config;
pub(crate) mod drain;
pub(crate) mod federation;
#[cfg(test)]
mod fuzz;
pub(crate) mod grants;
pub(crate) mod gvk;
pub(crate) mod helm;
pub(crate) mod ingress;
pub(crate) mod jsonpath;
pub(crate) mod lifecycle;
pub mod meta;
pub(crate) mod names;
pub(crate) mod node_identity;
pub(crate) mod node_ports;
pub(crate) mod numbers;
pub(crate) mod oldest_release;
pub mod patch;
pub(crate) mod pod_resources;
pub(crate) mod pod_security;
pub(crate) mod pod_support;
pub(crate) mod quantity;
pub(crate) mod queue;
pub(crate) mod quota;
pub(crate) mod raw_json;
pub(crate) mod rehearsal;
pub(crate) mod restore_testing;
pub(crate) mod rollout;
pub mod schedule;
pub mod schema;
pub(crate) mod secret_token;
pub mod selector;
pub(crate) mod stack;
pub mod status;
pub(crate) mod storage_class;
pub(crate) mod structural;
pub mod time;
pub(crate) mod time_zone;
pub(crate) mod version;
pub(crate) mod volume_usage;
pub mod well_known;

/// Any JSON value; maps are sorted by key.
pub type Value = serde_json::Value;
/// A JSON object.
pub type Map = serde_json::Map<String, Value>;

pub use gvk::Gvr;
pub(crate) use gvk::{GroupKind, GroupVersion, Gvk};
pub use status::Status;

/// Removes the fields whose value is null, at any depth.
pub(crate) fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}
