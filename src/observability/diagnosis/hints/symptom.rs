//! Recognizes common errors in a container's log, by the table in `symptoms.txt`.
//!
//! A program can survive an error that it has logged. So an error explains a failure only if the program has
//! not gone on after it; see [`Symptom::is_decisive`].

use super::container::Container;
use crate::model::finding::Finding;
use crate::stdx::encoding::excerpt::{changes_layout, first_chars};
use crate::stdx::encoding::text::shell_word;

const QUOTE_CHARS_MAX: usize = 300;
/// The signs of an error that is not among the symptoms.
const ERROR_SIGNS: &[&str] =
    &["error:", "[error]", "=error", "fatal", "exception:", "failed to ", "panic:", "[emerg]"];
/// The signs of a line that is still about the error before it.
const SEQUEL_SIGNS: &[&str] = &["error", "fail", "retry", "waiting for"];
/// The signs of a line that only says that the program or the request ends.
const FAREWELL_SIGNS: &[&str] = &[
    "exit",
    "abort",
    "shutting down",
    "shut down",
    "npm err",
    "failed to start",
    "failed to boot",
    "startup failed",
    "giving up",
    "internal server error",
];
/// The signs of a line that the program itself does not think fatal.
const WARNING_SIGNS: &[&str] = &[
    "warning",
    "[warn",
    "warn:",
    " warn ",
    "=warn",
    "\"warn",
    "debug",
    "ignoring",
    "skipping",
    "using default",
    "falling back",
];
/// The signs of a line about telemetry, whose failure does not fail a request.
const BACKGROUND_SIGNS: &[&str] = &["telemetry", "otlp", "statsd", "sentry", ":4317", ":4318"];
/// The errors that a healthy server logs for the mistakes of its clients.
const ROUTINE: &[&str] = &[
    "FileNotFound",
    "LoginRefused",
    "VariableUnset",
    "DatabaseNotFound",
    "TableNotFound",
    "InvalidSyntax",
];
/// After more lines of other work, an error no longer explains why a program has ended.
const LATER_LINES_MAX: usize = 6;
/// How many lines from the time of a site's error are shown. Some of them precede the error itself.
const SHOWN_LINES: usize = 12;
const SHOWN_LINES_BEFORE: usize = 7;
const SYMPTOMS: &str = include_str!("symptoms.txt");
const UNRECOGNIZED: &str = "ErrorLogged";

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
        log.lines().rev().find_map(Self::in_line)
    }

    /// Returns the error that a container still has, as far as its log tells.
    pub(super) fn current(container: &Container<'_>, log: &'a str) -> Option<Self> {
        if container.failed_exit().is_some() {
            return Self::find(log);
        }

        let known =
            Self::find(log).filter(|symptom| !container.is_ready() || !symptom.is_past(log));
        known.or_else(|| Self::unrecognized(log.trim_end().lines().next_back()?))
    }

    /// Returns the error in a log from the time of a failed request.
    ///
    /// A server also logs the errors of its background work. So a known error is preferred to an unknown one
    /// only if it is a part of a stack trace, or if the log has no other error.
    pub(super) fn of_requests(log: &'a str) -> Option<Self> {
        let lines: Vec<&str> = log.lines().collect();
        let mut known = Vec::new();
        let mut unknown = None;

        for (position, line) in lines.iter().enumerate() {
            match Self::in_line(line) {
                _ if has_any(line, BACKGROUND_SIGNS) => {}
                // A missing file of a web server is one that a visitor has asked for.
                Some(symptom) if symptom.reason == "FileNotFound" && line.contains("open() \"") => {
                }
                Some(symptom) => known.push((position, symptom)),
                None if is_other_error(line) => unknown = Self::unrecognized(line),
                None => {}
            }
        }

        let own = known
            .into_iter()
            .rfind(|(position, _)| unknown.is_none() || is_in_stack_trace(&lines, *position));
        own.map(|(_, symptom)| symptom).or(unknown)
    }

    fn unrecognized(line: &'a str) -> Option<Self> {
        has_any(line, ERROR_SIGNS).then_some(Self {
            reason: UNRECOGNIZED,
            line,
            report: "an error in its log",
            advice: "Read its log.",
        })
    }

    pub(super) fn is_routine(&self) -> bool {
        ROUTINE.contains(&self.reason)
    }

    /// Whether another log has this kind of error more than once.
    pub(super) fn recurs_in(&self, log: &str) -> bool {
        let errors = log.lines().filter_map(Symptom::in_line);
        errors.filter(|other| other.reason == self.reason).count() > 1
    }

    /// Whether this error is the last thing that has gone wrong, and so explains a failure.
    ///
    /// A server goes on after a failed request, so for a site only a later error of another kind speaks
    /// against it.
    pub(super) fn is_decisive(&self, log: &str, fails_requests: bool) -> bool {
        if ["", UNRECOGNIZED].contains(&self.reason) {
            return false;
        }

        // A warning is believed only where the program gives up, or gets no further.
        let later: Vec<&str> = log.lines().rev().take_while(|line| *line != self.line).collect();
        let occurrences = log
            .lines()
            .filter_map(Symptom::in_line)
            .filter(|other| other.reason == self.reason)
            .count();
        if has_any(self.line, WARNING_SIGNS) && !has_any(self.line, ERROR_SIGNS) && occurrences == 1
        {
            return false;
        }

        let progress = later.iter().filter(|line| is_progress(line)).count();
        let has_later_error = later.iter().any(|line| is_other_error(line));
        !has_later_error && (fails_requests || progress <= LATER_LINES_MAX)
    }

    /// Whether more has been logged since the error than between its last two occurrences.
    fn is_past(&self, log: &str) -> bool {
        // nslookup also reports the search domains that lack a name which it has found.
        if self.line.contains("can't find") && log.contains("\nname:") {
            return true;
        }

        let lines: Vec<&str> = log.lines().collect();
        let gaps: Vec<usize> = lines
            .split(|line| Symptom::in_line(line).is_some_and(|other| other.reason == self.reason))
            .map(|gap| gap.iter().filter(|line| is_progress(line)).count())
            .collect();
        match gaps[..] {
            [_, .., between, since] => since > between,
            [.., since] => since > 0,
            [] => false,
        }
    }

    /// Returns the error's line in its original case, from `log`. The line is shortened, and safe to print.
    pub(super) fn original(&self, log: &str) -> Option<String> {
        original(log, self.line)
    }

    /// Returns the lines of `log` around the error, or its first lines if there is none.
    pub(super) fn surroundings(&self, log: &str) -> Vec<String> {
        let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
        let position =
            lines.iter().rposition(|line| line.eq_ignore_ascii_case(self.line)).unwrap_or(0);

        let shown =
            lines.iter().skip(position.saturating_sub(SHOWN_LINES_BEFORE)).take(SHOWN_LINES);
        shown.map(|line| printable(&line.replace('\t', "    "))).collect()
    }

    fn in_line(line: &'a str) -> Option<Self> {
        SYMPTOMS.split("\n\n").skip(1).find_map(|entry| {
            let mut rows = entry.lines();
            let (reason, report) = rows.next()?.split_once(": ")?;
            let advice = rows.next_back()?;

            let mut signs = rows.flat_map(|row| row.trim_start().split(" | "));
            let is_shown =
                signs.any(|sign| sign.split(" & ").all(|phrase| has_phrase(line, phrase)));
            is_shown.then_some(Self { reason, line, report, advice })
        })
    }

    pub(super) fn hint(&self, container: &Container<'_>) -> Option<Finding> {
        if self.reason.is_empty() {
            return None;
        }

        let Container { pod, name, spec, .. } = container;
        let fact = match (self.reason, container.user()) {
            ("ReadOnlyPath", _) if spec.security_context.read_only_root_filesystem => {
                "It has readOnlyRootFilesystem: true.".to_owned()
            }
            ("AccessDenied" | "PrivilegedPort", Some(user)) => format!("It has runAsUser: {user}."),
            _ => String::new(),
        };

        let summary = format!("Container {name} reports {}.", self.report);
        let command = pod.subject().command(&format!("logs -c {}", shell_word(name)));
        Some(
            Finding::risk(self.reason, summary).evidence(fact).advice(self.advice).command(command),
        )
    }
}

