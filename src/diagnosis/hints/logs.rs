//! Recognizes common errors at the end of a container's log.
//!
//! A log is read only if the caller may read it, and only the matching line is quoted. A program
//! can survive an error that it has logged, so a match is a hint and not a cause.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use http::Request;
use http_body_util::{BodyExt, Limited};
use tokio::time::timeout;

use super::container::Container;
use crate::diagnosis::inquiry::Inquiry;
use crate::diagnosis::inventory::Item;
use crate::interfaces::node::full_body;
use crate::interfaces::service::Permission;
use crate::model::finding::{Finding, shell_word};
use crate::stdx::encoding::excerpt::{changes_layout, first_chars};

const LOGS_MAX: usize = 8;
const BYTES_MAX: usize = 32 * 1024;
const QUOTE_CHARS_MAX: usize = 300;
/// The signs of an error that is not among the symptoms.
const ERROR_SIGNS: &[&str] = &["error:", "[error]", "=error", "fatal", "exception:", "failed to "];
/// The signs of a line that is still about the error before it.
const SEQUEL_SIGNS: &[&str] = &["error", "fail", "retry", "waiting for"];
const TIMEOUT: Duration = Duration::from_secs(3);
const SYMPTOMS: &str = include_str!("symptoms.txt");

/// Logs by [`key`].
pub(super) type Logs = BTreeMap<String, String>;

pub(super) struct Wanted {
    node: String,
    key: String,
    query: &'static str,
}

pub(super) fn key(container: &Container<'_>) -> String {
    let pod = &container.pod.metadata;
    format!("{}/{}/{}", pod.namespace, pod.name, container.name)
}

pub(super) fn wanted(pods: &[&Item]) -> Vec<Wanted> {
    let wanted = pods.iter().copied().flat_map(Container::all).filter_map(|container| {
        let is_running = container.status()?.state.running.is_some();
        let query = match container.failed_exit() {
            Some(_) if is_running => "tailLines=40&previous=true",
            Some(_) => "tailLines=40",
            None if is_running => "tailLines=20&sinceSeconds=600",
            None => return None,
        };
        Some(Wanted { node: container.pod.spec.node_name.clone(), key: key(&container), query })
    });
    wanted.take(LOGS_MAX).collect()
}

pub(super) async fn read(inquiry: &Inquiry, namespace: &str, wanted: Vec<Wanted>) -> Logs {
    if !inquiry.caller.namespaces(Permission::GET_POD_LOGS).contains(namespace) {
        return Logs::new();
    }

    let logs = join_all(wanted.iter().map(|it| timeout(TIMEOUT, read_one(inquiry, it)))).await;
    wanted.into_iter().zip(logs).filter_map(|(it, log)| Some((it.key, log.ok()??))).collect()
}

async fn read_one(inquiry: &Inquiry, wanted: &Wanted) -> Option<String> {
    let Wanted { node, key, query } = wanted;
    let path = format!("/containerLogs/{key}?{query}&limitBytes={BYTES_MAX}");
    let request = Request::get(path).body(full_body("")).ok()?;

    let response = inquiry.context.fan_out.call_one(node, request).await.ok()?;
    if !response.status().is_success() {
        return None;
    }

    let body = Limited::new(response.into_body(), BYTES_MAX).collect().await.ok()?;
    Some(String::from_utf8_lossy(&body.to_bytes()).into_owned())
}

/// An error in a log, which is given in ASCII lower case.
#[derive(Default)]
pub(super) struct Symptom<'a> {
    pub reason: &'static str,
    pub line: &'a str,
    report: &'static str,
    advice: &'static str,
}

impl<'a> Symptom<'a> {
    /// Returns the last error that is recognized.
    pub(super) fn find(log: &'a str) -> Option<Self> {
        let entries = SYMPTOMS.split("\n\n").skip(1);
        log.lines().rev().find_map(|line| entries.clone().find_map(|it| Self::in_line(it, line)))
    }

