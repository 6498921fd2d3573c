//! Requests to the cluster's Prometheus HTTP API, for `ctl query` and `ctl alerts`.

use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt, Full};
use serde::Deserialize;

use crate::cli::ctl::output::{self, OutputFormat, notice};
use crate::cli::ctl::session::Session;
use crate::client::error::transport_error;
use crate::client::http::status_from_response;
use crate::model::view::{self, Strings};
use crate::object::Value;
use crate::stdx::encoding::percent;

const API: &str = "/clusterd/v1/prometheus/api/v1";

/// What every response has besides its data.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Envelope {
    status: String,
    error: String,
    warnings: Vec<String>,
    infos: Vec<String>,
}

/// Calls an endpoint, prints the response's warnings and returns the response. Empty parameters are left
/// out. Without `--namespace`, the result covers all namespaces that the user may see.
pub(super) async fn request(
    session: &Session,
    endpoint: &str,
    parameters: &[(&str, &str)],
) -> anyhow::Result<Value> {
    let namespace = if session.namespace_is_explicit { session.namespace.as_str() } else { "" };
    let all = parameters.iter().copied().chain([("namespace", namespace)]);
    let pairs: Vec<String> = all
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{name}={}", percent::encode(value)))
        .collect();

    let request = Request::post(format!("{API}/{endpoint}"))
        .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
        .body(Full::new(Bytes::from(pairs.join("&"))))?;

    let response = session.http.send(request).await?;
    let code = response.status().as_u16();
    let bytes = response.into_body().collect().await.map_err(transport_error)?.to_bytes();

    let body: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    let envelope: Envelope = view::read(&body);
    match envelope.status.as_str() {
        "success" => {}
        "error" => anyhow::bail!("{}", envelope.error),
        _ => return Err(status_from_response(code, &bytes).into()),
    }

    for (texts, label) in [(&envelope.warnings, "Warning"), (&envelope.infos, "Note")] {
        for text in texts {
            notice!("{label}: {}", printable(text));
        }
    }
    Ok(body)
}

/// Prints a response as JSON or YAML if `format` asks for it, and returns whether it did.
pub(super) fn print_unformatted(response: &Value, format: OutputFormat) -> anyhow::Result<bool> {
    match format {
        OutputFormat::Table | OutputFormat::Wide => Ok(false),
        OutputFormat::Name => anyhow::bail!("name is not supported here; use json or yaml"),
        OutputFormat::Json | OutputFormat::Yaml => {
            output::print_data(&output::object(response, format)?).map(|()| true)
        }
    }
}

/// Puts text from a scraped target or a rule on one line.
pub(super) fn printable(text: &str) -> String {
    text.trim().replace(char::is_control, " ")
}

/// Formats a label set as a PromQL selector, without the labels in `hidden`.
pub(super) fn format_labels(labels: &Strings, hidden: &[&str]) -> String {
    let pairs: Vec<String> = labels
        .iter()
        .filter(|(name, _)| *name != "__name__" && !hidden.contains(&name.as_str()))
        .map(|(name, value)| format!("{name}={}", Value::from(value.as_str())))
        .collect();
    match labels.get("__name__").map_or("", String::as_str) {
        name if pairs.is_empty() && !name.is_empty() => printable(name),
        name => printable(&format!("{name}{{{}}}", pairs.join(", "))),
    }
}
