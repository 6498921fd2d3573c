//! A served kind: its names, subresources and [`Strategy`].
//!
//! The generic handlers call the strategy at fixed points of the write path, like upstream's
//! `rest.RESTCreateStrategy` and related interfaces. Most kinds override only a few methods.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use super::storage::{Companion, Lookup};
use crate::client::{Propagation, User};
use crate::object::status::{FieldError, Result};
use crate::object::{Gvk, Gvr, Value, meta};

/// A subresource of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subresource {
    /// `/status`, which writes only `status` and the metadata that the kind permits.
    Status,
    /// `/scale`, an `autoscaling/v1` Scale that maps to three fields of the object.
    Scale {
        /// The path of the desired replicas, such as `["spec", "replicas"]`.
        spec: &'static [&'static str],
        /// The path of the observed replicas, such as `["status", "replicas"]`.
        status: &'static [&'static str],
        /// The path of the label selector, such as `["status", "selector"]` or `["spec", "selector"]`.
        selector: &'static [&'static str],
    },
    /// A subresource with a dedicated handler, such as binding, eviction, log, exec, token, finalize or
    /// approval.
    Special {
        /// The subresource's name in the URL path.
        name: &'static str,
        /// The verbs that discovery lists, such as `["create"]`.
        verbs: &'static [&'static str],
        /// The group, version and kind of the subresource's request body.
        body: (&'static str, &'static str, &'static str),
    },
}

/// The definition of a Table column.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    /// The column heading.
    pub name: &'static str,
    /// The column's OpenAPI type: "string", "integer", "number", "boolean" or "date".
    pub kind: &'static str,
    /// The OpenAPI format: "name" for the column with the object's name, otherwise "".
    pub format: &'static str,
    /// The column priority: 0 is always shown, 1 only with `-o wide`.
    pub priority: i32,
}

/// A served kind in one version.
pub struct Kind {
    /// Group, version and kind.
    pub gvk: Gvk,
    /// The plural resource name, such as "pods".
    pub resource: String,
    /// The singular name, such as "pod".
    pub singular: String,
    /// The short names, such as "po".
    pub short_names: Vec<String>,
    /// The categories, such as "all".
    pub categories: Vec<String>,
    /// Whether objects are namespaced.
    pub namespaced: bool,
    /// The verbs of the resource itself, in discovery's order.
    pub verbs: Vec<String>,
    /// The subresources that are served.
    pub subresources: Vec<Subresource>,
    /// The resource and group in the store key. They differ from the kind's own if it shares storage with
    /// another kind.
    pub storage: (String, String),
    /// The version that is stored; others are converted by the strategy.
    pub storage_version: Gvk,
    /// The kind-specific defaulting, validation and columns.
    pub strategy: Arc<dyn Strategy>,
}

impl Kind {
    /// Group, version and resource.
    pub fn gvr(&self) -> Gvr {
        Gvr::new(self.gvk.group.clone(), self.gvk.version.clone(), self.resource.clone())
    }
}

/// The request data that is passed to a strategy.
pub struct Write<'a> {
    /// The requesting user, after impersonation.
    pub user: &'a User,
    /// The time of the write.
    pub now: Timestamp,
    /// The subresource that is written, "" for the object.
    pub subresource: &'a str,
}

/// The kind-specific behavior. The default of each method suits most kinds.
pub trait Strategy: Send + Sync {
    /// Allows downcasting to the strategy of a custom resource.
    fn as_any(&self) -> Option<&dyn Any> {
        None
    }

    /// Applies the defaults that the built-in schema cannot express. Called on writes; must be
    /// idempotent.
    fn default(&self, _object: &mut Value) {}

    /// Clears the fields that clients may not set on create. Called before validation.
    fn prepare_create(&self, _write: &Write<'_>, object: &mut Value) {
        meta::remove(object, &["status"]);
    }

