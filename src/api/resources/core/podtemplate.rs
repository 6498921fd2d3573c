//! The API strategy for PodTemplate.

use crate::api::kind::Column;
use crate::api::resources::columns::{
    CellSource, container_and_image_cells, format_labels, string_column,
};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::podspec::{self, workload};
use crate::api::resources::rules::FieldValidationRule;
use crate::object::meta;

const COLUMNS: &[Column] =
    &[string_column("Containers"), string_column("Images"), string_column("Pod Labels")];

pub(in crate::api::resources) const POD_TEMPLATE: DeclarativeStrategy = DeclarativeStrategy {
    defaults: |object| workload::default_template(object, &["template", "spec"]),
    rules: &[("template", FieldValidationRule::Check(podspec::validate_template))],
    warnings: |new, old| podspec::warnings::workload_warnings(new, old, &["template"]),
    generation: true,
    columns: COLUMNS,
    cells: &[
        CellSource::Computed(|object| {
            container_and_image_cells(object, &["template", "spec"])[0].clone()
        }),
        CellSource::Computed(|object| {
            container_and_image_cells(object, &["template", "spec"])[1].clone()
        }),
        CellSource::Computed(|object| {
            let map = meta::at(object, &["template", "metadata", "labels"]);
            format_labels(map.and_then(|map| map.as_object())).into()
        }),
    ],
    returns_deleted: true,
    ..DeclarativeStrategy::DEFAULT
};
