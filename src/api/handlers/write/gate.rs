//! Refuses or drops what must not be stored: features that upstream has off by default, and features that
//! need a higher cluster version.
//!
//! Only writes are checked. Lists and watches of a kind that needs a higher version work and find nothing, so
//! its informers report no errors, and need no restart when the version is raised.

use crate::api::state::Call;
use crate::object::schema::decisions::{self, Decision, HeldBack, Rule};
use crate::object::status::{Result, Status};
use crate::object::{Value, meta};

/// Refuses to create an object whose kind needs a higher cluster version.
pub(super) fn check_kind(call: &Call, object: &Value) -> Result<()> {
    let kind = &call.kind.gvk;
    match decisions::awaited_version(kind, call.api.data.store().cluster_version()) {
        Some(needed) => Err(refusal(call, object, &kind.kind, needed)),
        None => Ok(()),
    }
}

/// Drops or refuses the fields that may not be stored. Call it after mutating admission, which can add
/// them, and before the generation is counted.
pub(super) fn check_fields(call: &Call, new: &mut Value, old: Option<&Value>) -> Result<()> {
    for HeldBack { path: field, rule } in hold_back(call, new) {
        match rule.decision {
            Decision::RefusedBefore(needed) if !is_in_use(call, rule, old) => {
                return Err(refusal(call, new, &field, needed));
            }
            Decision::RefusedBefore(_) | Decision::Stored => {}
            // A status comes from a program, which would log the warning at every write.
            _ if field.starts_with("status") => {}
            Decision::Dropped => {
                call.warn(format!("{field} is dropped, because Kubernetes has it off by default"));
            }
        }
    }
    Ok(())
}

fn hold_back(call: &Call, object: &mut Value) -> Vec<HeldBack> {
    decisions::hold_back(&call.kind.gvk, object, call.api.data.store().cluster_version())
}

/// Whether an earlier release has stored the field. Such an object can still be changed and finalized.
fn is_in_use(call: &Call, rule: &Rule, old: Option<&Value>) -> bool {
    old.is_some_and(|old| hold_back(call, &mut old.clone()).iter().any(|it| it.rule == rule))
}

fn refusal(call: &Call, object: &Value, subject: &str, needed: u32) -> Status {
    let detail = format!(
        "{subject} needs cluster version {needed}: upgrade all hosts, then run `clusterd member \
         version --raise`, which rules out a rollback"
    );
    Status::forbidden(&call.kind.gvr(), meta::name(object), &detail)
}