    /// Adjusts an updated object before validation. The stored `status` has already been restored.
    fn prepare_update(&self, _write: &Write<'_>, _new: &mut Value, _old: &Value) {}

    /// Adjusts a status update before validation. Fields outside status and metadata already have their
    /// stored values.
    fn prepare_status(&self, _write: &Write<'_>, _new: &mut Value, _old: &Value) {}

    /// Whether the object has a `status` that only the subresource may write.
    fn splits_status(&self) -> bool {
        true
    }

    /// Whether `metadata.generation` is incremented when anything other than metadata and status changes.
    fn counts_generation(&self) -> bool {
        true
    }

    /// Whether an update without a `resourceVersion` is accepted.
    fn allows_unconditional_update(&self) -> bool {
        true
    }

    /// Whether a PUT to a name that does not exist creates the object.
    fn allows_create_on_update(&self) -> bool {
        false
    }

    /// Validates a new object.
    fn validate_create(&self, _write: &Write<'_>, _object: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Validates an update of the object, or of the subresource `write.subresource`.
    fn validate_update(&self, _write: &Write<'_>, _new: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Validates `metadata.name`, and returns the error message if it is invalid.
    fn check_name(&self, name: &str) -> Option<String> {
        super::kind::dns_subdomain_error(name)
    }

    /// Warnings for the client about an accepted object.
    fn warnings(&self, _new: &Value, _old: Option<&Value>) -> Vec<String> {
        Vec::new()
    }

    /// Returns the grace period of a delete in seconds, or `None` to delete immediately.
    fn grace_seconds(&self, _object: &Value, _asked: Option<i64>) -> Option<i64> {
        None
    }

    /// Values of the fields that a field selector may name, besides metadata.name and .namespace.
    fn selectable_fields(&self, _object: &Value) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// Returns the field names that field selectors may use, matching [`Strategy::selectable_fields`].
    fn selectable_names(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns the table columns that follow the implicit Name column; the default is Age only. If the
    /// list has its own "Name" column, the implicit one is omitted.
    fn columns(&self) -> &'static [Column] {
        &[Column { name: "Age", kind: "string", format: "", priority: 0 }]
    }

    /// Returns an object's cells for [`Strategy::columns`].
    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![age(object, now).into()]
    }

    /// Returns other keys to write in the object's transaction, to reserve IPs, ports and CIDRs that must
    /// be unique. `new` is `None` for a delete, and `old` for a create. Allocated values are written into
    /// `new`. Called before validation, and again with a newer `view` if another write took one of the
    /// keys.
    fn companions(
        &self,
        _write: &Write<'_>,
        _new: Option<&mut Value>,
        _old: Option<&Value>,
        _view: &dyn Lookup,
    ) -> Result<Vec<Companion>> {
        Ok(Vec::new())
    }

    /// Returns false if [`Strategy::companions`] never changes the object, which saves a copy on create.
    fn may_allocate(&self) -> bool {
        true
    }

    /// Called when a delete only marks the object as terminating, because of a grace period or
    /// finalizers. `deletionTimestamp` is already set.
    fn prepare_delete(&self, _write: &Write<'_>, _object: &mut Value) {}

    /// Returns whether a terminating object without `metadata.finalizers` may be removed. A Namespace
    /// also waits for `spec.finalizers`.
    fn may_vanish(&self, _object: &Value) -> bool {
        true
    }

    /// Returns whether a delete responds with the removed object instead of a Status.
    fn returns_deleted(&self) -> bool {
        false
    }

    /// Returns the default propagation policy, or `None` if the kind has no dependents.
    fn default_propagation(&self) -> Option<Propagation> {
        Some(Propagation::Background)
    }

    /// Returns how long after its last write an object expires, or `None` if it never does.
    fn time_to_live(&self, _object: &Value) -> Option<Duration> {
        None
    }

    /// Returns whether an update may be delayed briefly to share another write's fsync. This suits
    /// frequent updates that are not latency-sensitive. Creates are never delayed. Neither are Events:
    /// recorders write them sequentially, so one delay would hold up the rest.
    fn has_patient_updates(&self) -> bool {
        false
    }

    /// Converts an object to another API version, for kinds with several versions.
    fn convert(&self, object: Value, _to: &Gvk) -> Result<Value> {
        Ok(object)
    }
}

/// Validates an RFC 1123 subdomain, and returns upstream's error message if it is invalid.
pub fn dns_subdomain_error(name: &str) -> Option<String> {
    use crate::object::selector::is_dns_subdomain;
    if name.len() > 253 {
        return Some("must be no more than 253 characters".to_owned());
    }
    (!is_dns_subdomain(name)).then(|| {
        "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' \
         or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex \
         used for validation is \
         '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"
            .to_owned()
    })
}

/// The time since `metadata.creationTimestamp`, as kubectl prints it.
pub fn age(object: &Value, now: Timestamp) -> String {
    let created = meta::text(object, &["metadata", "creationTimestamp"]);
    match crate::object::time::parse(created) {
        Some(time) => human_duration(now.as_second() - time.as_second()),
        None => "<unknown>".to_owned(),
    }
}

/// Returns the sort key of an API version: GA before beta before alpha, then the higher number
/// (apimachinery `CompareKubeAwareVersionStrings`).
pub(super) fn version_rank(version: &str) -> (u8, u32, u32) {
    let Some(rest) = version.strip_prefix('v') else { return (0, 0, 0) };
    let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
    let major = rest[..digits].parse().unwrap_or(0);

    let minor = |text: &str| text.parse().unwrap_or(0);
    match &rest[digits..] {
        "" => (3, major, 0),
        stage => match (stage.strip_prefix("beta"), stage.strip_prefix("alpha")) {
            (Some(number), _) => (2, major, minor(number)),
            (_, Some(number)) => (1, major, minor(number)),
            _ => (0, 0, 0),
        },
    }
}

pub(crate) use crate::object::time::human_duration;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_formatted_as_upstream() {
        for (seconds, text) in [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (125, "2m5s"),
            (601, "10m"),
            (10_800, "3h"),
            (11_000, "3h3m"),
            (172_800, "2d"),
            (180_000, "2d2h"),
            (700_000, "8d"),
            (-5, "<invalid>"),
        ] {
            assert_eq!(human_duration(seconds), text, "{seconds}");
        }
    }
}
