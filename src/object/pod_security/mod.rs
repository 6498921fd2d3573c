//! The Pod Security Standards, for admission and for the copies that a hub sends to its members.

pub(crate) mod checks;
pub(crate) mod policy;

use self::checks::Pod;
use super::{Map, Value, meta};

pub(crate) use checks::sysctls::SAFE_SYSCTLS;

/// A pod that the enforced standard of its namespace does not admit.
#[derive(Clone, Debug, thiserror::Error)]
#[error("violates PodSecurity {standard:?}: {details}")]
pub(crate) struct NotAdmitted {
    /// Such as `restricted:latest`.
    standard: String,
    details: String,
}

pub(crate) fn to_check_input(pod: &Value) -> Pod<'_> {
    Pod { annotations: meta::annotations(pod), spec: pod.get("spec").unwrap_or(&Value::Null) }
}

/// Checks a pod or a pod template against the level that a namespace with these labels enforces.
pub(crate) fn enforce(namespace_labels: Option<&Map>, pod: &Value) -> Result<(), NotAdmitted> {
    let standard = policy::parse_namespace_labels(namespace_labels).0.enforce;
    let violations = policy::evaluate(standard, &to_check_input(pod));
    if violations.is_empty() {
        return Ok(());
    }

    let details = policy::format_violations(&violations);
    Err(NotAdmitted { standard: standard.to_string(), details })
}

/// Returns the list at `path`, or an empty slice.
fn list_at_path<'a>(object: &'a Value, path: &[&str]) -> &'a [Value] {
    meta::at(object, path).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}
