//! Decides which hint, if any, a container's log confirms.
//!
//! A hint about a setting is confirmed by the error that the setting predicts. Without such a hint, a
//! decisive error is the cause itself. Every other hint stays a hint.

use super::container::Container;
use super::symptom::{self, Symptom};
use super::{DEPENDENCY_DOWN, Scene, connections, subjects};
use crate::model::finding::{Finding, Subject};

const NAME_NOT_RESOLVED: &str = "NameNotResolved";

/// A hint, with the errors in a log that confirm it.
struct Prediction {
    hints: &'static [&'static str],
    errors: &'static [&'static str],
}

/// Which errors confirm which hints. The first entry that matches is taken. The hints about mounts are given
/// only for an error within the mount.
const PREDICTIONS: &[Prediction] = &[
    Prediction { hints: &["SecretEndsInNewline", "ConfigurationNewer"], errors: &["LoginRefused"] },
    Prediction { hints: &["SecretEndsInNewline"], errors: &["ControlCharacter"] },
    Prediction { hints: &["FlagWithSpace"], errors: &["UnknownArgument"] },
    Prediction { hints: &["RoleNotFound", "AccountInOtherNamespace"], errors: &["ApiForbidden"] },
    Prediction { hints: &["ServiceNewer"], errors: &["VariableUnset"] },
    Prediction { hints: &["LocalhostForService"], errors: &["LocalhostRefused"] },
    Prediction { hints: &["MountIsDirectory", "SubPathNotFound"], errors: &["DirectoryForFile"] },
    Prediction {
        hints: &["MountHidesDirectory", "HostPathLacksFile"],
        errors: &["FileNotFound", "ModuleNotFound"],
    },
    Prediction {
        hints: &["NoFsGroup", "HostPathOwner", "MountFileMode"],
        errors: &["AccessDenied"],
    },
    Prediction { hints: &["MountLacksIndex"], errors: &["NoIndexFile"] },
    Prediction { hints: &["MountIsReadOnly"], errors: &["ReadOnlyPath"] },
];
/// The hints about the addresses in a container's settings, for an error that names no address itself.
const UNKNOWN_HOSTS: &[&str] =
    &["ServiceInOtherNamespace", "HostWithoutService", "PodNameNotInDns"];
const CLOSED_PORTS: &[&str] = &[
    "PortNotInService",
    DEPENDENCY_DOWN,
    "ClientNotAdmitted",
    "LocalhostForService",
    "PodAddressHardCoded",
];

/// What a container has said about its failure.
pub(super) struct Evidence<'a> {
    /// The error in the log, or in the node's message about a container that could not start.
    pub symptom: &'a Symptom<'a>,
    pub is_decisive: bool,
    /// The log in lower case, and as it was written.
    pub log: &'a str,
    pub original: &'a str,
}

/// A confirmed hint.
pub(in crate::observability::diagnosis) struct Cause {
    pub finding: Finding,
    /// The line that confirms it, unless a message of the node does.
    pub error: Option<String>,
    /// Whether the cluster's objects predict the error too, so that it does not rest on the log alone.
    pub is_predicted: bool,
    pub is_failed_lookup: bool,
    /// The Service to which the container cannot connect, followed by the workload behind that.
    pub server: Vec<Subject>,
    /// The reasons of the hints that say no more than this cause.
    pub replaces: Vec<String>,
}

pub(super) fn cause(
    scene: &Scene,
    container: &Container<'_>,
    hints: &[Finding],
    evidence: &Evidence<'_>,
) -> Option<Cause> {
    let symptom = evidence.symptom;
    let hint = |reasons: &[&str]| {
        hints.iter().find(|hint| reasons.contains(&hint.reason.as_str())).cloned()
    };
    let confirmed = |finding: Finding, is_predicted: bool| Cause {
        replaces: vec![finding.reason.clone(), symptom.reason.to_owned()],
        finding,
        error: symptom.original(evidence.original),
        is_predicted,
        is_failed_lookup: symptom.reason == NAME_NOT_RESOLVED,
        server: Vec::new(),
    };

    if let Some(cause) = quoted_setting(container, hints, evidence) {
        return Some(cause);
    }
    if !evidence.is_decisive {
        return None;
    }

    let predictions =
        PREDICTIONS.iter().filter(|prediction| prediction.errors.contains(&symptom.reason));
    if let Some(finding) = predictions.filter_map(|prediction| hint(prediction.hints)).next() {
        return Some(confirmed(finding, true));
    }

    let line = symptom.line;
    let predicted = match symptom.reason {
        NAME_NOT_RESOLVED => match subjects::logged_host(line) {
            Some(host) if subjects::is_external(scene, container.pod, host) => None,
            Some(host) if subjects::is_unknown(scene, container.pod, host) => {
                hint(&[NAME_NOT_RESOLVED])
            }
            Some(_) => hint(&["NoClusterDns"]),
            None => hint(UNKNOWN_HOSTS),
        },
        "ConnectionFails" => match connections::explain(scene, container, line) {
            Some(found) => {
                return Some(Cause {
                    server: found.server,
                    ..confirmed(found.finding, found.is_predicted)
                });
            }
            None if connections::names_pod_address(scene, line) => hint(&["PodAddressHardCoded"]),
            None if connections::names_no_address(line) => hint(CLOSED_PORTS),
            None => None,
        },
        "FileNotFound" => hint(&["SubPathNotFound", "MountIsDirectory"])
            .filter(|hint| is_within(hint, container, line)),
        _ => None,
    };

    if let Some(finding) = predicted {
        return Some(confirmed(finding, true));
    }

    // The node's message has been read by the rules already, which know more than the table of symptoms.
    let plain = confirmed(hint(&[symptom.reason]).or_else(|| symptom.hint(container))?, false);
    plain.error.is_some().then_some(plain)
}

/// Whether an error names the path of the mount that a hint is about.
fn is_within(hint: &Finding, container: &Container<'_>, line: &str) -> bool {
    let mut paths = container.mounts().iter().map(|mount| mount.mount_path.trim_end_matches('/'));
    paths.any(|path| {
        !path.is_empty() && hint.summary.contains(path) && line.contains(&path.to_ascii_lowercase())
    })
}

/// Confirms a hint about a text that was passed to a failing program unchanged, if the log ends with that
/// text.
fn quoted_setting(
    container: &Container<'_>,
    hints: &[Finding],
    evidence: &Evidence<'_>,
) -> Option<Cause> {
    const LAST_LINES: usize = 12;
    if container.failed_exit().is_none() && !evidence.is_decisive {
        return None;
    }

    hints.iter().find_map(|hint| {
        let signs: &[&str] = match hint.reason.as_str() {
            "ServiceLinkVariable" => &["tcp://"],
            "UnresolvedVariable" => &["$("],
            "VariableWithoutShell" => &["'$", "\"$", " $", ":$", "/$", "=$"],
            "OperatorWithoutShell" => &["&&", "'|'", "'>'", "2>&1"],
            "ShellIgnoresArguments" => &["usage:", "missing operand"],
            _ => return None,
        };

        let mut last = evidence.log.lines().rev().take(LAST_LINES);
        let line = last.find(|line| {
            !line.starts_with(char::is_whitespace) && signs.iter().any(|sign| line.contains(sign))
        })?;
        Some(Cause {
            finding: hint.clone(),
            error: symptom::original(evidence.original, line),
            is_predicted: true,
            is_failed_lookup: false,
            server: Vec::new(),
            replaces: vec![hint.reason.clone(), evidence.symptom.reason.to_owned()],
        })
    })
}
