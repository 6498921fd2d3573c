//! `ctl query`: evaluates a PromQL expression on the built-in monitoring.

use clap::Args;
use jiff::Timestamp;
use serde::Deserialize;

use crate::cli::ctl::output::{self, ColumnWidths, OutputFormat, notice};
use crate::cli::ctl::prometheus::{self, format_labels, printable};
use crate::cli::ctl::session::Session;
use crate::model::view::{self, Strings};
use crate::object::{Value, time};
use crate::stdx::encoding::duration;

/// The number of steps of a range query without `--step`.
const DEFAULT_STEPS: u64 = 20;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Response {
    data: Data,
}

/// The form of the result depends on its type.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Data {
    result_type: String,
    result: Value,
}

/// A series has one point in a vector, and several in a matrix. A point is a time and a value.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Series {
    metric: Strings,
    value: Value,
    values: Vec<Value>,
}

/// Arguments of `ctl query`.
#[derive(Args, Clone, Debug)]
pub struct Query {
    /// The expression, such as 'sum by (pod) (rate(container_cpu_usage_seconds_total[5m]))'
    #[arg(value_name = "PROMQL")]
    expression: String,
    /// Evaluate at this time, or end the range there: RFC 3339 or Unix seconds [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    time: Option<Timestamp>,
    /// Evaluate over a range of this length, such as 30m or 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds)]
    since: Option<u64>,
    /// Interval between the evaluations of a range [default: a twentieth of the range]
    #[arg(long, value_name = "DURATION", value_parser = parse_seconds, requires = "since")]
    step: Option<u64>,
    /// Output format: json or yaml, as Prometheus responds
    #[arg(long, short, value_name = "FORMAT")]
    output: Option<OutputFormat>,
    /// Do not print the header row
    #[arg(long)]
    no_headers: bool,
}

fn from_unix_seconds(seconds: f64) -> Option<Timestamp> {
    let millis = seconds.is_finite().then(|| (seconds * 1000.0).round() as i64)?;
    Timestamp::from_millisecond(millis).ok()
}

fn parse_time(text: &str) -> Result<Timestamp, String> {
    let time = time::parse(text).or_else(|| from_unix_seconds(text.parse().ok()?));
    time.ok_or_else(|| "use Unix seconds or a time like 2026-01-31T12:00:00Z".to_owned())
}

/// Parses a duration that may start with days.
pub(super) fn parse_seconds(text: &str) -> Result<u64, String> {
    let seconds = duration::parse_with_days(text).map(|it| it.as_secs()).filter(|it| *it > 0);
    seconds.ok_or_else(|| "use a duration of at least 1s, like 90s, 2h or 7d".to_owned())
}

impl Query {
    pub async fn run(&self, session: &Session) -> anyhow::Result<i32> {
        let response = self.request(session).await?;
        if prometheus::print_unformatted(&response, self.output.unwrap_or_default())? {
            return Ok(0);
        }

        let data = view::read::<Response>(&response).data;
        let result = &data.result;
        let (header, mut rows): (&[&str], _) = match data.result_type.as_str() {
            "vector" => (&["SERIES", "VALUE"], vector_rows(result)),
            "matrix" => (&["SERIES", "TIME", "VALUE"], matrix_rows(result)),
            _ => return output::print(&format!("{}\n", value_of(result))).map(|()| 0),
        };
        if rows.is_empty() {
            notice!("No series found.");
            return Ok(0);
        }

        if !self.no_headers {
            rows.insert(0, header.iter().map(|title| (*title).to_owned()).collect());
        }
        output::print(&ColumnWidths::default().lines(&rows))?;
        Ok(0)
    }

    async fn request(&self, session: &Session) -> anyhow::Result<Value> {
        let query = ("query", self.expression.as_str());
        let Some(length) = self.since else {
            let time = self.time.map(|time| time.to_string()).unwrap_or_default();
            return prometheus::request(session, "query", &[query, ("time", &time)]).await;
        };

        let end = self.time.unwrap_or_else(Timestamp::now).as_second();
        let step = self.step.unwrap_or(length.div_ceil(DEFAULT_STEPS));
        // The last step is at the end of the range, where the newest values are.
        let start = end.saturating_sub_unsigned(length / step * step);

        let start = start.to_string();
        let end = end.to_string();
        let step = step.to_string();
        let parameters = [query, ("start", &start), ("end", &end), ("step", &step)];
        prometheus::request(session, "query_range", &parameters).await
    }
}

fn value_of(point: &Value) -> String {
    printable(point[1].as_str().unwrap_or(""))
}

fn vector_rows(result: &Value) -> Vec<Vec<String>> {
    let series: Vec<Series> = view::read(result);
    series.iter().map(|it| vec![format_labels(&it.metric, &[]), value_of(&it.value)]).collect()
}

fn matrix_rows(result: &Value) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for series in view::read::<Vec<Series>>(result) {
        let labels = format_labels(&series.metric, &[]);
        for point in &series.values {
            let time = point[0].as_f64().and_then(from_unix_seconds).map(time::seconds);
            rows.push(vec![labels.clone(), time.unwrap_or_default(), value_of(point)]);
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn durations_may_have_days() {
        let parsed = ["90s", "7d", "1d12h", "0", "5", "d"].map(|text| parse_seconds(text).ok());
        assert_eq!(parsed, [Some(90), Some(604_800), Some(129_600), None, None, None]);
    }

    #[test]
    fn label_values_are_quoted_and_cannot_control_the_terminal() {
        let metric = json!({"__name__": "up", "job": "a\"\u{1b}[2J\u{9b}"});
        let rows = matrix_rows(&json!([{"metric": metric, "values": [[60.5, "1"]]}]));
        assert_eq!(rows, [[r#"up{job="a\"\u001b[2J "}"#, "1970-01-01T00:01:00Z", "1"]]);
    }
}
