//! Parses a namespace's pod security labels: a level and a version for each of enforce, audit and warn.

use std::cmp::Ordering;
use std::fmt;

use super::checks::{CHECKS, Pod, Violation};
use crate::object::Map;
use crate::object::status::FieldError;

const PREFIX: &str = "pod-security.kubernetes.io/";

/// A level of the Pod Security Standards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    Privileged,
    Baseline,
    Restricted,
}

/// A Pod Security level pinned to a Kubernetes version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VersionedLevel {
    pub(crate) level: Level,
    /// The Kubernetes minor version; `None` for "latest".
    pub(crate) minor: Option<u32>,
}

const PRIVILEGED: VersionedLevel = VersionedLevel { level: Level::Privileged, minor: None };

impl fmt::Display for VersionedLevel {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        };
        match self.minor {
            None => write!(out, "{level}:latest"),
            Some(minor) => write!(out, "{level}:v1.{minor}"),
        }
    }
}

/// The pod security policy of a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    /// The level whose violation gets a pod rejected.
    pub(crate) enforce: VersionedLevel,
    /// The level whose violation is noted in the audit log.
    pub(crate) audit: VersionedLevel,
    /// The level whose violation produces a warning.
    pub(crate) warn: VersionedLevel,
}

fn parse_level(text: &str) -> Option<Level> {
    Some(match text {
        "privileged" => Level::Privileged,
        "baseline" => Level::Baseline,
        "restricted" => Level::Restricted,
        _ => return None,
    })
}

/// Parses a version label. Returns `Some(None)` for "latest" and `None` if it is invalid.
fn parse_minor_version(text: &str) -> Option<Option<u32>> {
    if text == "latest" {
        return Some(None);
    }
    let number = text.strip_prefix("v1.")?;
    let is_plain = number == "0" || !number.starts_with('0');
    let digits = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
    (digits && is_plain).then(|| number.parse().ok().map(Some)).flatten()
}

/// Parses namespace labels into a policy and their validation errors.
pub(crate) fn parse_namespace_labels(labels: Option<&Map>) -> (Policy, Vec<FieldError>) {
    let mut errors = Vec::new();
    let text = |mode: &str| {
        let value = labels?.get(&format!("{PREFIX}{mode}"))?;
        value.as_str()
    };
    let mut report_invalid = |mode: &str, value: &str, detail: &str| {
        let field = format!("metadata.labels[{PREFIX}{mode}]");
        errors.push(FieldError::invalid(field, value, detail));
    };

    let mut standard = |mode: &str, on_error: Level| {
        let mut standard = PRIVILEGED;
        if let Some(value) = text(mode) {
            standard.level = parse_level(value).unwrap_or_else(|| {
                report_invalid(mode, value, "must be one of privileged, baseline, restricted");
                on_error
            });
        }
        let mode = format!("{mode}-version");
        if let Some(value) = text(&mode) {
            standard.minor = parse_minor_version(value).unwrap_or_else(|| {
                report_invalid(&mode, value, "must be \"latest\" or \"v1.x\"");
                None
            });
        }
        standard
    };

    // An invalid level means restricted for enforce, and privileged for audit and warn.
    let enforce = standard("enforce", Level::Restricted);
    let audit = standard("audit", Level::Privileged);
    let mut warn = standard("warn", Level::Privileged);

    // Without a level of its own, warn follows enforce.
    let enforced = text("enforce").and_then(parse_level).is_some();
    if text("warn").is_none() && enforced && enforce.level > warn.level {
        warn.level = enforce.level;
        if text("warn-version").is_none() {
            warn.minor = enforce.minor;
        }
    }
    (Policy { enforce, audit, warn }, errors)
}

/// Returns the pod's violations of a Pod Security level.
pub(crate) fn evaluate(standard: VersionedLevel, pod: &Pod<'_>) -> Vec<Violation> {
    if standard.level == Level::Privileged {
        return Vec::new();
    }

    let minor = standard.minor.unwrap_or(u32::MAX);
    let current = |check: &super::checks::Check| {
        let applies = check.level <= standard.level;
        check
            .versions
            .iter()
            .rev()
            .find(|(from, _)| *from <= minor)
            .filter(|_| applies)
            .map(|(_, function)| *function)
    };

    let replaced: Vec<&str> = CHECKS
        .iter()
        .filter(|check| current(check).is_some())
        .filter_map(|check| check.replaces)
        .collect();
    CHECKS
        .iter()
        .filter(|check| !replaced.contains(&check.id))
        .filter_map(current)
        .filter_map(|function| function(pod))
        .collect()
}

/// Formats violations as `reason (detail)`, separated by commas.
pub(crate) fn format_violations(violations: &[Violation]) -> String {
    let texts: Vec<String> = violations
        .iter()
        .map(|violation| match violation.detail.as_str() {
            "" => violation.reason.clone(),
            detail => format!("{} ({detail})", violation.reason),
        })
        .collect();
    texts.join(", ")
}

/// Returns whether a namespace's new Pod Security level may be stricter than the old one, so that
/// existing pods should be checked.
pub(crate) fn is_stricter(new: VersionedLevel, old: VersionedLevel) -> bool {
    new != old
        && new.level != Level::Privileged
        && (new.minor != old.minor || new.level.cmp(&old.level) == Ordering::Greater)
}
