//! The API strategy for ControllerRevision.

use crate::api::resources::columns::{AGE, CellSource, string_column};
use crate::api::resources::declarative::DeclarativeStrategy;
use crate::api::resources::field::{Errors, Field};
use crate::api::resources::rules::FieldValidationRule;
use crate::object::{GroupVersion, Value, meta};

pub(in crate::api::resources) const CONTROLLER_REVISION: DeclarativeStrategy =
    DeclarativeStrategy {
        rules: &[
            ("revision", FieldValidationRule::NonNegative),
            ("data", FieldValidationRule::Check(validate_data)),
        ],
        immutable: &["data"],
        columns: &[string_column("Controller"), string_column("Revision"), AGE],
        cells: &[
            CellSource::Computed(controller_cell),
            CellSource::Int(&["revision"]),
            CellSource::Age,
        ],
        ..DeclarativeStrategy::DEFAULT
    };

fn validate_data(field: &Field, out: &mut Errors) {
    match field.value() {
        Value::Null => out.push(field.required("data is mandatory")),
        Value::Object(_) => {}
        _ => out.push(field.required("data must be a valid JSON object")),
    }
}

fn controller_cell(object: &Value) -> Value {
    let Some(owner) = meta::controller_of(object) else { return "<none>".into() };
    let group = GroupVersion::parse(meta::text(owner, &["apiVersion"]))
        .map(|version| version.group)
        .unwrap_or_default();
    let kind = meta::text(owner, &["kind"]).to_lowercase();
    let kind = if group.is_empty() { kind } else { format!("{kind}.{group}") };
    format!("{kind}/{}", meta::text(owner, &["name"])).into()
}
