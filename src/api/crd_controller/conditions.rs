//! Computes the status of a CustomResourceDefinition: `acceptedNames` and conditions.

use std::collections::HashSet;

use jiff::Timestamp;
use serde_json::json;

use crate::api::custom::definition::{DefinitionStatus, Names};
use crate::api::custom::{Definition, ca_bundle};
use crate::object::time;

const APPROVAL_POLICY: &str = "https://github.com/kubernetes/enhancements/pull/1111";

/// The reason and message of a condition.
pub(super) struct Cause {
    pub(super) reason: &'static str,
    message: String,
}

impl Cause {
    pub(super) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }
}

impl DefinitionStatus {
    /// Sets a condition. `lastTransitionTime` changes only if the condition's status does.
    pub(super) fn set_condition(
        &mut self,
        kind: &str,
        is_true: bool,
        cause: Cause,
        now: Timestamp,
    ) {
        let Cause { reason, message } = cause;
        let status = if is_true { "True" } else { "False" };
        let new = json!({"type": kind, "status": status, "reason": reason, "message": message,
            "lastTransitionTime": time::seconds(now)});

        let conditions = self.conditions.get_or_insert_default();
        match conditions.iter_mut().find(|old| old["type"] == kind) {
            Some(old) if old["status"] == status => {
                old["reason"] = reason.into();
                old["message"] = message.into();
            }
            Some(old) => *old = new,
            None => conditions.push(new),
        }
    }
}

/// Computes the desired status of a CRD, given the accepted names of the other CRDs in its group.
pub(super) fn plan(definition: &Definition, others: &[&Names], now: Timestamp) -> DefinitionStatus {
    let summary = &definition.summary;
    let mut status = summary.status.clone();

    let group = format!(".{}", summary.spec.group);
    if group.ends_with(".k8s.io") || group.ends_with(".kubernetes.io") {
        let (is_true, cause) =
            api_approval_condition(summary.metadata.annotations.approval.as_deref());
        status.set_condition("KubernetesAPIApprovalPolicyConformant", is_true, cause, now);
    }

    let conflict = if definition.shadowed {
        let message = "a built-in resource of this group has the same plural or kind";
        Some(Cause::new("OverlappingBuiltInResource", message))
    } else if summary.spec.names == status.accepted_names {
        None
    } else {
        accept_names(&summary.spec.names, &mut status.accepted_names, others)
    };
    let accepted = conflict.is_none();
    let cause = conflict.unwrap_or_else(|| Cause::new("NoConflicts", "no conflicts found"));
    status.set_condition("NamesAccepted", accepted, cause, now);

    if !status.is_established() || definition.shadowed {
        let obstacle = if !accepted {
            Some(Cause::new("NotAccepted", "not all names are accepted"))
        } else if ca_bundle::is_invalid(&summary.spec.conversion) {
            Some(Cause::new("InvalidCABundle", "The conversion webhook CABundle is invalid"))
        } else {
            None
        };

        let is_established = obstacle.is_none();
        let cause = obstacle.unwrap_or_else(|| {
            Cause::new("InitialNamesAccepted", "the initial names have been accepted")
        });
        status.set_condition("Established", is_established, cause, now);
    }

    status
}

/// Accepts each requested name that no other CRD in the group uses. Returns the last name conflict.
fn accept_names(wanted: &Names, accepted: &mut Names, others: &[&Names]) -> Option<Cause> {
    let mut resources = HashSet::new();
    let mut kinds = HashSet::new();
    for names in others {
        resources.extend([&names.plural, &names.singular].into_iter().chain(&names.short_names));
        kinds.extend([&names.kind, &names.list_kind]);
    }

    let plural = claim("PluralConflict", &wanted.plural, &mut accepted.plural, &resources);
    let singular = claim("SingularConflict", &wanted.singular, &mut accepted.singular, &resources);
    let kind = claim("KindConflict", &wanted.kind, &mut accepted.kind, &kinds);
    let list_kind = claim("ListKindConflict", &wanted.list_kind, &mut accepted.list_kind, &kinds);

    let own: HashSet<&String> = accepted.short_names.iter().collect();
    let taken = wanted.short_names.iter().filter(|it| resources.contains(it) && !own.contains(it));
    let short = match taken.map(|name| in_use(name)).collect::<Vec<_>>().as_slice() {
        [] => None,
        [one] => Some(Cause::new("ShortNamesConflict", one.clone())),
        many => Some(Cause::new("ShortNamesConflict", format!("[{}]", many.join(", ")))),
    };
    if short.is_none() {
        accepted.short_names.clone_from(&wanted.short_names);
    }

    accepted.categories.clone_from(&wanted.categories);
    list_kind.or(kind).or(short).or(singular).or(plural)
}

/// Accepts one name, or returns the conflict if it is new and another CRD uses it.
fn claim(
    reason: &'static str,
    wanted: &String,
    accepted: &mut String,
    used: &HashSet<&String>,
) -> Option<Cause> {
    if wanted != accepted && used.contains(wanted) {
        return Some(Cause::new(reason, in_use(wanted)));
    }

    accepted.clone_from(wanted);
    None
}

fn in_use(name: &str) -> String {
    format!("{name:?} is already in use")
}

fn api_approval_condition(annotation: Option<&str>) -> (bool, Cause) {
    let rule = "protected groups must have approval annotation \"api-approved.kubernetes.io\"";
    match annotation.unwrap_or("") {
        "" => (false, Cause::new("MissingAnnotation", format!("{rule}, see {APPROVAL_POLICY}"))),
        text if text.starts_with("unapproved") => {
            (false, Cause::new("UnapprovedAnnotation", format!("not approved: {text:?}")))
        }
        text if url::Url::parse(text).is_ok_and(|url| url.has_host()) => {
            (true, Cause::new("ApprovedAnnotation", format!("approved in {text}")))
        }
        _ => {
            let form = "with either a URL or a reason starting with \"unapproved\"";
            (
                false,
                Cause::new("InvalidAnnotation", format!("{rule} {form}, see {APPROVAL_POLICY}")),
            )
        }
    }
}
