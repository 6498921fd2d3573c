//! A writer for `describe` output, and helpers that format field values.
//!
//! Columns are separated by tabs and aligned with elastic tabstops, so describers need not measure
//! labels.

use std::io::Write;

use jiff::{Timestamp, tz::TimeZone};
use tabwriter::TabWriter;

use crate::cli::ctl::output::escape;
use crate::model::view::{Metadata, Strings};
use crate::object::time::human_duration;
use crate::object::well_known::annotation::LAST_APPLIED;

/// Longest annotation that is printed on the same line as its key, as in kubectl.
const ANNOTATION_COLUMNS_MAX: usize = 140;

/// Accumulates indented lines with tab-separated columns.
#[derive(Default)]
pub struct DescribeWriter {
    aligned: String,
    lines: String,
}

impl DescribeWriter {
    /// Writes a line, indented by two spaces per `level`.
    pub fn write_line(&mut self, level: usize, line: &str) {
        self.lines.extend(std::iter::repeat_n("  ", level));
        // Escaped before the columns are measured.
        self.lines.push_str(&escape(line));
        self.lines.push('\n');
    }

    /// Writes `name:` and a value.
    pub fn field(&mut self, level: usize, name: &str, value: impl std::fmt::Display) {
        self.write_line(level, &format!("{name}:\t{value}"));
    }

    /// Writes `name:` and a value, unless the value is empty.
    pub fn write_field_if_set(&mut self, level: usize, name: &str, value: &str) {
        if !value.is_empty() {
            self.field(level, name, value);
        }
    }

    /// Writes `title:` and one value per line, or `<none>`.
    pub fn list(&mut self, title: &str, values: &[String]) {
        match values {
            [] => self.write_line(0, &format!("{title}:\t<none>")),
            [first, rest @ ..] => {
                self.write_line(0, &format!("{title}:\t{first}"));
                rest.iter().for_each(|value| self.write_line(0, &format!("\t{value}")));
            }
        }
    }

    /// Writes a string map such as labels, one key and value per line.
    pub fn write_string_map(&mut self, title: &str, map: &Strings, separator: &str) {
        let lines: Vec<String> =
            map.iter().map(|(name, value)| format!("{name}{separator}{value}")).collect();
        self.list(title, &lines);
    }

    /// Writes labels and annotations.
    pub fn labels_and_annotations(&mut self, metadata: &Metadata) {
        self.write_string_map("Labels", &metadata.labels, "=");
        self.annotations(metadata);
    }

    /// Writes annotations. Long ones go on the lines below their key.
    pub(super) fn annotations(&mut self, metadata: &Metadata) {
        // The last applied configuration is hidden, because it repeats the whole object.
        let annotations = metadata.annotations.iter();
        let mut lines = Vec::new();
        for (name, value) in annotations.filter(|(name, _)| *name != LAST_APPLIED) {
            let value = value.trim_end_matches('\n');
            if value.len() + name.len() + 2 <= ANNOTATION_COLUMNS_MAX && !value.contains('\n') {
                lines.push(format!("{name}: {value}"));
                continue;
            }

            lines.push(format!("{name}:"));
            lines.extend(value.lines().map(|line| {
                let short: String = line.chars().take(ANNOTATION_COLUMNS_MAX - 2).collect();
                let ellipsis = if short.len() < line.len() { "..." } else { "" };
                format!("  {short}{ellipsis}")
            }));
        }
        self.list("Annotations", &lines);
    }

    /// Aligns the columns of the lines written so far. Later lines get their own column widths.
    pub fn flush_section(&mut self) {
        let mut writer = TabWriter::new(Vec::new()).minwidth(0).padding(2);
        // Writing to a `Vec` cannot fail.
        let written = writer.write_all(self.lines.as_bytes()).and_then(|()| writer.flush());
        if written.is_ok()
            && let Ok(bytes) = writer.into_inner()
        {
            self.aligned.push_str(&String::from_utf8_lossy(&bytes));
        }
        self.lines.clear();
    }

    /// Returns the aligned text.
    pub fn finish(mut self) -> String {
        self.flush_section();
        self.aligned
    }
}

pub fn or_if_empty<'a>(text: &'a str, fallback: &'a str) -> &'a str {
    if text.is_empty() { fallback } else { text }
}

/// Returns `text`, or `<none>` if it is empty.
pub fn none_placeholder_if_empty(text: &str) -> &str {
    or_if_empty(text, "<none>")
}

/// Formats a timestamp as RFC 1123 in the local time zone.
pub fn format_time(time: Option<Timestamp>) -> String {
    match time {
        Some(time) => {
            time.to_zoned(TimeZone::system()).strftime("%a, %d %b %Y %H:%M:%S %z").to_string()
        }
        None => "<unset>".to_owned(),
    }
}

/// Formats the time elapsed since a timestamp, such as `5m`.
pub fn since(time: Option<Timestamp>) -> String {
    match time {
        Some(time) => human_duration(Timestamp::now().as_second() - time.as_second()),
        None => "<unknown>".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn values_are_aligned() {
        let mut out = DescribeWriter::default();
        out.field(0, "Name", "a");
        out.write_string_map(
            "Labels",
            &crate::model::view::read(&json!({"x": "1", "y": "2"})),
            "=",
        );
        out.write_string_map("Node-Selectors", &Strings::new(), "=");
        assert_eq!(
            out.finish(),
            "Name:            a\nLabels:          x=1\n                 y=2\n\
             Node-Selectors:  <none>\n"
        );
    }
}
