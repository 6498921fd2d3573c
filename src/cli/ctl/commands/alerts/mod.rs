//! `ctl alerts`: lists the alerts that are firing or pending, and manages their delivery.

mod receiver;
mod silence;

use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde::Deserialize;

use crate::cli::ctl::output::{self, ColumnWidths, OutputFormat, notice};
use crate::cli::ctl::prometheus::{self, format_labels, printable};
use crate::cli::ctl::session::Session;
use crate::model::view::{self, Strings};
use crate::object::{Value, meta, time};

const HEADER: [&str; 7] = ["NAME", "STATE", "SEVERITY", "NAMESPACE", "AGE", "MESSAGE", "LABELS"];
/// The labels that have a column of their own.
const COLUMN_LABELS: [&str; 3] = ["alertname", "severity", "namespace"];

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Response {
    data: Data,
}

/// The alerts stay JSON, because `--output` prints all their fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Data {
    alerts: Vec<Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Alert {
    state: String,
    active_at: String,
    labels: Strings,
    annotations: Annotations,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Annotations {
    description: String,
    message: String,
    summary: String,
}

impl Alert {
    fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }
}

#[derive(Clone, Debug, Subcommand)]
enum Action {
    /// Send alerts to a chat or by mail
    #[command(subcommand)]
    Receiver(receiver::ReceiverCommand),
    /// Hold back the messages about some alerts
    #[command(subcommand)]
    Silence(silence::SilenceCommand),
    /// Send a test message to every receiver, and show the answers
    Test,
}

/// Arguments of `ctl alerts`.
#[derive(Args, Clone, Debug)]
pub struct Alerts {
    #[command(subcommand)]
    action: Option<Action>,
    /// Show only alerts in this state
    #[arg(long, value_name = "STATE", value_parser = ["firing", "pending"])]
    state: Option<String>,
    /// Cover the alerts of all namespaces, which is the default without --namespace
    #[arg(long, short = 'A', global = true)]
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

        let Some(action) = &self.action else { return self.list(session).await };
        anyhow::ensure!(
            self.state.is_none() && self.output.is_none() && !self.no_headers,
            "--state, --output and --no-headers apply only to the list of alerts"
        );

        match action {
            Action::Receiver(command) => command.run(session).await?,
            Action::Silence(command) => command.run(session).await?,
            Action::Test => receiver::test(session).await?,
        }
        Ok(0)
    }

    async fn list(&self, session: &Session) -> anyhow::Result<i32> {
        let mut response = prometheus::request(session, "alerts", &[]).await?;
        let mut alerts = view::read::<Response>(&response).data.alerts;
        if let Some(state) = &self.state {
            alerts.retain(|alert| view::read::<Alert>(alert).state == *state);
        }
        alerts.sort_by_cached_key(|alert| urgency(&view::read(alert)));

        let now = Timestamp::now();
        let mut rows: Vec<_> = alerts.iter().map(|alert| row(&view::read(alert), now)).collect();
        let silenced = alerts.iter().filter(|alert| alert.get("silencedUntil").is_some()).count();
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

        if silenced > 0 {
            notice!("Silences cover {silenced} of these. See: clusterd ctl alerts silence ls");
        }
        Ok(0)
    }
}

/// Returns the sort key of an alert: firing before pending, then by severity, name and labels.
fn urgency(alert: &Alert) -> (bool, usize, String) {
    let severity =
        ["critical", "warning", "info"].iter().position(|it| alert.label("severity") == *it);
    let labels = serde_json::json!(alert.labels);
    let name = format!("{} {labels}", serde_json::json!(alert.labels.get("alertname")));
    (alert.state != "firing", severity.unwrap_or(usize::MAX), name)
}

fn cell(text: &str) -> String {
    if text.is_empty() { "<none>".to_owned() } else { printable(text) }
}

fn row(alert: &Alert, now: Timestamp) -> Vec<String> {
    let since = time::parse(&alert.active_at).unwrap_or(now);
    let Annotations { description, message, summary } = &alert.annotations;
    let text = [description, message, summary].into_iter().find(|text| !text.is_empty());

    vec![
        cell(alert.label("alertname")),
        cell(&alert.state),
        cell(alert.label("severity")),
        cell(alert.label("namespace")),
        time::human_duration((now.as_second() - since.as_second()).max(0)),
        cell(text.map_or("", String::as_str)),
        format_labels(&alert.labels, &COLUMN_LABELS),
    ]
}
