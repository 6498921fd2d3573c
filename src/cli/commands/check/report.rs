//! The results of checks, and their printed form. Only an unmet requirement fails a report.

use self::Outcome::{Met, Unmet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Severity {
    Ok,
    /// The check found a problem that does not prevent clusterd from running.
    Warning,
    Failure,
}

/// Whether the host meets a condition, with a sentence for the report. An unmet one says how to fix it.
#[derive(Debug)]
pub(super) enum Outcome {
    Met(String),
    Unmet(String),
}

/// The name and result of one check.
#[derive(Debug)]
pub(super) struct CheckResult {
    pub what: &'static str,
    severity: Severity,
    message: String,
}

impl CheckResult {
    pub(super) fn problem(&self) -> Option<&str> {
        (self.severity != Severity::Ok).then_some(self.message.as_str())
    }

    fn new(what: &'static str, outcome: Outcome, if_unmet: Severity) -> Self {
        match outcome {
            Met(message) => Self { what, severity: Severity::Ok, message },
            Unmet(message) => Self { what, severity: if_unmet, message },
        }
    }
}

/// The printed form of several checks.
pub(in crate::cli::commands) struct Report {
    /// One line per check.
    pub text: String,
    pub has_failed: bool,
}

/// Returns the result of a check that clusterd cannot run without.
pub(super) fn requirement(what: &'static str, outcome: Outcome) -> CheckResult {
    CheckResult::new(what, outcome, Severity::Failure)
}

/// Returns the result of a check whose failure is only a warning.
pub(super) fn recommendation(what: &'static str, outcome: Outcome) -> CheckResult {
    CheckResult::new(what, outcome, Severity::Warning)
}

pub(super) fn format_results(results: &[CheckResult]) -> Report {
    let lines = results.iter().map(|CheckResult { what, severity, message }| {
        let mark = match severity {
            Severity::Ok => "ok  ",
            Severity::Warning => "warn",
            Severity::Failure => "FAIL",
        };
        format!("{mark}  {what:<10}  {message}\n")
    });

    let has_failed = results.iter().any(|result| result.severity == Severity::Failure);
    Report { text: lines.collect(), has_failed }
}

#[cfg(test)]
impl Outcome {
    pub(super) fn is_met(&self) -> bool {
        matches!(self, Met(_))
    }

    pub(super) fn unwrap_unmet(self) -> String {
        match self {
            Unmet(message) => message,
            Met(message) => panic!("the condition is met: {message}"),
        }
    }
}
