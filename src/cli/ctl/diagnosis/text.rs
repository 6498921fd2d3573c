//! Formats findings as text.
//!
//! Every field passes through [`line`], so that users' text can neither control the terminal nor start a line
//! that looks like one of ours, such as a command to run.

use crate::cli::ctl::output::escape;
use crate::model::finding::{Finding, Severity, Subject};
use crate::stdx::encoding::excerpt::{self, changes_layout};

const LOG_LINE_CHARS_MAX: usize = 300;

/// Returns `text` as one indented line, with its line feed.
pub(in crate::cli::ctl) fn line(indent: usize, text: &str) -> String {
    let text = text.trim_end().replace(changes_layout, " ");
    format!("{:indent$}{}\n", "", escape(&text))
}

/// Formats a line of a container's log. It starts with a bar, so that nobody mistakes an application's output
/// for our advice.
pub(in crate::cli::ctl) fn log_line(text: &str) -> String {
    let start = excerpt::first_chars(text, LOG_LINE_CHARS_MAX);
    let ellipsis = if start == text { "" } else { "..." };
    line(2, &format!("| {start}{ellipsis}"))
}

/// Names an object as `ctl why` takes it.
fn reference(subject: &Subject) -> String {
    let name = format!("{}/{}", subject.kind.to_lowercase(), subject.name);
    if subject.namespace.is_empty() { name } else { format!("{name} -n {}", subject.namespace) }
}

/// Returns the first line of a finding: its object and its summary. A risk without an object shows its reason
/// instead, which is the name that `--accept` takes.
pub(in crate::cli::ctl) fn title(finding: &Finding) -> String {
    match &finding.subject {
        Some(subject) => format!("{}: {}", reference(subject), finding.summary),
        None if finding.severity == Severity::Risk => {
            format!("{}: {}", finding.reason, finding.summary)
        }
        None => finding.summary.clone(),
    }
}

pub(in crate::cli::ctl) fn evidence(finding: &Finding) -> String {
    let mut items = finding.evidence.clone();
    if !finding.pods.is_empty() {
        items.push(format!("Affected pods: {}", finding.pods.join(", ")));
    }
    items.extend(finding.since.iter().map(|since| format!("Since {since}")));

    items.iter().map(|item| line(4, &format!("- {item}"))).collect()
}

pub(in crate::cli::ctl) fn command(finding: &Finding) -> String {
    if finding.command.is_empty() {
        return String::new();
    }
    line(4, &format!("$ {}", finding.command))
}

pub(in crate::cli::ctl) fn in_full(finding: &Finding) -> String {
    [line(2, &title(finding)), evidence(finding), line(4, &finding.advice), command(finding)]
        .concat()
}
