//! Asks every host whether it would install a release, before any of them is changed.

use std::collections::BTreeMap;

use futures::{FutureExt, StreamExt, stream};

use super::protocol::ReportRequest;
use super::release::Release;
use super::remote::{CallError, Hosts, shorten};
use super::state::{Host, Step};
use crate::object::Status;

/// The reason of a refusal that may be over in seconds, because a host is restarting.
pub(super) const HOSTS_UNAVAILABLE: &str = "HostsUnavailable";
pub(super) const CONCURRENT_CALLS_MAX: usize = 128;
/// The number of hosts that a message names.
const NAMED_HOSTS_MAX: usize = 10;

/// The hosts as an upgrade starts with them.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) hosts: Vec<Host>,
    /// The names of the hosts whose executable belongs to a package.
    pub(super) packaged: Vec<String>,
}

/// The names of the hosts that stand in the way, by reason.
#[derive(Default)]
struct Obstacles {
    by_reason: BTreeMap<String, Vec<String>>,
    has_refusal: bool,
    has_unavailable_master: bool,
    has_unavailable_agent: bool,
}

impl Obstacles {
    fn add(&mut self, host: &Host, error: &CallError) {
        match error {
            CallError::Refused(_) => self.has_refusal = true,
            CallError::Unavailable(_) if host.member.is_some() => {
                self.has_unavailable_master = true
            }
            CallError::Unavailable(_) => self.has_unavailable_agent = true,
        }

        self.by_reason.entry(error.to_string()).or_default().push(host.name.clone());
    }

    fn into_status(mut self) -> Status {
        let mut message = "the upgrade cannot start, and nothing was changed:".to_owned();
        for (reason, names) in self.by_reason.iter_mut().take(NAMED_HOSTS_MAX) {
            names.sort_unstable();
            message += &format!("\n  {}: {reason}", list_names(names));
        }

        if self.has_unavailable_master {
            message += "\nEvery master must take part, or a restart could cost the quorum.";
        }
        if self.has_unavailable_agent {
            message += "\nTo leave out agents, pass --skip-unavailable.";
        }
        Status::failure(409, if self.has_refusal { "Conflict" } else { HOSTS_UNAVAILABLE }, message)
    }
}

pub(crate) fn list_names(names: &[String]) -> String {
    match names.split_at_checked(NAMED_HOSTS_MAX) {
        Some((named, others)) if !others.is_empty() => {
            format!("{} and {} more", named.join(", "), others.len())
        }
        _ => names.join(", "),
    }
}

/// Fails unless every host accepts `release`, except for the agents that may be skipped.
pub(super) async fn survey(
    cluster: &Hosts,
    release: &Release,
    skip_unavailable: bool,
) -> Result<Survey, Status> {
    let request = &ReportRequest { target: None, release: Some(release.clone()) };
    let mut calls = Vec::new();
    for host in cluster.all() {
        calls.push(async move { (cluster.report(&host, request).await, host) }.boxed());
    }
    let mut answers = stream::iter(calls).buffered(CONCURRENT_CALLS_MAX).boxed();

    let mut survey = Survey::default();
    let mut obstacles = Obstacles::default();
    while let Some((answer, mut host)) = answers.next().await {
        match answer {
            Ok(report) => {
                host.architecture = report.architecture;
                host.version = Some(shorten(&report.version));
                survey.packaged.extend(report.is_packaged.then(|| host.name.clone()));
            }
            Err(CallError::Unavailable(reason)) if skip_unavailable && host.member.is_none() => {
                host.step = Step::Skipped;
                host.message = reason;
            }
            Err(error) => obstacles.add(&host, &error),
        }
        survey.hosts.push(host);
    }

    if obstacles.by_reason.is_empty() { Ok(survey) } else { Err(obstacles.into_status()) }
}
