//! PriorityClass defaulting, validation and table columns.
//!
//! The value is immutable, because admission copies it into pods.

use jiff::Timestamp;

use crate::api::kind::{Column, Strategy, Write, age};
use crate::api::resources::columns::{
    AGE, boolean_column, integer_at, integer_column, string_column,
};
use crate::api::resources::defaulting::set_default;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::validate;
use crate::object::status::FieldError;
use crate::object::{Value, meta};

pub(in crate::api::resources) struct PriorityClass;

/// The highest priority that a user-defined PriorityClass may have.
const USER_MAX: i64 = 1_000_000_000;
/// The built-in PriorityClasses, whose `system-` prefix is reserved, and their priorities.
const SYSTEM: &[(&str, i64)] =
    &[("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];
const SYSTEM_PREFIX: &str = "system-";

impl Strategy for PriorityClass {
    fn default(&self, object: &mut Value) {
        if let Some(map) = object.as_object_mut() {
            set_default(map, "preemptionPolicy", "PreemptLowerPriority");
        }
    }

    fn prepare_create(&self, _write: &Write<'_>, _object: &mut Value) {}

    fn splits_status(&self) -> bool {
        false
    }

    fn validate_create(&self, _write: &Write<'_>, object: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        let root = Field::root(object);
        let value = root.get("value").as_integer().unwrap_or(0);

        if meta::name(object).starts_with(SYSTEM_PREFIX) {
            if let Some(detail) = system_class_error(object, value) {
                out.push(FieldError::forbidden(
                    "metadata.name",
                    format!(
                        "priority class names with '{SYSTEM_PREFIX}' prefix are reserved for \
                         system use only. error: {detail}"
                    ),
                ));
            }
        } else if value > USER_MAX {
            out.push(root.get("value").forbidden(format!(
                "maximum allowed value of a user defined priority is {USER_MAX}"
            )));
        }

        let policies = ["PreemptLowerPriority", "Never"];
        if root.get("preemptionPolicy").is_set() {
            validate::require_one_of(&root.get("preemptionPolicy"), &policies, &mut out);
        }
        out
    }

    fn validate_update(&self, _write: &Write<'_>, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut out = Errors::new();
        if integer_at(new, &["value"]) != integer_at(old, &["value"]) {
            out.push(FieldError::forbidden("value", "may not be changed in an update."));
        }
        validate::immutable_at(new, old, &["preemptionPolicy"], &mut out);
        out
    }

    fn columns(&self) -> &'static [Column] {
        const COLUMNS: &[Column] = &[
            integer_column("Value"),
            boolean_column("Global-Default"),
            AGE,
            string_column("PreemptionPolicy"),
        ];
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![
            integer_at(object, &["value"]).into(),
            is_default(object).into(),
            age(object, now).into(),
            meta::text(object, &["preemptionPolicy"]).into(),
        ]
    }
}

fn is_default(object: &Value) -> bool {
    object.get("globalDefault") == Some(&Value::Bool(true))
}

fn system_class_error(object: &Value, value: i64) -> Option<String> {
    let name = meta::name(object);
    match SYSTEM.iter().find(|(known, _)| *known == name) {
        None => Some(format!("{name} is not a known system priority class")),
        Some((_, known)) if *known != value => {
            Some(format!("value of {name} PriorityClass must be {known}"))
        }
        Some(_) if is_default(object) => {
            Some(format!("globalDefault of {name} PriorityClass must be false"))
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::testing::{create_errors, update_errors};
    use serde_json::json;

    #[test]
    fn value_is_limited_and_immutable() {
        let class = |name: &str, value: i64| json!({"metadata": {"name": name}, "value": value});
        assert_eq!(
            create_errors(&PriorityClass, &class("a", USER_MAX + 1)),
            ["value: Forbidden: maximum allowed value of a user defined priority is 1000000000"]
        );
        let system = class("system-node-critical", 2_000_001_000);
        assert_eq!(create_errors(&PriorityClass, &system), Vec::<String>::new());
        assert_eq!(
            create_errors(&PriorityClass, &class("system-mine", 1)),
            ["metadata.name: Forbidden: priority class names with 'system-' prefix are reserved \
              for system use only. error: system-mine is not a known system priority class"]
        );
        assert_eq!(
            update_errors(&PriorityClass, "", &class("a", 2), &class("a", 1)),
            ["value: Forbidden: may not be changed in an update."]
        );
    }
}
