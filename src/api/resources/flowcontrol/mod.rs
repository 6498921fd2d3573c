//! The flowcontrol.apiserver.k8s.io group.

pub(super) mod flowschema;
pub(super) mod prioritylevelconfiguration;

use super::field::{Errors, Field};
use crate::object::{Value, meta};

/// Rejects a change to the spec of a mandatory object. Only the exempt level's `spec.exempt` may differ.
fn validate_mandatory_spec(root: &Field, mandatory: &[Value], out: &mut Errors) {
    let name = meta::name(root.value());
    let spec = root.get("spec");
    let Some(fixed) = mandatory.iter().find(|object| meta::name(object) == name) else { return };
    if fixed["spec"]["type"] != "Exempt" && fixed["spec"] != *spec.value() {
        out.push(spec.invalid(format!("spec of '{name}' must equal the fixed value")));
    }
}
