//! Prints objects and tables.
//!
//! The server chooses the cells of a table and the client pads them. Column widths are remembered between
//! calls, because `get --watch` prints rows as they arrive.

pub(super) mod custom;
mod escape;
pub(super) mod go_template;
pub(super) mod kyaml;

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};

pub(crate) use self::escape::{escape, notice};
use crate::cli::ctl::resource::discovery::Kind;
use crate::model::view::{self, Metadata, Strings};
use crate::object::schema::encode;
use crate::object::{Value, meta};

/// Spaces between columns, and the minimum column width including them, as in kubectl.
const PADDING: usize = 3;
const COLUMN_WIDTH_MIN: usize = 6;

static IS_OUTPUT_RESERVED: AtomicBool = AtomicBool::new(false);

/// Makes [`print`] write to standard error from now on, because standard output is for a program's data.
pub(crate) fn reserve_standard_output() {
    IS_OUTPUT_RESERVED.store(true, Ordering::Relaxed);
}

/// Writes text for people to standard output, without control characters, and flushes it. It does not panic
/// on a broken pipe.
pub fn print(text: &str) -> anyhow::Result<()> {
    if IS_OUTPUT_RESERVED.load(Ordering::Relaxed) {
        return Ok(std::io::stderr().write_all(escape(text).as_bytes())?);
    }
    bytes(escape(text).as_bytes())
}

/// Like [`print`], for text that programs read, such as JSON. It is written unchanged.
pub fn print_data(text: &str) -> anyhow::Result<()> {
    bytes(text.as_bytes())
}

/// Like [`print_data`], for raw bytes.
pub fn bytes(bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    out.write_all(bytes)?;
    out.flush()?;
    Ok(())
}

/// The `--output` formats that all commands support.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OutputFormat {
    /// A table with the default (priority 0) columns.
    #[default]
    Table,
    /// A table with all columns.
    Wide,
    Json,
    Yaml,
    /// Only the `kind/name` of each object.
    Name,
}

/// An `--output` value that is not an [`OutputFormat`].
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} is not supported here; use wide, json, yaml or name (get also has kyaml, jsonpath, \
     go-template and custom-columns)"
)]
pub struct UnknownFormat(String);

impl std::str::FromStr for OutputFormat {
    type Err = UnknownFormat;

    fn from_str(text: &str) -> Result<Self, UnknownFormat> {
        match text.to_lowercase().as_str() {
            "" => Ok(Self::Table),
            "wide" => Ok(Self::Wide),
            "json" => Ok(Self::Json),
            "yaml" => Ok(Self::Yaml),
            "name" => Ok(Self::Name),
            _ => Err(UnknownFormat(text.to_owned())),
        }
    }
}

/// Serializes an object as YAML or JSON, without `managedFields`.
pub fn object(object: &Value, format: OutputFormat) -> anyhow::Result<String> {
    serialize(&without_managed_fields(object), format)
}

pub(super) fn without_managed_fields(object: &Value) -> Value {
    let mut object = object.clone();
    let hide = |object: &mut Value| {
        meta::remove(object, &["metadata", "managedFields"]);
    };
    hide(&mut object);
    if let Some(Value::Array(items)) = object.get_mut("items") {
        items.iter_mut().for_each(hide);
    }

    object
}

/// Like [`object`], with all fields.
pub fn serialize(object: &Value, format: OutputFormat) -> anyhow::Result<String> {
    if format == OutputFormat::Yaml {
        return Ok(encode::yaml(object));
    }

    let mut bytes = Vec::new();
    let style = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    object.serialize(&mut serde_json::Serializer::with_formatter(&mut bytes, style))?;
    bytes.push(b'\n');
    Ok(String::from_utf8(bytes)?)
}

/// Wraps objects in a `List`.
pub fn list(items: Vec<Value>) -> Value {
    serde_json::json!({
        "apiVersion": "v1",
        "items": items,
        "kind": "List",
        "metadata": {"resourceVersion": ""},
    })
}

/// Pads table columns, remembering their widths across calls.
#[derive(Default)]
pub struct ColumnWidths {
    widths: Vec<usize>,
}

impl ColumnWidths {
    /// Widens the columns to fit `rows`.
    pub fn widen_to_fit(&mut self, rows: &[Vec<String>]) {
        for row in rows {
            self.widths.resize(self.widths.len().max(row.len()), 0);
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = (*width).max(escape(cell).chars().count());
            }
        }
    }

    /// Formats one row. The last cell is not padded.
    pub fn format_row(&self, row: &[String]) -> String {
        let mut line = String::new();
        for (index, cell) in row.iter().enumerate() {
            let cell = escape(cell);
            line.push_str(&cell);
            if index + 1 < row.len() {
                let width = (self.widths[index] + PADDING).max(COLUMN_WIDTH_MIN);
                line.extend(std::iter::repeat_n(' ', width - cell.chars().count()));
            }
        }
        line.push('\n');
        line
    }

    /// Widens the columns to fit `rows`, then formats each row as a line.
    pub fn lines(&mut self, rows: &[Vec<String>]) -> String {
        self.widen_to_fit(rows);
        rows.iter().map(|row| self.format_row(row)).collect()
    }
}

