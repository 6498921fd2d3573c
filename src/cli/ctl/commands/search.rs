//! `ctl search`: searches the stored logs of all nodes.

use std::collections::{BTreeSet, HashSet};
use std::io::IsTerminal;

use clap::{Args, ValueEnum};
use futures::StreamExt;
use http::Request;
use http_body_util::Full;
use jiff::Timestamp;
use serde::Deserialize;

use crate::cli::ctl::output::{self, notice};
use crate::cli::ctl::session::Session;
use crate::client::http::with_query;
use crate::model::view;
use crate::object::Value;
use crate::object::selector::{Operator, Selector};

const API: &str = "/clusterd/v1/logs";
/// The most entries that the server returns at once.
const PAGE_SIZE: usize = 5000;
const HISTOGRAM_BUCKETS: &str = "30";
const BAR_WIDTH: u64 = 50;
const EXAMPLES: &str = "Examples:
  clusterd ctl search timeout                       # a word, in all namespaces
  clusterd ctl search '\"connection refused\" -test'  # a phrase, without a word
  clusterd ctl search 'pod:web-* status:>=500' --since 1h
  clusterd ctl search level:error -n shop -f
  clusterd ctl search source:event reason:BackOff --histogram";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// The time, the origin and the message
    Text,
    /// Only the message
    Raw,
    /// One JSON object per line
    Json,
}

/// Arguments of `ctl search`.
#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Search {
    /// Words, "phrases", wild*cards, /regular expressions/ and FIELD:VALUE, combined with OR, NOT and
    /// parentheses [default: everything]
    #[arg(value_name = "QUERY")]
    query: Vec<String>,
    /// Search only the logs of pods that match this label selector
    #[arg(long, short = 'l', value_name = "LABELS")]
    selector: Option<String>,
    /// Search all namespaces even if --namespace is set; without that flag, this is the default
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Search from this time: a duration ago, such as 15m or 2d, or an RFC 3339 time
    #[arg(long, visible_alias = "since-time", value_name = "TIME", value_parser = parse_time)]
    since: Option<String>,
    /// Search up to this time
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "follow")]
    until: Option<String>,
    /// Number of most recent matches to print; -1 prints all [default: 100, or 10 with --follow]
    #[arg(long, visible_alias = "tail", value_name = "COUNT", allow_hyphen_values = true)]
    limit: Option<i64>,
    /// Keep printing new matches
    #[arg(long, short = 'f')]
    follow: bool,
    /// Also print this many entries of the same container before and after each match
    #[arg(long, short = 'C', value_name = "COUNT", conflicts_with = "follow")]
    context_lines: Option<u16>,
    /// Print the number of matches over time [default range: the last hour]
    #[arg(long, conflicts_with_all = ["follow", "context_lines", "limit"])]
    histogram: bool,
    /// Output format
    #[arg(long, short = 'o', value_name = "FORMAT", default_value = "text")]
    output: Format,
}

/// The server would take a bare number for Unix time, but `ctl logs --since` takes it for seconds.
fn parse_time(text: &str) -> Result<String, String> {
    Ok(if text.parse::<u32>().is_ok() { format!("{text}s") } else { text.to_owned() })
}

