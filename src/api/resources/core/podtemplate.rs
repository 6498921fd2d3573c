//! The API strategy for PodTemplate.

use super::super::columns::{Cell, col, containers, labels};
use super::super::declarative::DeclarativeStrategy;
use super::super::podspec::{self, workload};
use super::super::rules::Rule;
use crate::api::kind::Column;
use crate::object::meta;

const COLUMNS: &[Column] = &[col("Containers"), col("Images"), col("Pod Labels")];

pub(in super::super) const POD_TEMPLATE: DeclarativeStrategy = DeclarativeStrategy {
    defaults: |object| workload::default_template(object, &["template", "spec"]),
    rules: &[("template", Rule::Check(podspec::validate_template))],
    warnings: |new, old| podspec::warnings::workload(new, old, &["template"]),
    generation: true,
    columns: COLUMNS,
    cells: &[
        Cell::Computed(|object| containers(object, &["template", "spec"])[0].clone()),
        Cell::Computed(|object| containers(object, &["template", "spec"])[1].clone()),
        Cell::Computed(|object| {
            let map = meta::at(object, &["template", "metadata", "labels"]);
            labels(map.and_then(|map| map.as_object())).into()
        }),
    ],
    ..DeclarativeStrategy::DEFAULT
};
