//! RuntimeClass.

use std::collections::HashSet;

use super::super::columns::{AGE, Cell, col};
use super::super::declarative::Declared;
use super::super::field::{Errors, Field};
use super::super::names;
use super::super::podspec::{resources, scheduling};
use super::super::rules::Rule;

/// The RuntimeClass's strategy.
pub(in super::super) const RUNTIME_CLASS: Declared = Declared {
    rules: &[
        ("handler", Rule::Is(names::dns_label)),
        ("scheduling.nodeSelector", Rule::Labels),
        ("scheduling.tolerations", Rule::Check(tolerations)),
        (
            "overhead",
            Rule::Check(|overhead, out| {
                resources::overhead(&overhead.named("", overhead.get("podFixed").value()), out)
            }),
        ),
    ],
    immutable: &["handler"],
    create_on_update: true,
    unconditional: false,
    columns: &[col("Handler"), AGE],
    cells: &[Cell::Text(&["handler"]), Cell::Age],
    ..Declared::NONE
};

fn tolerations(list: &Field, out: &mut Errors) {
    scheduling::tolerations(list, out);
    let mut seen = HashSet::new();
    for toleration in list.items() {
        if !seen
            .insert(["key", "operator", "value", "effect"].map(|name| toleration.get(name).text()))
        {
            out.push(toleration.duplicate());
        }
    }
}
