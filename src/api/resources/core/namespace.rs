//! Namespace defaulting, validation and finalization.
//!
//! `spec.finalizers` predates `metadata.finalizers`. A Namespace is removed only after the namespace
//! controller has deleted its contents and cleared its finalizer through `/finalize`.

use serde_json::json;

use jiff::Timestamp;

use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{AGE, string_column};
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::names;
use crate::object::status::FieldError;
use crate::object::well_known::{SYSTEM_NAMESPACE, finalizer, label};
use crate::object::{Value, meta, restore_testing, time_zone};

pub(in crate::api::resources) struct Namespace;

const NAME_LABEL: &str = label::NAMESPACE_NAME;

/// Refuses to give the cluster an unknown time zone, which would stop all CronJobs without their own.
fn check_time_zone(new: &Value, old: &Value) -> Option<FieldError> {
    let path = ["metadata", "annotations", time_zone::ANNOTATION];
    let zone = meta::at(new, &path)?;
    if meta::name(new) != SYSTEM_NAMESPACE || meta::at(old, &path) == Some(zone) {
        return None;
    }

    let name = zone.as_str().unwrap_or_default();
    (!time_zone::is_portable(name)).then(|| {
        let field = format!("metadata.annotations[{}]", time_zone::ANNOTATION);
        FieldError::invalid(field, name, "must be an IANA time zone, such as Europe/Berlin or UTC")
    })
}

/// Refuses a mistake in the settings of restore tests, which would silently stop those tests.
fn check_restore_tests(new: &Value, old: &Value) -> Option<FieldError> {
    let annotations = &new["metadata"]["annotations"];
    let invalid = restore_testing::Settings::read(|key| annotations[key].as_str()).err()?;

    let value = &annotations[invalid.annotation];
    let is_new = *value != old["metadata"]["annotations"][invalid.annotation];
    (is_new && meta::name(new) == SYSTEM_NAMESPACE).then(|| {
        let field = format!("metadata.annotations[{}]", invalid.annotation);
        FieldError::invalid(field, value.as_str().unwrap_or_default(), invalid.rule)
    })
}

impl Strategy for Namespace {
    fn default(&self, object: &mut Value) {
        let name = meta::name(object).to_owned();
        if !name.is_empty() {
            meta::set(object, &["metadata", "labels", NAME_LABEL], name);
        }
        if meta::text(object, &["status", "phase"]).is_empty() {
            meta::set(object, &["status", "phase"], "Active");
        }
    }

    fn prepare_create(&self, _write: &Write<'_>, object: &mut Value) {
        object["status"] = json!({ "phase": "Active" });
        let finalizers = ["spec", "finalizers"];
        let mut list =
            meta::at(object, &finalizers).and_then(Value::as_array).cloned().unwrap_or_default();
        if !list.iter().any(|finalizer| finalizer == finalizer::NAMESPACE_CONTENT) {
            list.push(finalizer::NAMESPACE_CONTENT.into());
        }
        meta::set(object, &finalizers, list);
    }

    fn prepare_update(&self, write: &Write<'_>, new: &mut Value, old: &Value) {
        let from = if write.subresource == "finalize" { &*new } else { old };
        let finalizers = meta::at(from, &["spec", "finalizers"]).cloned();
        meta::set(new, &["spec"], old.get("spec").cloned().unwrap_or_default());
        match finalizers {
            Some(list) => meta::set(new, &["spec", "finalizers"], list),
            None => drop(meta::remove(new, &["spec", "finalizers"])),
        }
    }

    fn prepare_delete(&self, _write: &Write<'_>, object: &mut Value) {
        meta::set(object, &["status", "phase"], "Terminating");
    }

    fn may_vanish(&self, object: &Value) -> bool {
        let finalizers = meta::at(object, &["spec", "finalizers"]);
        finalizers.and_then(Value::as_array).is_none_or(Vec::is_empty)
    }

    fn counts_generation(&self) -> bool {
        false
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        validate_finalizers(object, false, &mut out);
        out
    }

