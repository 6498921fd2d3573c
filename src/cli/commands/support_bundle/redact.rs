//! Removes secrets from the parts of a support bundle.
//!
//! Fields that may hold a secret are replaced by name. Their values are then also removed from messages
//! and logs, and text that has the shape of a credential is removed everywhere.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Map, Value};

use super::messages::{self, REDACTED};
use crate::stdx::sort::StableSort;

/// Minimum length of a secret value to search for in logs. Shorter values, such as "true" and port
/// numbers, would match unrelated text.
const VALUE_LENGTH_MIN: usize = 8;
/// Maximum number of secret values to search for in logs, which bounds the cost of redaction.
const VALUES_MAX: usize = 5000;
/// Words in the names of settings and variables that hold a secret.
const SECRET_WORDS: [&str; 8] =
    ["token", "secret", "passw", "passphrase", "key", "auth", "credential", "datastore-endpoint"];
/// Fields of objects whose strings are all chosen by users and may be secrets.
const FREE_TEXT_FIELDS: [&str; 5] =
    ["annotations", "args", "command", "options", "volumeAttributes"];
/// Pod fields that are lists of name/value pairs, whose values may be secrets.
const NAMED_VALUE_FIELDS: [&str; 2] = ["env", "httpHeaders"];

/// Regular expressions that match credentials. The capture groups `keep` and `end` are not redacted. No
/// match includes a quote, so JSON stays valid.
static CREDENTIALS: LazyLock<Vec<Regex>> = LazyLock::new(|| {
    let patterns = [
        r"(?-u:\b)[a-z0-9]{6}\.[a-z0-9]{16}(?-u:\b)",
        r"eyJ[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]*",
        r"(?:AKIA|ASIA)[A-Z0-9]{16}",
        r#"-----BEGIN [A-Z ]*PRIVATE KEY-----[^"]*?-----END [A-Z ]*PRIVATE KEY-----"#,
        r"(?<keep>(?:Bearer|Basic) )[A-Za-z0-9._~+/=-]{16,}",
        r#"(?<keep>://)[^/\s"\\]+(?<end>@)"#,
        r#"(?i)(?<keep>[?&][a-z_-]*(?:token|secret|password|key|signature|credential)[a-z_-]*=)[^&\s"\\]+"#,
    ];
    patterns.iter().map(|pattern| Regex::new(pattern).expect("the pattern is valid")).collect()
});

/// Redacts the files of a support bundle, and remembers secret values to remove them from other files.
#[derive(Default)]
pub(super) struct Redactor {
    /// Secrets of clusterd itself, which are removed everywhere.
    secrets: BTreeSet<String>,
    /// Values from pods. Most are ordinary words, so they are removed only from messages and logs.
    pod_values: BTreeSet<String>,
}

impl Redactor {
    /// Remembers the value of an environment variable if its name suggests a secret.
    pub(super) fn learn_variable(&mut self, name: &str, value: &str) {
        if is_secret_name(name) && !value.starts_with('/') {
            remember(&mut self.secrets, value);
        }
    }

    /// Redacts a configuration file.
    pub(super) fn redact_settings(&mut self, settings: &mut Map<String, Value>) {
        for (key, value) in settings {
            match is_secret_name(key) {
                true => replace_scalars(value, &mut self.secrets),
                false => self.redact_nested_settings(value),
            }
        }
    }

    /// Redacts nested maps, and entries such as `name=value` in `kubelet-arg`.
    fn redact_nested_settings(&mut self, value: &mut Value) {
        match value {
            Value::Object(settings) => self.redact_settings(settings),
            Value::Array(items) => {
                items.iter_mut().for_each(|item| self.redact_nested_settings(item));
            }
            Value::String(text) => {
                if let Some((name, secret)) = text.split_once('=')
                    && is_secret_name(name)
                {
                    remember(&mut self.secrets, secret);
                    *text = format!("{name}={REDACTED}");
                }
            }
            _ => {}
        }
    }

    /// Redacts a list of nodes, pods or events. Pods must be passed before events.
    pub(super) fn redact_objects(&mut self, objects: &mut Value) {
        visit_objects(objects, &mut |fields| redact_fields(fields, &mut self.pod_values));

        visit_objects(objects, &mut |fields| {
            messages::remove_output(fields);
            if let Some(Value::String(message)) = fields.get_mut("message") {
                *message = remove_values(message, &self.pod_values);
            }
        });
    }

    /// Redacts a log. Audit events are left out, because they may contain whole objects.
    pub(super) fn redact_log(&self, log: &str) -> String {
        let log = messages::without_hook_records(log);
        let lines = log.split_inclusive('\n').filter(|line| !line.contains("\"audit.k8s.io/"));
        remove_values(&lines.collect::<String>(), &self.pod_values)
    }

    /// Removes clusterd's own secrets, and whatever has the shape of a credential.
    pub(super) fn redact_text(&self, text: &str) -> String {
        let replacement = format!("${{keep}}{REDACTED}${{end}}");
        CREDENTIALS.iter().fold(remove_values(text, &self.secrets), |text, pattern| {
            pattern.replace_all(&text, replacement.as_str()).into_owned()
        })
    }
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_lowercase();
    !name.ends_with("file") && SECRET_WORDS.iter().any(|word| name.contains(word))
}

