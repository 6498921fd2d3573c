//! The `--output` flag of the administrative subcommands.
//!
//! JSON output is one object on standard output, with camelCase keys, RFC 3339 times, sizes in bytes and
//! `null` for unknown values. Errors still go to standard error and set the exit code.

use std::io::Write;

use clap::{Args, ValueEnum};

use crate::object::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// A table or text for people
    #[value(alias = "text")]
    Table,
    /// One JSON object
    Json,
}

/// The selected output format.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct Output {
    /// Output format
    #[arg(long, short, global = true, value_enum, value_name = "FORMAT", default_value = "table")]
    output: Format,
}

impl Output {
    pub(super) fn is_json(self) -> bool {
        self.output == Format::Json
    }

    /// Prints `text` or `json`, as `--output` selects. `text` must include its final newline.
    pub(super) fn print(self, text: &str, json: &Value) -> std::io::Result<()> {
        match self.output {
            Format::Table => std::io::stdout().write_all(text.as_bytes()),
            Format::Json => writeln!(std::io::stdout(), "{json:#}"),
        }
    }
}

/// Joins `lines` to a table, in which the cells that tabs separate are aligned.
pub(super) fn align_columns(lines: &[String]) -> anyhow::Result<String> {
    let mut table = tabwriter::TabWriter::new(Vec::new()).padding(3);
    lines.iter().try_for_each(|line| writeln!(table, "{line}"))?;
    Ok(String::from_utf8(table.into_inner()?)?)
}
