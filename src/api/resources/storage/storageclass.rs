//! StorageClass.
//!
//! Why its table writes the name itself: the default class is marked there.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::super::columns::{AGE, Cell, col, name_column};
use super::super::declarative::Declared;
use super::super::field::{Errors, Field};
use super::super::defaulting::fill;
use super::super::rules::Rule;
use super::super::{names, validate};
use super::strategy::StorageKind;
use crate::object::storage_class::{ENFORCE_SIZE, PROVISIONER, is_built_in, is_default};
use crate::object::{Value, meta};

/// The StorageClass's strategy.
pub(in super::super) const STORAGE_CLASS: StorageKind = StorageKind { update, declared: DECLARED };

const DECLARED: Declared = Declared {
    defaults: |object| {
        if let Some(map) = object.as_object_mut() {
            fill(map, "reclaimPolicy", "Delete");
            map.entry("volumeBindingMode").or_insert("Immediate".into());
        }
    },
    rules: &[
        ("provisioner", Rule::Check(super::provisioner)),
        ("parameters", Rule::Check(super::parameters)),
        (
            "reclaimPolicy",
            Rule::Check(|policy, out| {
                if !policy.is_empty() {
                    validate::one_of(policy, &["Delete", "Retain"], out);
                }
            }),
        ),
        ("volumeBindingMode", Rule::MayBeOneOf(&["Immediate", "WaitForFirstConsumer"])),
        ("allowedTopologies", Rule::Check(topologies)),
        ("", Rule::Check(local_path)),
    ],
    columns: &[
        name_column(0),
        col("Provisioner"),
        col("ReclaimPolicy"),
        col("VolumeBindingMode"),
        col("AllowVolumeExpansion"),
        AGE,
    ],
    cells: &[
        Cell::Made(name),
        Cell::Text(&["provisioner"]),
        Cell::Or(&["reclaimPolicy"], "Delete"),
        Cell::Or(&["volumeBindingMode"], "Immediate"),
        Cell::Bool(&["allowVolumeExpansion"]),
        Cell::Age,
    ],
    ..Declared::NONE
};

fn name(object: &Value) -> Value {
    let name = meta::name(object);
    if is_default(object) { format!("{name} (default)").into() } else { name.into() }
}

fn update(new: &Field, old: &Field, out: &mut Errors) {
    // Manifests that bring their own class of this name expect it not to exist yet.
    if is_built_in(old.value()) {
        return;
    }
    for name in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
        validate::immutable(&new.get(name), &old.get(name), out);
    }
}

fn topologies(terms: &Field, out: &mut Errors) {
    // Upstream counts an empty term as a duplicate.
    let mut seen = HashSet::from([BTreeMap::new()]);
    for term in terms.items() {
        let (expressions, mut labels) = (term.get("matchLabelExpressions"), BTreeMap::new());
        for expression in expressions.items() {
            let (key, values, mut distinct) =
                (expression.get("key"), expression.get("values"), BTreeSet::new());
            validate::required(&values, out);
            out.extend(
                values.items().filter(|it| !distinct.insert(it.text())).map(|it| it.duplicate()),
            );
            validate::format(&key, names::qualified_name, out);
            if labels.insert(key.text(), distinct).is_some() {
                out.push(key.duplicate());
            }
        }
        if !seen.insert(labels) {
            out.push(expressions.duplicate());
        }
    }
}

/// Refuses what the built-in provisioner cannot do.
fn local_path(class: &Field, out: &mut Errors) {
    if class.get("provisioner").text() != PROVISIONER {
        return;
    }
    let parameters = class.get("parameters");
    for (name, value) in parameters.entries() {
        match name {
            ENFORCE_SIZE => validate::optional_one_of(&value, &["false", "true"], out),
            _ => out.push(value.forbidden(format!("{PROVISIONER} only takes {ENFORCE_SIZE}"))),
        }
    }
    let options = class.get("mountOptions");
    if !options.is_empty() && parameters.key(ENFORCE_SIZE).text() != "true" {
        out.push(options.forbidden(format!("requires the parameter {ENFORCE_SIZE}: \"true\"")));
    }
    validate::one_of(&class.get("volumeBindingMode"), &["WaitForFirstConsumer"], out);
}
