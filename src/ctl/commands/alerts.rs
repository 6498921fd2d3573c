//! `ctl alerts`: lists the alerts that are firing or pending.

use clap::Args;
use jiff::Timestamp;

use crate::ctl::output::{self, ColumnWidths, OutputFormat, notice};
use crate::ctl::prometheus::{self, format_labels, printable};
use crate::ctl::session::Session;
use crate::object::{Value, meta, time};

const HEADER: [&str; 7] = ["NAME", "STATE", "SEVERITY", "NAMESPACE", "AGE", "MESSAGE", "LABELS"];
/// The labels that have a column of their own.
const COLUMN_LABELS: [&str; 3] = ["alertname", "severity", "namespace"];

/// Arguments of `ctl alerts`.
#[derive(Args, Clone, Debug)]
pub struct Alerts {
    /// Show only alerts in this state
    #[arg(long, value_name = "STATE", value_parser = ["firing", "pending"])]
    state: Option<String>,
    /// Show the alerts of all namespaces, which is the default without --namespace
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Output format: wide, json or yaml
    #[arg(long, short, value_name = "FORMAT")]
    output: Option<OutputFormat>,
    /// Do not print the header row
    #[arg(long)]
    no_headers: bool,
}

impl Alerts {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        anyhow::ensure!(
            !(self.all_namespaces && session.namespace_is_explicit),
            "--all-namespaces and --namespace cannot be used together"
        );
        let mut response = prometheus::request(session, "alerts", &[]).await?;
        let mut alerts = response["data"]["alerts"].as_array().cloned().unwrap_or_default();
        alerts.retain(|alert| self.state.as_deref().is_none_or(|state| alert["state"] == state));
        alerts.sort_by_cached_key(urgency);
        let now = Timestamp::now();
        let mut rows: Vec<Vec<String>> = alerts.iter().map(|alert| row(alert, now)).collect();
        meta::set(&mut response, &["data", "alerts"], alerts);
        let format = self.output.unwrap_or_default();
        if prometheus::print_unformatted(&response, format)? {
            return Ok(0);
        }
        if rows.is_empty() {
            notice!("No alerts are {}.", self.state.as_deref().unwrap_or("firing or pending"));
            return Ok(0);
        }
        if !self.no_headers {
            rows.insert(0, HEADER.map(str::to_owned).into());
        }
        if format != OutputFormat::Wide {
            rows.iter_mut().for_each(|row| row.truncate(HEADER.len() - 1));
        }
        output::print(&ColumnWidths::default().lines(&rows))?;
        Ok(0)
    }
}

/// Returns the sort key of an alert: firing before pending, then by severity, name and labels.
fn urgency(alert: &Value) -> (bool, usize, String) {
    let labels = &alert["labels"];
    let severity = ["critical", "warning", "info"].iter().position(|it| labels["severity"] == *it);
    let name = format!("{} {labels}", labels["alertname"]);
    (alert["state"] != "firing", severity.unwrap_or(usize::MAX), name)
}

fn row(alert: &Value, now: Timestamp) -> Vec<String> {
    let cell = |text: &str| if text.is_empty() { "<none>".to_owned() } else { printable(text) };
    let label = |name: &str| cell(meta::text(alert, &["labels", name]));
    let since = time::parse(meta::text(alert, &["activeAt"])).unwrap_or(now);
    let texts =
        ["description", "message", "summary"].map(|name| meta::text(alert, &["annotations", name]));
    vec![
        label("alertname"),
        cell(meta::text(alert, &["state"])),
        label("severity"),
        label("namespace"),
        time::human_duration((now.as_second() - since.as_second()).max(0)),
        cell(texts.into_iter().find(|text| !text.is_empty()).unwrap_or("")),
        format_labels(&alert["labels"], &COLUMN_LABELS),
    ]
}