/// A page of entries, or a histogram. The entries stay JSON, because `--output json` prints them.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Response {
    warnings: Vec<String>,
    entries: Vec<Value>,
    next: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Histogram {
    start: i64,
    step: i64,
    counts: Vec<u64>,
    total: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Entry {
    id: String,
    time: String,
    level: String,
    message: String,
    fields: Origin,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Origin {
    source: String,
    node: String,
    namespace: String,
    pod: String,
    container: String,
}

fn time_of(entry: &Value) -> String {
    view::read::<Entry>(entry).time
}

impl Search {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let mut run = Run {
            options: self,
            session,
            query: self.full_query(session)?,
            warnings: BTreeSet::new(),
        };
        let limit = self.limit.unwrap_or(if self.follow { 10 } else { 100 });
        let limit = usize::try_from(limit).ok();
        match (self.histogram, self.follow) {
            (true, _) => run.print_histogram().await?,
            (_, true) => run.follow(limit.unwrap_or(PAGE_SIZE)).await?,
            _ => run.print_matches(limit).await?,
        }
        Ok(0)
    }

    /// Returns the query with the conditions of `--namespace` and `--selector`.
    fn full_query(&self, session: &Session) -> anyhow::Result<String> {
        let mut conditions = Vec::new();
        if session.namespace_is_explicit && !self.all_namespaces {
            conditions.push(format!("namespace:{:?}", session.namespace));
        }

        let selector = Selector::parse(self.selector.as_deref().unwrap_or_default());
        for requirement in
            selector.map_err(|error| anyhow::anyhow!("invalid --selector: {error}"))?.requirements
        {
            let values =
                Vec::from_iter(requirement.values.iter().map(|value| format!("{value:?}")));
            let key = requirement.key;
            let values = values.join(" OR ");
            conditions.push(match requirement.operator {
                Operator::In => format!("label.{key}:({values})"),
                Operator::NotIn => format!("-label.{key}:({values})"),
                Operator::Exists => format!("label.{key}:*"),
                Operator::DoesNotExist => format!("-label.{key}:*"),
                Operator::GreaterThan => format!("label.{key}:>{}", values.trim_matches('"')),
                Operator::LessThan => format!("label.{key}:<{}", values.trim_matches('"')),
            });
        }

        let query = self.query.join(" ");
        let needs_parentheses = !conditions.is_empty() && query.contains("OR");
        conditions.push(if needs_parentheses { format!("({query})") } else { query });
        Ok(conditions.join(" "))
    }

    fn format(&self, entry: &Value, is_terminal: bool) -> String {
        let Entry { time, level, message, fields, .. } = view::read(entry);
        let Origin { source, node, namespace, pod, container } = fields;

        let text = match self.output {
            Format::Json => entry.to_string(),
            Format::Raw => message,
            Format::Text => {
                let origin = match source.as_str() {
                    "container" => format!("{namespace}/{pod}/{container}"),
                    "event" => format!("{namespace}/event"),
                    source => format!("{node}/{source} {}", level.to_uppercase()),
                };
                let time = time.parse::<Timestamp>().unwrap_or_default();
                format!("{time:.3} {origin} {message}")
            }
        };
        if is_terminal { without_terminal_commands(&text) + "\n" } else { text + "\n" }
    }
}

/// Removes colours and control characters, so that a log cannot control the user's terminal.
fn without_terminal_commands(text: &str) -> String {
    let parts = text.split('\u{1b}').enumerate().map(|(index, part)| {
        let parameters = part.strip_prefix('[').filter(|_| index > 0);
        let end = parameters
            .map(|it| it.trim_start_matches(|one: char| one.is_ascii_digit() || one == ';'));
        end.and_then(|end| end.strip_prefix(|one: char| one.is_ascii_alphabetic())).unwrap_or(part)
    });
    parts
        .flat_map(str::chars)
        .filter(|one| !one.is_control() || ['\n', '\t'].contains(one))
        .collect()
}

struct Run<'a> {
    options: &'a Search,
    session: &'a Session,
    query: String,
    /// The warnings that have been printed.
    warnings: BTreeSet<String>,
}

