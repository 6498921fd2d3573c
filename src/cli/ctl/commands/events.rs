//! `ctl events`: lists events, using the API server's Table format.
//!
//! The server orders events by name, so they are sorted here by time, oldest first.

use clap::Args;
use serde::Deserialize;

use crate::cli::ctl::output::{self, ColumnWidths, TableColumnDefinitions, TableOptions, notice};
use crate::cli::ctl::session::Session;
use crate::client::ListOptions;
use crate::client::http::list_path;
use crate::model::view;
use crate::model::view::events::Event;
use crate::object::Value;

/// Arguments of `ctl events`.
#[derive(Args, Clone, Debug)]
pub struct Events {
    /// Show only events for this object, such as pod/web-1
    #[arg(long = "for", value_name = "TYPE/NAME")]
    involved_object: Option<String>,
    /// Show only events of these types: Normal, Warning
    #[arg(long, value_name = "TYPE", value_delimiter = ',')]
    types: Vec<String>,
    /// Select objects in all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Do not print the header row
    #[arg(long)]
    no_headers: bool,
}

/// A row of a Table that includes the objects.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Row {
    object: Event,
}

fn event_of(row: &Value) -> Event {
    view::read::<Row>(row).object
}

impl Events {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let kind = session.kind("events").await?;
        let mut options = ListOptions::default();
        if let Some(reference) = &self.involved_object {
            let (type_name, name) = reference
                .split_once('/')
                .ok_or_else(|| anyhow::anyhow!("--for must be in resource/name form"))?;
            let involved = session.kind(type_name).await?;
            options.field_selector =
                format!("involvedObject.kind={},involvedObject.name={name}", involved.kind);
        }

        let namespace = if self.all_namespaces { "" } else { session.namespace.as_str() };
        let target = session.target(kind, namespace, "");
        let path = list_path(&target, &options, false);
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{separator}includeObject=Object");
        let mut table = session.json(&path, crate::cli::ctl::commands::get::ACCEPT_TABLE).await?;

        let table_options =
            TableOptions { namespace: self.all_namespaces, ..TableOptions::default() };
        if let Some(rows) = table.get_mut("rows").and_then(Value::as_array_mut) {
            let selected = |row: &Value| {
                let event_type = event_of(row).kind;
                self.types.is_empty()
                    || self.types.iter().any(|item| item.eq_ignore_ascii_case(&event_type))
            };
            rows.retain(selected);
            rows.sort_by_cached_key(|row| event_of(row).last_seen());
        }

        let header = TableColumnDefinitions::from_table(&table, table_options).unwrap_or_default();
        let mut lines = header.rows(&table, kind, table_options);
        if lines.is_empty() {
            match self.all_namespaces {
                true => notice!("No events found."),
                false => notice!("No events found in {} namespace.", session.namespace),
            }
            return Ok(0);
        }

        if !self.no_headers {
            lines.insert(0, header.cells(table_options));
        }
        output::print(&ColumnWidths::default().lines(&lines))?;
        Ok(0)
    }
}