/// Returns the evidence that quotes a line from [`Symptom::original`].
pub(in crate::observability::diagnosis) fn quote(line: &str) -> String {
    format!("Its log: {line}")
}

/// Finds a line, which is given in lower case, in a log that has its own case.
pub(super) fn original(log: &str, wanted: &str) -> Option<String> {
    let line = log.lines().rfind(|line| line.eq_ignore_ascii_case(wanted))?.trim();
    (!line.is_empty()).then(|| printable(line))
}

fn printable(line: &str) -> String {
    let start = first_chars(line, QUOTE_CHARS_MAX);
    let mut text = String::new();
    for letter in start.chars() {
        if letter.is_control() || changes_layout(letter) {
            text.extend(letter.escape_default());
        } else {
            text.push(letter);
        }
    }
    if start == line { text } else { text + "..." }
}

fn has_any(line: &str, signs: &[&str]) -> bool {
    signs.iter().any(|sign| line.contains(sign))
}

/// Whether a line contains `phrase`. A status code counts only as a whole word, because times and IDs have
/// the same digits.
fn has_phrase(line: &str, phrase: &str) -> bool {
    if phrase.parse::<u16>().is_err() {
        return line.contains(phrase);
    }

    let mut words = line.split([' ', '=', ':']);
    words.any(|word| word.trim_matches(|letter: char| letter.is_ascii_punctuation()) == phrase)
}

/// Whether a line stands for itself, unlike those of a stack trace.
fn is_own_line(line: &str) -> bool {
    line.starts_with(|letter: char| !letter.is_whitespace() && letter != '}' && letter != '#')
}

/// Whether a line reports an error of its own, and not only the end of the program or the request.
fn is_other_error(line: &str) -> bool {
    is_own_line(line)
        && has_any(line, ERROR_SIGNS)
        && !has_any(line, FAREWELL_SIGNS)
        && !has_any(line, BACKGROUND_SIGNS)
}

/// Whether the line at `position` is indented, or stands next to an indented line, as an exception does.
fn is_in_stack_trace(lines: &[&str], position: usize) -> bool {
    let mut around = lines.iter().take(position + 2).skip(position.saturating_sub(1));
    around.any(|line| line.starts_with(char::is_whitespace))
}

/// Whether a line shows other work, unlike a stack trace or the notice of a retry.
fn is_progress(line: &str) -> bool {
    is_own_line(line) && !has_any(line, SEQUEL_SIGNS)
}
