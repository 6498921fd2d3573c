//! `additionalPrinterColumns`: the table columns of a custom resource.

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::json;

use crate::api::kind::human_duration;
use crate::object::jsonpath::{self, Template};
use crate::object::{Value, time};

/// An entry of a CRD's `additionalPrinterColumns`.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PrinterColumn {
    name: String,
    #[serde(rename = "type")]
    kind: String,
    format: String,
    description: String,
    priority: i32,
    json_path: String,
}

/// The table columns after Name. A column with an invalid `jsonPath` has empty cells.
pub(crate) struct Columns(Vec<(PrinterColumn, Option<Template>)>);

impl Columns {
    pub(super) fn new(declared: &[PrinterColumn]) -> Self {
        let age = [PrinterColumn {
            name: "Age".to_owned(),
            kind: "date".to_owned(),
            json_path: ".metadata.creationTimestamp".to_owned(),
            ..PrinterColumn::default()
        }];
        let columns = if declared.is_empty() { &age[..] } else { declared };
        let parse = |column: &PrinterColumn| Template::parse(&format!("{{{}}}", column.json_path));
        Self(columns.iter().map(|column| (column.clone(), parse(column).ok())).collect())
    }

    /// The `columnDefinitions` of a Table.
    pub(crate) fn definitions(&self) -> impl Iterator<Item = Value> {
        self.0.iter().map(|(column, _)| {
            let path = &column.json_path;
            let description = match column.description.as_str() {
                "" => format!("Custom resource definition column (in JSONPath format): {path}"),
                text => text.to_owned(),
            };
            json!({"name": column.name, "type": column.kind, "format": column.format,
                "description": description, "priority": column.priority})
        })
    }

    pub(super) fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let cells = self.0.iter().map(|(column, path)| {
            let found = path.as_ref()?.find(object).ok()?;
            format_cell(&column.kind, found.first()?, now)
        });
        cells.map(Option::unwrap_or_default).collect()
    }
}

fn format_cell(kind: &str, value: &Value, now: Timestamp) -> Option<Value> {
    Some(match (kind, value) {
        (_, Value::Null) => return None,
        ("string", value) => jsonpath::to_text(value).into(),
        ("integer", value) => value.as_i64().or(value.as_f64().map(|it| it as i64))?.into(),
        ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.clone(),
        ("date", Value::String(text)) => match time::parse(text) {
            Some(time) => human_duration(now.as_second() - time.as_second()).into(),
            None if text.is_empty() => "<unknown>".into(),
            None => "<invalid>".into(),
        },
        _ => return None,
    })
}