fn remember(values: &mut BTreeSet<String>, value: &str) {
    if value.trim().len() >= VALUE_LENGTH_MIN && values.len() < VALUES_MAX {
        values.insert(value.trim().to_owned());
    }
}

fn remove_values(text: &str, values: &BTreeSet<String>) -> String {
    let mut found: Vec<&String> = values.iter().filter(|value| text.contains(*value)).collect();
    // Replace longer secrets first, because one may contain another.
    found.sort_stable_by_key(|value| std::cmp::Reverse(value.len()));
    found.into_iter().fold(text.to_owned(), |text, value| text.replace(value, REDACTED))
}

/// Replaces the strings and numbers in `value`, and adds them to `seen`.
fn replace_scalars(value: &mut Value, seen: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => fields.values_mut().for_each(|item| replace_scalars(item, seen)),
        Value::Array(items) => items.iter_mut().for_each(|item| replace_scalars(item, seen)),
        Value::String(_) | Value::Number(_) => {
            remember(seen, &value.as_str().map_or_else(|| value.to_string(), str::to_owned));
            *value = REDACTED.into();
        }
        Value::Null | Value::Bool(_) => {}
    }
}

/// Calls `visit` for every JSON object in `value`, parents first.
fn visit_objects(value: &mut Value, visit: &mut impl FnMut(&mut Map<String, Value>)) {
    match value {
        Value::Object(fields) => {
            visit(fields);
            fields.values_mut().for_each(|item| visit_objects(item, visit));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| visit_objects(item, visit)),
        _ => {}
    }
}

fn redact_fields(fields: &mut Map<String, Value>, seen: &mut BTreeSet<String>) {
    fields.remove("managedFields");
    for (name, value) in fields {
        if FREE_TEXT_FIELDS.contains(&name.as_str()) {
            replace_scalars(value, seen);
        } else if NAMED_VALUE_FIELDS.contains(&name.as_str()) {
            let items = value.as_array_mut().into_iter().flatten();
            let values = items.filter_map(|item| item.get_mut("value"));
            values.for_each(|value| replace_scalars(value, seen));
        } else if name == "terminated"
            // A container writes its own termination message.
            && let Some(message) = value.get_mut("message")
        {
            *message = REDACTED.into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn credentials_are_recognized_by_their_shape() {
        for (text, expected) in [
            ("K10ab::abcdef.0123456789abcdef!", "K10ab::REDACTED!"),
            ("jwt eyJhbGciOiJSUzI1NiJ9.eyJhIjoxfQ.c2ln end", "jwt REDACTED end"),
            ("https://me:p@ss@proxy:3128/a", "https://REDACTED@proxy:3128/a"),
            ("/b?region=eu&X-Amz-Signature=0a1b&x=1", "/b?region=eu&X-Amz-Signature=REDACTED&x=1"),
            (
                "a -----BEGIN EC PRIVATE KEY-----\nMHc\n-----END EC PRIVATE KEY----- b",
                "a REDACTED b",
            ),
            ("docker://0123 nginx@sha256:ab", "docker://0123 nginx@sha256:ab"),
        ] {
            assert_eq!(Redactor::default().redact_text(text), expected);
        }
    }

    #[test]
    fn only_messages_that_quote_no_program_stay() {
        for (reason, message, expected) in [
            ("FailedScheduling", "0/1 nodes are available", "0/1 nodes are available"),
            ("BackupHookFailed", "exit code 1: 1234", REDACTED),
            ("BackupFailed", "the pre-hook failed: 1234", REDACTED),
            ("HelmFailed", "unknown anchor '1234'", REDACTED),
            ("RolledBack", "1234", REDACTED),
            ("OfAnotherController", "1234", REDACTED),
            ("Unhealthy", "Liveness probe failed: 1234", "Liveness probe failed: REDACTED"),
            (
                "Unhealthy",
                "Startup probe failed: Get \"http://db/1234\": connection refused",
                "Startup probe failed: connection refused: REDACTED",
            ),
        ] {
            let mut event = json!({"involvedObject": {}, "reason": reason, "message": message});
            Redactor::default().redact_objects(&mut event);
            assert_eq!(event["message"], expected);
        }

        let mut states = json!([
            {"terminated": {"reason": "Error", "message": "1234"}},
            {"waiting": {"reason": "PostStartHookError", "message": "1234"}},
        ]);
        Redactor::default().redact_objects(&mut states);
        assert!(!states.to_string().contains("1234"), "{states}");
    }

    #[test]
    fn hook_output_in_the_log_of_an_older_release_is_left_out() {
        let next = "2026-01-01T00:00:01.000000Z  INFO clusterd::runtime: next\n";
        let log = format!(
            "2026-01-01T00:00:00.000000Z DEBUG clusterd::runtime: preStop hook failed error=1234\n\
             2026-01-01T00:00:00.000000Z ERROR app: 1234\n{next}"
        );
        assert_eq!(Redactor::default().redact_log(&log), next);
    }
}