    /// Returns the error that a container still has, as far as its log tells.
    pub(super) fn current(container: &Container<'_>, log: &'a str) -> Option<Self> {
        if container.failed_exit().is_some() {
            return Self::find(log);
        }

        let is_ready = container.status().is_some_and(|status| status.ready);
        let known = Self::find(log).filter(|it| !is_ready || !it.is_past(log));
        known.or_else(|| Self::unrecognized(log.trim_end().lines().next_back()?))
    }

    fn unrecognized(line: &'a str) -> Option<Self> {
        ERROR_SIGNS.iter().any(|it| line.contains(*it)).then_some(Self {
            reason: "ErrorLogged",
            line,
            report: "an error in its last line",
            advice: "Read its log.",
        })
    }

    /// Whether more has been logged since the error than between its last two occurrences.
    fn is_past(&self, log: &str) -> bool {
        // nslookup also reports the search domains that lack a name which it has found.
        if self.line.contains("can't find") && log.contains("\nname:") {
            return true;
        }

        let lines: Vec<&str> = log.lines().collect();
        let gaps: Vec<usize> = lines
            .split(|line| Symptom::find(line).is_some_and(|it| it.reason == self.reason))
            .map(|gap| gap.iter().filter(|line| is_progress(line)).count())
            .collect();
        match gaps[..] {
            [_, .., between, since] => since > between,
            [.., since] => since > 0,
            [] => false,
        }
    }

    /// Quotes the line as `original`, the log in its own case, has it.
    pub(super) fn quote(&self, original: &str) -> String {
        let line = original.lines().rfind(|it| it.eq_ignore_ascii_case(self.line));
        let line = line.unwrap_or_default().trim();
        if line.is_empty() {
            return String::new();
        }

        let start = first_chars(line, QUOTE_CHARS_MAX);
        let mut quote = "Its log: ".to_owned();
        for letter in start.chars() {
            if letter.is_control() || changes_layout(letter) {
                quote.extend(letter.escape_default());
            } else {
                quote.push(letter);
            }
        }
        if start == line { quote } else { quote + "..." }
    }

    fn in_line(entry: &'static str, line: &'a str) -> Option<Self> {
        let mut rows = entry.lines();
        let (reason, report) = rows.next()?.split_once(": ")?;
        let advice = rows.next_back()?;

        let mut signs = rows.flat_map(|it| it.trim_start().split(" | "));
        let is_shown = signs.any(|sign| sign.split(" & ").all(|phrase| has_phrase(line, phrase)));
        is_shown.then_some(Self { reason, line, report, advice })
    }

    pub(super) fn hint(&self, container: &Container<'_>) -> Option<Finding> {
        // A healthy server logs these for the mistakes of its clients.
        let is_routine = ["FileNotFound", "LoginRefused", "VariableUnset"].contains(&self.reason)
            && container.status().is_some_and(|status| status.ready);
        if self.reason.is_empty() || is_routine {
            return None;
        }

        let Container { pod, name, spec } = container;
        let fact = match self.reason {
            "ReadOnlyPath" if spec.security_context.read_only_root_filesystem => {
                "It has readOnlyRootFilesystem: true.".to_owned()
            }
            "AccessDenied" | "PrivilegedPort" => {
                container.user().map(|it| format!("It has runAsUser: {it}.")).unwrap_or_default()
            }
            _ => String::new(),
        };

        let summary = format!("Container {name} reports {}.", self.report);
        let command = pod.subject().command(&format!("logs -c {}", shell_word(name)));
        Some(
            Finding::risk(self.reason, summary).evidence(fact).advice(self.advice).command(command),
        )
    }
}

/// A status code counts only as a whole word, because times and IDs have the same digits.
fn has_phrase(line: &str, phrase: &str) -> bool {
    if phrase.parse::<u16>().is_err() {
        return line.contains(phrase);
    }

    let mut words = line.split([' ', '=', ':']);
    words.any(|word| word.trim_matches(|it: char| it.is_ascii_punctuation()) == phrase)
}

/// Whether a line shows other work, unlike a stack trace or the notice of a retry.
fn is_progress(line: &str) -> bool {
    line.starts_with(|it: char| !it.is_whitespace() && it != '}')
        && !SEQUEL_SIGNS.iter().any(|it| line.contains(*it))
}