/// Options for printing a table.
#[derive(Clone, Copy, Debug, Default)]
pub struct TableOptions<'a> {
    /// Include columns with a priority above 0.
    pub wide: bool,
    /// Add a leading NAMESPACE column.
    pub namespace: bool,
    /// Add a column for each of these labels.
    pub label_columns: &'a [String],
    /// Add a trailing LABELS column.
    pub labels: bool,
    /// Prefix names with their kind.
    pub kind: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TableHeader {
    column_definitions: Vec<Column>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Column {
    name: String,
    priority: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TableRows {
    rows: Vec<Row>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Row {
    cells: Vec<Value>,
    object: RowObject,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RowObject {
    metadata: Metadata,
}

/// The column definitions of a server-side Table.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TableColumnDefinitions {
    /// The name of each column, and whether it is visible.
    columns: Vec<(String, bool)>,
}

impl TableColumnDefinitions {
    /// Reads the column definitions. Returns `None` if there are none, as in watch events after the
    /// first.
    pub fn from_table(table: &Value, table_options: TableOptions) -> Option<Self> {
        let header: TableHeader = view::read(table);
        let columns = header
            .column_definitions
            .iter()
            .map(|column| (column.name.to_uppercase(), column.priority == 0 || table_options.wide));
        let columns: Vec<_> = columns.collect();
        (!columns.is_empty()).then_some(Self { columns })
    }

    /// Returns the header row.
    pub fn cells(&self, table_options: TableOptions) -> Vec<String> {
        let namespace = table_options.namespace.then(|| "NAMESPACE".to_owned());
        let visible = self.columns.iter().filter(|(_, visible)| *visible);
        let labels = table_options.labels.then(|| "LABELS".to_owned());

        let mut cells: Vec<String> = namespace.into_iter().collect();
        cells.extend(visible.map(|(name, _)| name.clone()));
        for label in table_options.label_columns {
            cells.push(label.rsplit('/').next().unwrap_or(label).to_uppercase());
        }
        cells.extend(labels);
        cells
    }

    /// Returns the visible cells of each row of `table`.
    pub fn rows(
        &self,
        table: &Value,
        kind: &Kind,
        table_options: TableOptions,
    ) -> Vec<Vec<String>> {
        let TableRows { rows } = view::read(table);
        rows.iter().map(|row| self.row_cells(row, kind, table_options)).collect()
    }

    fn row_cells(&self, row: &Row, kind: &Kind, table_options: TableOptions) -> Vec<String> {
        let metadata = &row.object.metadata;
        let mut cells = Vec::new();
        if table_options.namespace {
            cells.push(metadata.namespace.clone());
        }

        for (index, (value, (_, visible))) in row.cells.iter().zip(&self.columns).enumerate() {
            let text = format_cell(value);
            match (visible, index == 0 && table_options.kind) {
                (false, _) => {}
                (true, true) => cells.push(kind.display_name(&text)),
                (true, false) => cells.push(text),
            }
        }

        for label in table_options.label_columns {
            cells.push(metadata.labels.get(label).cloned().unwrap_or_default());
        }
        if table_options.labels {
            cells.push(format_label_pairs(&metadata.labels));
        }
        cells
    }
}

fn format_cell(value: &Value) -> String {
    let text = match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    match text.split_once(['\n', '\r']) {
        Some((first, _)) => format!("{first}..."),
        None => text,
    }
}

/// Formats labels as `a=1,b=2`, or `<none>`.
pub fn format_label_pairs(labels: &Strings) -> String {
    let labels: Vec<String> =
        labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
    if labels.is_empty() { "<none>".to_owned() } else { labels.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::Gvr;
    use serde_json::json;

    fn sample_pod_kind() -> Kind {
        Kind {
            gvr: Gvr::new("", "v1", "pods"),
            kind: "Pod".into(),
            singular: "pod".into(),
            short_names: Vec::new(),
            categories: Vec::new(),
            verbs: Vec::new(),
            namespaced: true,
            subresources: Vec::new(),
        }
    }

    #[test]
    fn table_options_select_columns() {
        let table = json!({
            "columnDefinitions": [{"name": "Name"}, {"name": "Node", "priority": 1}],
            "rows": [{"cells": ["a", "n"],
                      "object": {"metadata": {"namespace": "x", "labels": {"k": "v"}}}}],
        });
        let default_view = TableOptions { kind: true, ..TableOptions::default() };
        let header = TableColumnDefinitions::from_table(&table, default_view).unwrap();
        assert_eq!(header.cells(default_view), ["NAME"]);
        assert_eq!(header.rows(&table, &sample_pod_kind(), default_view), [["pod/a"]]);
        let all =
            TableOptions { wide: true, namespace: true, labels: true, ..TableOptions::default() };
        let header = TableColumnDefinitions::from_table(&table, all).unwrap();
        assert_eq!(header.cells(all), ["NAMESPACE", "NAME", "NODE", "LABELS"]);
        assert_eq!(header.rows(&table, &sample_pod_kind(), all), [["x", "a", "n", "k=v"]]);
    }

    #[test]
    fn column_widths_match_kubectl() {
        let rows = [["NAME".to_owned(), "AGE".to_owned()], ["a".to_owned(), "1s".to_owned()]];
        let text = ColumnWidths::default().lines(&rows.map(|row| row.to_vec()));
        assert_eq!(text, "NAME   AGE\na      1s\n");
    }
}
