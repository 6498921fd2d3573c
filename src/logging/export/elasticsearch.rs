//! Elasticsearch's bulk API, with documents that have Filebeat's field names.
//!
//! Each document is created under a fixed ID. A request can therefore be repeated as a whole: documents
//! that were already stored fail with a conflict, which counts as success.

use jiff::Timestamp;
use jiff::fmt::strtime;
use serde_json::json;
use url::Url;

use super::{ExportProtocol, entry_id};
use crate::logging::entry::Entry;
use crate::object::{Value, meta};
use crate::stdx::http_sender::{Outcome, Response};

pub(super) const DEFAULT_INDEX: &str = "clusterd-logs-%Y.%m.%d";
/// The errors that one document causes. Others, such as a closed index or a lack of rights, are retried.
const DOCUMENT_ERRORS: [&str; 4] = [
    "document_parsing_exception",
    "mapper_parsing_exception",
    "strict_dynamic_mapping_exception",
    "illegal_argument_exception",
];

/// The encoder of bulk requests.
pub(super) struct Bulk {
    pub node: String,
    pub labels: Vec<(String, String)>,
    /// The index name, as a `strftime` format.
    pub index: String,
}

/// Parses the value of `--log-export-index`.
pub(super) fn parse_index(text: &str) -> Result<String, String> {
    let name = strtime::format(text, Timestamp::UNIX_EPOCH).unwrap_or_default();
    let is_invalid =
        |one: char| one.is_uppercase() || one.is_control() || "\\/*?\"<>| ,#:".contains(one);
    match name.is_empty() || name.starts_with(['-', '_', '+', '.']) || name.contains(is_invalid) {
        true => Err(format!("use a lower-case index name, such as {DEFAULT_INDEX}")),
        false => Ok(text.to_owned()),
    }
}

/// Appends `/_bulk` to a server's URL, unless it is there.
pub(super) fn complete_url(url: &mut Url) {
    let path = url.path().trim_end_matches('/');
    let path = format!("{}/_bulk", path.strip_suffix("/_bulk").unwrap_or(path));
    url.set_path(&path);
}

/// Replaces the dots in a key. With them, `app` and `app.kubernetes.io/name` would have conflicting types.
fn without_dots(key: &str) -> String {
    key.replace('.', "_")
}

impl Bulk {
    /// Builds the fields that all entries with the same origin share.
    fn origin_fields(&self, entry: &Entry) -> Value {
        let mut document = json!({});
        let is_container = entry.fields.get("source") == Some("container");
        for (name, value) in entry.fields.iter() {
            let label = name.strip_prefix("label.").map(without_dots);
            let path = match (name, &label) {
                (_, Some(label)) => vec!["kubernetes", "labels", label.as_str()],
                ("namespace", _) => vec!["kubernetes", "namespace"],
                ("node" | "pod" | "container", _) => vec!["kubernetes", name, "name"],
                ("uid", _) if is_container => vec!["kubernetes", "pod", "uid"],
                ("stream", _) => vec!["stream"],
                _ => vec!["clusterd", name],
            };
            meta::set(&mut document, &path, value);
        }
        for (name, value) in &self.labels {
            meta::set(&mut document, &["labels", &without_dots(name)], value.as_str());
        }
        document
    }
}

impl ExportProtocol for Bulk {
    fn content_type(&self) -> &'static str {
        "application/x-ndjson"
    }

    fn encode(&self, entries: &[Entry]) -> Vec<u8> {
        let mut body = Vec::new();
        for run in entries.chunk_by(|a, b| std::sync::Arc::ptr_eq(&a.fields, &b.fields)) {
            let mut document = self.origin_fields(&run[0]);
            for entry in run {
                let time = Timestamp::from_nanosecond(entry.time.into()).unwrap_or_default();
                let index = strtime::format(&self.index, time).unwrap_or_default();
                let id = entry_id(&self.node, entry);
                document["@timestamp"] = format!("{time:.9}").into();
                document["message"] = entry.message.as_str().into();
                match entry.level.name() {
                    Some(level) => document["log"] = json!({"level": level}),
                    None => drop(meta::remove(&mut document, &["log"])),
                }
                for line in [&json!({"create": {"_index": index, "_id": id}}), &document] {
                    // Writing a value to a vector cannot fail.
                    let _ = serde_json::to_writer(&mut body, line);
                    body.push(b'\n');
                }
            }
        }
        body
    }

    /// The requests are always well-formed, so the failure of a whole one is never the entries' fault.
    fn interpret(&self, response: &Response) -> Result<Outcome, String> {
        if !response.status.is_success() {
            return Err(response.describe());
        }
        let result: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        if !result["errors"].is_boolean() && !result["items"].is_array() {
            return Err(format!("not a response of the bulk API: {}", response.describe()));
        }
        let (mut count, mut first_reason) = (0, None);
        for item in result["items"].as_array().into_iter().flatten() {
            let item = item.get("create").unwrap_or(&item["index"]);
            if matches!(item["status"].as_u64(), Some(200..=299 | 409) | None) {
                continue;
            }
            let kind = meta::text(item, &["error", "type"]);
            let reason = format!("{kind}: {}", meta::text(item, &["error", "reason"]));
            if item["status"] != 400 || !DOCUMENT_ERRORS.contains(&kind) {
                return Err(format!("{} {reason}", item["status"]));
            }
            count += 1;
            first_reason.get_or_insert(reason);
        }
        Ok(first_reason.map_or(Outcome::Accepted, |reason| Outcome::Rejected { count, reason }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_documents_own_error_is_final() {
        let bulk = Bulk { node: String::new(), labels: Vec::new(), index: String::new() };
        let interpret = |status: u16, body: Value| {
            let (status, body) = (status.try_into().unwrap(), body.to_string().into_bytes());
            bulk.interpret(&Response { status, body, retry_after: None })
        };
        let with_item = |status: u16, kind: &str| {
            let item = json!({"status": status, "error": {"type": kind, "reason": "why"}});
            json!({"errors": true, "items": [{"create": {"status": 201}}, {"create": item}]})
        };
        assert_eq!(interpret(200, with_item(409, "conflict")), Ok(Outcome::Accepted));
        assert_eq!(
            interpret(200, with_item(400, "mapper_parsing_exception")),
            Ok(Outcome::Rejected { count: 1, reason: "mapper_parsing_exception: why".to_owned() })
        );
        for (status, body) in [
            (200, with_item(429, "es_rejected_execution_exception")),
            (200, with_item(400, "index_closed_exception")),
            (200, json!("a login page")),
            (400, json!({"error": "no handler found"})),
        ] {
            assert!(interpret(status, body.clone()).is_err(), "{body}");
        }
    }

    #[test]
    fn urls_and_index_names_are_checked() {
        for (given, path) in
            [("", "/_bulk"), ("/es/", "/es/_bulk"), ("/_bulk?pipeline=a", "/_bulk")]
        {
            let mut url = Url::parse(&format!("http://logs.test{given}")).unwrap();
            complete_url(&mut url);
            assert_eq!(url.path(), path);
        }
        assert!(parse_index(DEFAULT_INDEX).is_ok() && parse_index("logs-clusterd-default").is_ok());
        for invalid in ["", "Logs", "logs-%b", "logs-%", "a/b", "_a"] {
            assert!(parse_index(invalid).is_err(), "{invalid}");
        }
    }
}
