//! The results of the server's diagnosis, as `ctl`, the dashboard and alerts receive them.
//!
//! A finding states only what its evidence shows. Where the cause is not known, its reason is
//! [`UNKNOWN_CAUSE`]. All text may contain users' input, so whoever displays it must escape it.

use std::fmt;

use async_trait::async_trait;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::restore_testing::LastRestore;
use crate::object::time;
use crate::stdx::encoding::text::shell_word;

/// The prefix of `GET /status[?namespace=]`, which returns a [`Report`], and of
/// `GET /why?kind=&namespace=&name=` and `GET /why?url=`, which return an [`Explanation`].
/// A kind that has no rules of its own also needs `apiVersion` and `resource`, its plural. With
/// `applications=true`, `/status` returns an [`Overview`].
pub(crate) const PATH: &str = "/clusterd/v1/diagnosis";
/// The `kind` with which `/why` is asked about a stack, without an `apiVersion`.
pub(crate) const STACK_KIND: &str = "Stack";
/// The name of the step of an [`Explanation`] that checks a site's certificate.
pub(crate) const CERTIFICATE_STEP: &str = "Certificate";
/// The reason of the hint that a site is served over HTTP, because no ACME server is set.
pub(crate) const CERTIFICATES_OFF: &str = "CertificatesOff";
/// The command that turns automatic certificates on.
pub(crate) const ENABLE_CERTIFICATES: &str = "sudo clusterd acme enable";

/// The reason of a failure that no rule explains.
pub(crate) const UNKNOWN_CAUSE: &str = "UnknownCause";

/// Limits on what a finding quotes, since users can write messages of any length.
const TEXT_CHARACTERS_MAX: usize = 1000;
const EVIDENCE_MAX: usize = 10;

/// How urgent a finding is. The most urgent sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Severity {
    /// Something does not work.
    Broken,
    /// Something works only in part.
    Degraded,
    /// Everything works, but would not survive a failure.
    Risk,
}

/// The object that a finding is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Subject {
    pub api_version: String,
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    pub name: String,
}

impl Subject {
    /// Returns `clusterd ctl VERB KIND/NAME [-n NAMESPACE]`.
    pub(crate) fn command(&self, verb: &str) -> String {
        let object = shell_word(&format!("{}/{}", self.kind.to_lowercase(), self.name));
        ctl_command(&format!("{verb} {object}"), &self.namespace)
    }
}

/// Writes the kind and the name, as in "Deployment web".
impl fmt::Display for Subject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.kind, self.name)
    }
}

/// Returns `clusterd ctl ARGUMENTS [-n NAMESPACE]`. The arguments must be quoted already.
pub(crate) fn ctl_command(arguments: &str, namespace: &str) -> String {
    if namespace.is_empty() {
        return format!("clusterd ctl {arguments}");
    }
    format!("clusterd ctl {arguments} -n {}", shell_word(namespace))
}

fn shorten(text: &str) -> String {
    match text.char_indices().nth(TEXT_CHARACTERS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Finding {
    pub severity: Severity,
    /// A stable identifier for scripts, such as `ListensOnLoopback`.
    pub reason: String,
    /// The identifier of the suspicion that evidence has confirmed, such as `LoginRefused`. The reason then
    /// names only the symptom, and the summary, the advice and the command are about this cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// `None` stands for the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Subject>,
    /// The workloads that a finding about another object, such as a route or a policy, bears on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub affects: Vec<Subject>,
    /// The cause, in one short sentence.
    pub summary: String,
    /// The observations that prove the summary.
    pub evidence: Vec<String>,
    /// What to do, in one sentence.
    pub advice: String,
    /// The next command, safe to paste into a shell.
    pub command: String,
    /// When the failure began, in RFC 3339, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
    /// The first few affected pods, in the subject's namespace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pods: Vec<String>,
    /// The log that explains the failure. Clients read it with their own permissions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<ContainerLog>,
    /// Whether this is a risk that is shown only on request, so that it does not bury the urgent ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_minor: bool,
}

impl Finding {
    pub(crate) fn new(severity: Severity, reason: &str, summary: &str) -> Self {
        Self {
            severity,
            reason: shorten(reason),
            cause: None,
            subject: None,
            affects: Vec::new(),
            summary: shorten(summary),
            evidence: Vec::new(),
            advice: String::new(),
            command: String::new(),
            since: None,
            pods: Vec::new(),
            log: None,
            is_minor: false,
        }
    }

    /// Whether something is broken or degraded, and not only at risk.
    pub(crate) fn is_failure(&self) -> bool {
        self.severity != Severity::Risk
    }

    pub(crate) fn broken(reason: &str, summary: impl AsRef<str>) -> Self {
        Self::new(Severity::Broken, reason, summary.as_ref())
    }

    pub(crate) fn degraded(reason: &str, summary: impl AsRef<str>) -> Self {
        Self::new(Severity::Degraded, reason, summary.as_ref())
    }

    pub(crate) fn risk(reason: &str, summary: impl AsRef<str>) -> Self {
        Self::new(Severity::Risk, reason, summary.as_ref())
    }

    /// Sets the subject. Without another command, the next one describes the subject.
    pub(crate) fn about(mut self, subject: Subject) -> Self {
        if self.command.is_empty() {
            self.command = subject.command("describe");
        }
        Self { subject: Some(subject), ..self }
    }

    /// Adds an observation, unless it is empty.
    pub(crate) fn evidence(mut self, text: impl AsRef<str>) -> Self {
        let text = text.as_ref().trim();
        if !text.is_empty() && self.evidence.len() < EVIDENCE_MAX {
            self.evidence.push(shorten(text));
        }
        self
    }

    pub(crate) fn advice(self, text: impl AsRef<str>) -> Self {
        Self { advice: shorten(text.as_ref()), ..self }
    }

    pub(crate) fn command(self, text: impl Into<String>) -> Self {
        Self { command: text.into(), ..self }
    }

    pub(crate) fn since(self, start: Option<Timestamp>) -> Self {
        Self { since: start.map(time::seconds), ..self }
    }
}

/// The log of a container in the subject's namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ContainerLog {
    pub pod: String,
    pub container: String,
    pub previous: bool,
    /// For a failing site, the lines from the time of its last error. Only `why` has them, and only for a
    /// caller who may read the log.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lines: Vec<String>,
    /// The line that confirms the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The seconds since the site's last error, which tell the server which lines to read.
    #[serde(skip)]
    pub error_age: Option<u64>,
}

/// The state of all that a caller may see.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Report {
    /// The most urgent come first.
    pub findings: Vec<Finding>,
    /// The number of findings beyond the limit of a response.
    pub omitted: usize,
    /// What could not be checked, and why.
    pub not_checked: Vec<String>,
    /// The risks that the operator has accepted.
    pub accepted: Vec<Finding>,
    /// The PVCs of which a backup has been restored. The oldest restore comes first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restores: Vec<RestoredPvc>,
    /// The stacks that have stopped services, each with those unless they are all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stopped: Vec<String>,
}

