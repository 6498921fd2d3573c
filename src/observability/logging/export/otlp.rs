//! OTLP/HTTP in protobuf, with the attribute names of OpenTelemetry's semantic conventions.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use prost::Message;
use url::Url;

use super::{ExportProtocol, RetryReason, entry_id};
use crate::delivery::telemetry::{Outcome, Response};
use crate::observability::logging::entry::{Entry, Level};

/// The fields from which `service.name` is taken, in order of preference.
const SERVICE_NAME_FIELDS: [&str; 4] =
    ["label.app.kubernetes.io/name", "label.app", "container", "source"];

#[derive(Message)]
struct ExportLogsRequest {
    #[prost(message, repeated, tag = "1")]
    resource_logs: Vec<ResourceLogs>,
}

#[derive(Message)]
struct ResourceLogs {
    #[prost(message, required, tag = "1")]
    resource: Resource,
    /// A repeated field, of which one element is sent.
    #[prost(message, required, tag = "2")]
    scope_logs: ScopeLogs,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct ScopeLogs {
    #[prost(message, repeated, tag = "2")]
    log_records: Vec<LogRecord>,
}

#[derive(Message)]
struct LogRecord {
    #[prost(fixed64, tag = "1")]
    time_unix_nano: u64,
    #[prost(int32, tag = "2")]
    severity_number: i32,
    #[prost(string, tag = "3")]
    severity_text: String,
    #[prost(message, required, tag = "5")]
    body: AnyValue,
    #[prost(message, repeated, tag = "6")]
    attributes: Vec<KeyValue>,
    #[prost(fixed64, tag = "11")]
    observed_time_unix_nano: u64,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, required, tag = "2")]
    value: AnyValue,
}

/// A `oneof`: exactly one field is set.
#[derive(Message)]
struct AnyValue {
    #[prost(string, optional, tag = "1")]
    string_value: Option<String>,
    #[prost(int64, optional, tag = "3")]
    int_value: Option<i64>,
}

#[derive(Message)]
struct ExportLogsResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Message)]
struct PartialSuccess {
    #[prost(uint64, tag = "1")]
    rejected_log_records: u64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// The encoder of OTLP requests.
pub(super) struct Otlp {
    pub node: String,
    pub labels: Vec<(String, String)>,
}

/// Appends `/v1/logs` to a receiver's URL, unless it is there.
pub(super) fn complete_url(url: &mut Url) {
    let path = url.path().trim_end_matches('/');
    let path = format!("{}/v1/logs", path.strip_suffix("/v1/logs").unwrap_or(path));
    url.set_path(&path);
}

fn string_value(text: &str) -> AnyValue {
    AnyValue { string_value: Some(text.to_owned()), int_value: None }
}

/// Returns the attribute name of a field that describes a single record and not its origin.
fn record_attribute(field: &str) -> Option<&'static str> {
    Some(match field {
        "stream" => "log.iostream",
        "module" => "clusterd.module",
        "reason" => "k8s.event.reason",
        "kind" => "k8s.object.kind",
        "object" => "k8s.object.name",
        _ => return None,
    })
}

impl Otlp {
    fn resource(&self, entry: &Entry) -> Resource {
        let mut attributes = BTreeMap::new();
        let is_container = entry.fields.get("source") == Some("container");
        for (name, text) in entry.fields.iter().filter(|(name, _)| record_attribute(name).is_none())
        {
            let mut value = string_value(text);
            let key = match name {
                "node" | "namespace" | "pod" | "container" => format!("k8s.{name}.name"),
                "uid" if is_container => "k8s.pod.uid".to_owned(),
                "restart" => {
                    value = AnyValue { string_value: None, int_value: text.parse().ok() };
                    "k8s.container.restart_count".to_owned()
                }
                _ if name.starts_with("label.") => format!("k8s.pod.{name}"),
                _ => format!("clusterd.{name}"),
            };
            attributes.insert(key, value);
        }

        let service = SERVICE_NAME_FIELDS.iter().find_map(|name| entry.fields.get(name));
        attributes.extend(service.map(|name| ("service.name".to_owned(), string_value(name))));
        attributes.extend(self.labels.iter().map(|(key, text)| (key.clone(), string_value(text))));

        let attributes = attributes.into_iter().map(|(key, value)| KeyValue { key, value });
        Resource { attributes: attributes.collect() }
    }

    fn record(&self, entry: &Entry) -> LogRecord {
        let id = entry_id(&self.node, entry);
        let fields =
            entry.fields.iter().filter_map(|(name, text)| Some((record_attribute(name)?, text)));
        let attributes = fields.chain([("log.record.uid", id.as_str())]);

        let time = u64::try_from(entry.time).unwrap_or(0);
        LogRecord {
            time_unix_nano: time,
            observed_time_unix_nano: time,
            severity_number: match entry.level {
                Level::Unknown => 0,
                Level::Debug => 5,
                Level::Info => 9,
                Level::Warn => 13,
                Level::Error => 17,
            },
            severity_text: entry.level.name().unwrap_or("").to_uppercase(),
            body: string_value(&entry.message),
            attributes: attributes
                .map(|(key, text)| KeyValue { key: key.to_owned(), value: string_value(text) })
                .collect(),
        }
    }
}

impl ExportProtocol for Otlp {
    fn content_type(&self) -> &'static str {
        "application/x-protobuf"
    }

    fn encode(&self, entries: &[Entry]) -> Vec<u8> {
        let mut resource_logs = Vec::new();
        let mut positions = HashMap::new();
        for entry in entries {
            let position = *positions.entry(Arc::as_ptr(&entry.fields)).or_insert_with(|| {
                let resource = self.resource(entry);
                let scope_logs = ScopeLogs::default();
                resource_logs.push(ResourceLogs { resource, scope_logs });
                resource_logs.len() - 1
            });
            resource_logs[position].scope_logs.log_records.push(self.record(entry));
        }
        ExportLogsRequest { resource_logs }.encode_to_vec()
    }

    /// A collector reports data that it can never accept with 400 or 500. Beyond the specification, this
    /// retries 401, 403 and 404, which mean that the configuration is wrong.
    fn interpret(&self, response: &Response) -> Result<Outcome, RetryReason> {
        match response.status.as_u16() {
            200..=299 => {}
            400 | 422 | 500 => {
                return Ok(Outcome::Rejected { count: u64::MAX, reason: response.describe() });
            }
            _ => return Err(RetryReason::Refused { response: response.describe() }),
        }

        if response.body.starts_with(b"<") {
            return Err(RetryReason::NotOtlp { response: response.describe() });
        }

        let decoded = ExportLogsResponse::decode(response.body.as_slice()).unwrap_or_default();
        Ok(match decoded.partial_success.filter(|partial| partial.rejected_log_records > 0) {
            Some(partial) => Outcome::Rejected {
                count: partial.rejected_log_records,
                reason: partial.error_message,
            },
            None => Outcome::Accepted,
        })
    }
}