impl Run<'_> {
    fn path(&self, operation: &str, more: &[(&str, &str)]) -> String {
        let [start, end] =
            [&self.options.since, &self.options.until].map(|it| it.as_deref().unwrap_or(""));
        let common = [("query", self.query.as_str()), ("start", start), ("end", end)];
        with_query(format!("{API}/{operation}"), &[&common[..], more].concat())
    }

    async fn get(&mut self, path: String) -> anyhow::Result<Value> {
        let response = self.session.json(&path, "application/json").await?;
        self.print_warnings(&view::read(&response));
        Ok(response)
    }

    fn print_warnings(&mut self, response: &Response) {
        for warning in &response.warnings {
            if self.warnings.insert(warning.clone()) {
                notice!("Warning: {warning}");
            }
        }
    }

    fn print<'v>(&self, entries: impl IntoIterator<Item = &'v Value>) -> anyhow::Result<()> {
        let is_terminal = std::io::stdout().is_terminal();
        let lines = entries.into_iter().map(|entry| self.options.format(entry, is_terminal));
        let text = String::from_iter(lines);

        match self.options.output {
            Format::Text => output::print(&text),
            Format::Json | Format::Raw => output::print_data(&text),
        }
    }

    /// Prints the newest `limit` matches, or all, oldest first.
    async fn print_matches(&mut self, limit: Option<usize>) -> anyhow::Result<()> {
        let direction = if limit.is_some() { "backward" } else { "forward" };
        let mut newest = Vec::new();
        let mut cursor = String::new();
        let mut count = 0;
        let mut printed = HashSet::new();

        while limit != Some(count) {
            let size = limit.map_or(PAGE_SIZE, |limit| PAGE_SIZE.min(limit - count)).to_string();
            let path = self
                .path("search", &[("direction", direction), ("limit", &size), ("cursor", &cursor)]);
            let page: Response = view::read(&self.get(path).await?);
            let entries = &page.entries;

            count += entries.len();
            match limit {
                Some(_) => newest.extend_from_slice(entries),
                None => self.print_with_context(entries, &mut printed).await?,
            }
            cursor = page.next;
            if cursor.is_empty() {
                break;
            }
        }

        newest.reverse();
        self.print_with_context(&newest, &mut printed).await?;
        if count == 0 {
            notice!("No log entries found.");
        } else if !cursor.is_empty() && self.options.limit.is_none() {
            notice!("These are the newest {count} matches; --limit shows more.");
        }
        Ok(())
    }

    /// `printed` has the IDs of the entries in earlier contexts, which are not repeated.
    async fn print_with_context(
        &mut self,
        matches: &[Value],
        printed: &mut HashSet<String>,
    ) -> anyhow::Result<()> {
        let Some(lines) = self.options.context_lines.map(|lines| lines.to_string()) else {
            return self.print(matches);
        };

        for entry in matches {
            let id = view::read::<Entry>(entry).id;
            let parameters = [("id", id.as_str()), ("before", &lines), ("after", &lines)];
            let context = self.get(with_query(format!("{API}/context"), &parameters)).await?;
            let entries = view::read::<Response>(&context).entries;

            let is_first = printed.is_empty();
            let new = Vec::from_iter(
                entries.iter().filter(|it| printed.insert(view::read::<Entry>(it).id)),
            );
            if !is_first && new.len() == entries.len() && self.options.output != Format::Json {
                output::print("--\n")?;
            }
            self.print(new)?;
        }
        Ok(())
    }

    /// The server ends a stream after some time to check the credentials again, so it is reopened.
    async fn follow(&mut self, tail: usize) -> anyhow::Result<()> {
        let mut tail = tail.min(PAGE_SIZE);
        let mut last_time = String::new();
        loop {
            let path = self.path("follow", &[("tail", &tail.to_string())]);
            let request = Request::builder().uri(path).body(Full::default())?;
            let mut lines = self.session.http.lines(request).await?.boxed();

            let mut printed_until = last_time.clone();
            while let Some(line) = lines.next().await {
                let batch: Response = view::read(&serde_json::from_slice(&line?)?);
                self.print_warnings(&batch);

                // The first line of a reopened stream has the tail, of which only the end is new.
                let printed_until = std::mem::take(&mut printed_until);
                let new = batch.entries.iter().filter(|entry| time_of(entry) > printed_until);
                self.print(new.clone())?;
                last_time = last_time.max(new.map(time_of).max().unwrap_or_default());
            }
            tail = if last_time.is_empty() { tail } else { PAGE_SIZE / 5 };
        }
    }

    async fn print_histogram(&mut self) -> anyhow::Result<()> {
        let histogram = self.get(self.path("histogram", &[("buckets", HISTOGRAM_BUCKETS)])).await?;
        if self.options.output == Format::Json {
            return output::print(&format!("{histogram}\n"));
        }

        let Histogram { start, step, counts, total } = view::read(&histogram);
        let highest = counts.iter().copied().max().unwrap_or(0).max(1);
        let width = highest.to_string().len();
        let mut text = String::new();
        for (index, count) in (0..).zip(counts) {
            let time = Timestamp::from_millisecond(start + index * step)?;
            let bar = "#".repeat((count * BAR_WIDTH).div_ceil(highest) as usize);
            text.push_str(format!("{time}  {count:>width$}  {bar}").trim_end());
            text.push('\n');
        }
        output::print(&format!("{text}Total: {total}\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_cannot_control_the_terminal() {
        assert_eq!(
            without_terminal_commands("[1m\u{1b}[31ma\u{1b}]0;b\u{7}\r\n\tc"),
            "[1ma]0;b\n\tc"
        );
    }
}