/// A [`Report`] with the applications that it is about.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Overview {
    #[serde(flatten)]
    pub report: Report,
    pub applications: Vec<Application>,
    /// The number of applications beyond the limit of a response.
    pub applications_omitted: usize,
    pub has_automatic_certificates: bool,
}

/// Workloads of one namespace that belong together, with the objects around them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Application {
    pub kind: ApplicationKind,
    pub namespace: String,
    pub name: String,
    pub health: Health,
    /// The positions of its failures among the report's findings. The first is the cause of its health.
    pub problems: Vec<usize>,
    /// The workload that stands for the application, unless that has been deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub main_workload: Option<Subject>,
    /// The topmost workloads, and their Services, routes, PVCs and autoscalers.
    pub objects: Vec<Subject>,
    /// The ConfigMaps and Secrets that its workloads refer to.
    pub configuration: Vec<Subject>,
    pub sites: Vec<Site>,
    pub ports: Vec<PublishedPort>,
}

/// How an [`Application`] is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Health {
    Broken,
    Degraded,
    /// It has been stopped or scaled to zero, or the workloads behind one of its addresses have.
    Stopped,
    /// Something is not ready, and it is too early to call that a failure.
    Starting,
    Healthy,
    /// No failure was found, but something that could show one was not checked.
    #[default]
    #[serde(other)]
    Unknown,
}

/// What holds the workloads of an [`Application`] together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ApplicationKind {
    Stack,
    Helm,
    #[default]
    Labels,
}

/// An address at which an [`Application`] is published.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Site {
    pub url: String,
    pub route: Subject,
}

/// A port at which an [`Application`] is published without a route.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PublishedPort {
    pub port: u16,
    pub protocol: String,
    /// An address that has the port. Without one, the port is on the addresses of nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RestoredPvc {
    pub namespace: String,
    pub name: String,
    #[serde(flatten)]
    pub last: LastRestore,
}

/// The path of a request or a workload, and the first thing on it that fails.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Explanation {
    pub steps: Vec<Step>,
    /// The findings. The first is the cause of the failure, unless it is a risk. Risks are only worth
    /// checking.
    pub findings: Vec<Finding>,
    /// The objects whose changes can have caused the failure. Clients ask for those changes themselves.
    pub related: Vec<Subject>,
}

/// One stage of an [`Explanation`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Step {
    /// The stage, such as "Route" or "Listening socket".
    pub name: String,
    pub outcome: Outcome,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Subject>,
    pub detail: String,
}

impl Step {
    pub(crate) fn new(name: &str, outcome: Outcome, detail: impl AsRef<str>) -> Self {
        Self { name: name.to_owned(), outcome, subject: None, detail: shorten(detail.as_ref()) }
    }

    pub(crate) fn about(self, subject: Subject) -> Self {
        Self { subject: Some(subject), ..self }
    }
}

/// The result of a [`Step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Outcome {
    Passed,
    Failed,
    NotChecked,
}

/// Looks at the objects that alerts are about.
#[async_trait]
pub(crate) trait Diagnose: Send + Sync + 'static {
    /// Returns the first thing that fails for `subject`, whose API version may be empty.
    async fn cause(&self, subject: &Subject) -> Option<Finding>;

    /// Whether `subject` is known not to exist. An object that cannot be read in time counts as existing.
    async fn is_deleted(&self, subject: &Subject) -> bool;
}
