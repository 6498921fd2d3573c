//! The API strategy for RuntimeClass.

use std::collections::HashSet;

use crate::api::resources::columns::{AGE, CellSource, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::names;
use crate::api::resources::podspec::{resources, scheduling, warnings};
use crate::api::resources::rules::FieldValidationRule;
use crate::object::Value;

pub(in crate::api::resources) const RUNTIME_CLASS: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("handler", FieldValidationRule::RequiredFormat(names::validate_dns_label)),
        ("scheduling.nodeSelector", FieldValidationRule::Labels),
        ("scheduling.tolerations", FieldValidationRule::Check(validate_tolerations)),
        (
            "overhead",
            FieldValidationRule::Check(|overhead, out| {
                resources::validate_overhead(
                    &overhead.named_child("", overhead.get("podFixed").value()),
                    out,
                )
            }),
        ),
    ],
    warnings: deprecated_labels,
    immutable: &["handler"],
    create_on_update: true,
    unconditional: false,
    columns: &[string_column("Handler"), AGE],
    cells: &[CellSource::Text(&["handler"]), CellSource::Age],
    ..DeclarativeStrategy::DEFAULT
};

fn deprecated_labels(class: &Value, _old: Option<&Value>) -> Vec<String> {
    let labels = class["scheduling"]["nodeSelector"].as_object().into_iter().flatten();
    let notices = labels.filter_map(|(key, _)| warnings::label_deprecation_notice(key));
    notices.map(|notice| format!("scheduling.nodeSelector: {notice}")).collect()
}

fn validate_tolerations(list: &Field, out: &mut Errors) {
    scheduling::validate_tolerations(list, out);
    let mut seen = HashSet::new();
    for toleration in list.items() {
        if !seen.insert(
            ["key", "operator", "value", "effect"].map(|name| toleration.get(name).str_or_empty()),
        ) {
            out.push(toleration.duplicate());
        }
    }
}
