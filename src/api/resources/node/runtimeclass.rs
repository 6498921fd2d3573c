//! The API strategy for RuntimeClass.

use std::collections::HashSet;

use super::super::columns::{AGE, Cell, col};
use super::super::declarative::DeclarativeStrategy;
use super::super::field::{Errors, Field};
use super::super::names;
use super::super::podspec::{resources, scheduling};
use super::super::rules::Rule;

pub(in super::super) const RUNTIME_CLASS: DeclarativeStrategy = DeclarativeStrategy {
    rules: &[
        ("handler", Rule::RequiredFormat(names::dns_label)),
        ("scheduling.nodeSelector", Rule::Labels),
        ("scheduling.tolerations", Rule::Check(validate_tolerations)),
        (
            "overhead",
            Rule::Check(|overhead, out| {
                resources::validate_overhead(
                    &overhead.named("", overhead.get("podFixed").value()),
                    out,
                )
            }),
        ),
    ],
    immutable: &["handler"],
    create_on_update: true,
    unconditional: false,
    columns: &[col("Handler"), AGE],
    cells: &[Cell::Text(&["handler"]), Cell::Age],
    ..DeclarativeStrategy::DEFAULT
};

fn validate_tolerations(list: &Field, out: &mut Errors) {
    scheduling::validate_tolerations(list, out);
    let mut seen = HashSet::new();
    for toleration in list.items() {
        if !seen
            .insert(["key", "operator", "value", "effect"].map(|name| toleration.get(name).text()))
        {
            out.push(toleration.duplicate());
        }
    }
}
