//! Elasticsearch's bulk API, with documents that have Filebeat's field names.
//!
//! Each document is created under a fixed ID. A request can therefore be repeated as a whole: documents
//! that were already stored fail with a conflict, which counts as success.

use jiff::Timestamp;
use jiff::fmt::strtime;
use serde_json::json;
use url::Url;

use super::{ExportProtocol, RetryReason, entry_id};
use crate::delivery::telemetry::{Outcome, Response};
use crate::object::{Value, meta};
use crate::observability::logging::entry::Entry;

pub(super) const DEFAULT_INDEX: &str = "clusterd-logs-%Y.%m.%d";
/// The errors of a document that does not fit the mapping.
const MAPPING_ERRORS: [&str; 3] =
    ["document_parsing_exception", "mapper_parsing_exception", "strict_dynamic_mapping_exception"];
/// The error that Elasticsearch uses both for documents and for its own set-up.
const AMBIGUOUS_ERROR: &str = "illegal_argument_exception";
/// Parts of reasons that blame the set-up, whatever the error's type.
const SETUP_REASONS: [&str; 4] =
    ["pipeline with id", "no write index", "Failed to parse mapping", "shards open"];
/// Parts of the reasons for [`AMBIGUOUS_ERROR`] that blame the document.
const DOCUMENT_REASONS: [&str; 5] =
    ["mapper [", "object mapping", "immense term", "Limit of total fields", "failed to parse"];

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
    fn interpret(&self, response: &Response) -> Result<Outcome, RetryReason> {
        if !response.status.is_success() {
            return Err(RetryReason::Refused { response: response.describe() });
        }

        let result: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        if !result["errors"].is_boolean() && !result["items"].is_array() {
            return Err(RetryReason::NotBulkApi { response: response.describe() });
        }

        let items = result["items"].as_array().map_or(&[][..], Vec::as_slice);
        let last_stored = items.iter().rposition(|item| ItemFailure::of(item).is_none());

        let mut count = 0;
        let mut first_reason = None;
        for (index, item) in items.iter().enumerate() {
            let Some(failure) = ItemFailure::of(item) else { continue };
            let reason = format!("{}: {}", failure.kind, failure.reason);
            if !failure.is_final(last_stored.is_some_and(|stored| stored > index)) {
                return Err(RetryReason::DocumentFailed { status: failure.status, reason });
            }
            count += 1;
            first_reason.get_or_insert(reason);
        }
        Ok(first_reason.map_or(Outcome::Accepted, |reason| Outcome::Rejected { count, reason }))
    }
}

/// Why one document of a request was not stored.
struct ItemFailure<'a> {
    status: u64,
    kind: &'a str,
    reason: &'a str,
}

impl<'a> ItemFailure<'a> {
    fn of(item: &'a Value) -> Option<Self> {
        let item = item.get("create").unwrap_or(&item["index"]);
        let status = item["status"].as_u64().filter(|status| !matches!(status, 200..=299 | 409))?;
        Some(Self {
            status,
            kind: meta::text(item, &["error", "type"]),
            reason: meta::text(item, &["error", "reason"]),
        })
    }

    /// Whether the document is at fault, so that a retry cannot help. In doubt it is kept: a later
    /// document that is stored shows that the set-up works, and each retry takes the new entries along.
    fn is_final(&self, is_later_one_stored: bool) -> bool {
        if self.status != 400 || self.mentions(&SETUP_REASONS) {
            return false;
        }

        match self.kind {
            AMBIGUOUS_ERROR => is_later_one_stored || self.mentions(&DOCUMENT_REASONS),
            kind => MAPPING_ERRORS.contains(&kind),
        }
    }

    fn mentions(&self, parts: &[&str]) -> bool {
        parts.iter().any(|part| self.reason.contains(part))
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

    /// Returns whether entries are dropped. An empty reason stands for a stored document.
    fn drops(kind: &str, reasons: &[&str]) -> bool {
        let items = reasons.iter().map(|reason| match reason.is_empty() {
            true => json!({"create": {"status": 201}}),
            false => json!({"create": {"status": 400, "error": {"type": kind, "reason": reason}}}),
        });
        let body = json!({"errors": true, "items": items.collect::<Value>()}).to_string().into();

        let bulk = Bulk { node: String::new(), labels: Vec::new(), index: String::new() };
        bulk.interpret(&Response { status: http::StatusCode::OK, body, retry_after: None }).is_ok()
    }

    #[test]
    fn a_fault_of_the_setup_is_retried() {
        for reason in [
            "pipeline with id [sieve] does not exist",
            "no write index is defined for alias [logs]",
            "Validation Failed: 1: this cluster currently has [1000]/[1000] maximum shards open;",
            "unknown setting [index.sieve]",
        ] {
            assert!(!drops(AMBIGUOUS_ERROR, &[reason, reason]), "{reason}");
            assert!(!drops(AMBIGUOUS_ERROR, &["", reason]), "a new index: {reason}");
        }
        assert!(!drops("mapper_parsing_exception", &["Failed to parse mapping: no analyzer [a]"]));
    }

    #[test]
    fn a_bad_document_does_not_block_the_export() {
        assert!(drops(
            AMBIGUOUS_ERROR,
            &["mapper [a] cannot be changed from type [long] to [text]"]
        ));
        assert!(drops(AMBIGUOUS_ERROR, &["Provided Grok expressions do not match", ""]));
    }
}