    fn validate_update(&self, write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut out = Errors::from_iter(check_time_zone(new, old));
        out.extend(check_restore_tests(new, old));
        if write.subresource != "status" {
            validate_finalizers(new, write.subresource == "finalize", &mut out);
            return out;
        }
        let phase = meta::text(new, &["status", "phase"]);
        let (expected, when) = if meta::is_deleting(new) {
            ("Terminating", "is not empty")
        } else {
            ("Active", "is empty")
        };
        if phase != expected {
            let detail = format!("may only be '{expected}' if `deletionTimestamp` {when}");
            out.push(FieldError::invalid("status.Phase", phase, detail));
        }
        out
    }

    fn check_name(&self, name: &str) -> Option<String> {
        names::first_validation_error(names::validate_dns_label, name)
    }

    fn returns_deleted(&self) -> bool {
        true
    }

    fn selectable_names(&self) -> &'static [&'static str] {
        &["status.phase", "name"]
    }

    fn selectable_fields(&self, object: &Value) -> Vec<(&'static str, String)> {
        vec![
            ("status.phase", meta::text(object, &["status", "phase"]).to_owned()),
            ("name", meta::name(object).to_owned()),
        ]
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[string_column("Status"), AGE];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![meta::text(object, &["status", "phase"]).into(), age(object, now).into()]
    }
}

fn validate_finalizers(object: &Value, indexed: bool, out: &mut Errors) {
    let root = Field::root(object);
    let spec = root.get("spec");
    let list = spec.get("finalizers");
    for item in list.items() {
        let at = if indexed { item } else { list };
        let name = item.str_or_empty();
        names::validate_qualified_name(name).into_iter().for_each(|message| {
            out.push(at.invalid_with_value(name, message));
        });
        let standard =
            [finalizer::NAMESPACE_CONTENT, "orphan", "foregroundDeletion"].contains(&name);
        if !name.contains('/') && !standard {
            out.push(at.invalid_with_value(
                name,
                "name is neither a standard finalizer name nor is it fully qualified",
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{prepared_for_create, prepared_for_update, update_errors};

    #[test]
    fn new_namespace_is_active_and_only_finalize_removes_finalizers() {
        let namespace = prepared_for_create(&Namespace, json!({"metadata": {"name": "n"}}));
        assert_eq!(
            namespace,
            json!({
                "metadata": {"name": "n", "labels": {"kubernetes.io/metadata.name": "n"}},
                "spec": {"finalizers": ["kubernetes"]},
                "status": {"phase": "Active"},
            })
        );
        let without = json!({"metadata": {"name": "n"}, "spec": {"finalizers": []}});
        let plain = prepared_for_update(&Namespace, "", without.clone(), &namespace);
        assert!(!Namespace.may_vanish(&plain), "a plain update keeps finalizers");
        let finalized = prepared_for_update(&Namespace, "finalize", without, &namespace);
        assert!(Namespace.may_vanish(&finalized));
    }

    #[test]
    fn the_clusters_time_zone_must_exist() {
        let with_zone = |zone: &str| json!({"metadata": {"name": "kube-system", "annotations": {time_zone::ANNOTATION: zone}}});
        let errors = |new, old| update_errors(&Namespace, "", &with_zone(new), &with_zone(old));

        assert_eq!(errors("Europe/Berlin", "UTC"), Vec::<String>::new());
        assert_eq!(errors("Berlin", "Berlin"), Vec::<String>::new());
        for unknown in ["Berlin", "", "../etc/passwd", "Local", "localtime"] {
            assert!(errors(unknown, "UTC")[0].contains("must be an IANA time zone"), "{unknown}");
        }
    }

    #[test]
    fn phase_must_match_deletion_timestamp() {
        let mut namespace = prepared_for_create(&Namespace, json!({"metadata": {"name": "n"}}));
        namespace["status"]["phase"] = "Terminating".into();
        assert_eq!(
            update_errors(&Namespace, "status", &namespace, &namespace),
            ["status.Phase: Invalid value: \"Terminating\": may only be 'Active' if \
              `deletionTimestamp` is empty"]
        );
    }
}
