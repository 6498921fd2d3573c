//! The rules of an upgrade: which host is next, and what to do with it.

use std::time::Duration;

use super::protocol::Report;
use super::state::{Direction, Host, Plan, Step};
use crate::stdx::encoding::duration;

/// How often an installation is begun, if crashes or reboots keep interrupting it.
const ATTEMPTS_MAX: u32 = 3;
/// How long an agent may be away before `--skip-unavailable` applies. Its tunnel is back sooner after the
/// restart of a master.
const SKIP_AFTER: Duration = Duration::from_secs(15);
/// How long a reload may take before the status says what the upgrade waits for.
const RELOAD_TIME: Duration = Duration::from_secs(30);

/// Returns the host to work on, or `None` if all are finished.
///
/// No agent runs a newer release than a master: masters are the first in an upgrade, and the last in a
/// rollback. The leader is the last master, so that leadership changes only once.
pub(super) fn next_host(direction: Direction, hosts: &[Host], leader: u64) -> Option<&Host> {
    let unfinished =
        hosts.iter().filter(|host| matches!(host.step, Step::Pending | Step::Installing));

    unfinished.min_by_key(|host| {
        let is_later_role = host.member.is_some() == (direction == Direction::Rollback);
        (host.step != Step::Installing, is_later_role, host.member == Some(leader), &host.name)
    })
}

/// What a host has answered.
pub(super) enum Contact {
    Report(Report),
    /// No answer, and why.
    Unreachable(String),
    /// It is no longer a master or a Node.
    Removed,
}

/// What the leader knows about the host that it works on.
pub(super) struct Observation {
    pub(super) contact: Contact,
    /// Why the host must not restart now, such as another master being down.
    pub(super) obstacle: Option<String>,
    pub(super) is_node_ready: bool,
    /// The time since this leader turned to the host, or since its installation began.
    pub(super) waited: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Install,
    Wait(String),
    Finish,
    Skip(String),
    Fail(String),
}

pub(super) fn decide(plan: &Plan, host: &Host, seen: &Observation) -> Action {
    let usual_time = RELOAD_TIME.saturating_add(Duration::from_secs(plan.policy.min_ready_seconds));
    let is_on_time = host.step == Step::Installing && seen.waited < usual_time;

    match next_action(plan, host, seen) {
        // A host that reloads is unreachable for a moment, which is nothing to report.
        Action::Wait(_) if is_on_time => Action::Wait(String::new()),
        action => action,
    }
}

fn next_action(plan: &Plan, host: &Host, seen: &Observation) -> Action {
    let report = match &seen.contact {
        Contact::Report(report) => report,
        Contact::Removed => return Action::Skip("it was removed from the cluster".to_owned()),
        Contact::Unreachable(reason) => return without_contact(plan, host, reason, seen.waited),
    };

    if report.is_installing {
        return wait(plan, "the new process is on trial", seen.waited);
    }
    if let Some(failure) = report.failure.as_ref().filter(|it| it.attempt == host.attempt(plan)) {
        return Action::Fail(failure.reason.clone());
    }
    if let Some(obstacle) = &seen.obstacle {
        return wait(plan, obstacle, seen.waited);
    }

    if !report.has_target {
        return match host.attempts < ATTEMPTS_MAX {
            true => Action::Install,
            false => Action::Fail(format!("the installation was interrupted {ATTEMPTS_MAX} times")),
        };
    }
    if host.was_ready && !seen.is_node_ready {
        return wait(plan, "its Node is not ready", seen.waited);
    }
    Action::Finish
}

fn without_contact(plan: &Plan, host: &Host, reason: &str, waited: Duration) -> Action {
    // An agent that went away during its installation may be a victim of the release.
    let is_skippable = host.member.is_none() && host.step == Step::Pending;
    let patience = SKIP_AFTER.min(Duration::from_secs(plan.policy.timeout_seconds));

    if plan.policy.skip_unavailable && is_skippable && waited >= patience {
        return Action::Skip(reason.to_owned());
    }
    wait(plan, reason, waited)
}

/// Waits for an obstacle to go away, until the host's time is up.
pub(super) fn wait(plan: &Plan, obstacle: &str, waited: Duration) -> Action {
    let policy = plan.policy;
    let limit =
        Duration::from_secs(policy.timeout_seconds.saturating_add(policy.min_ready_seconds));

    match waited < limit {
        true => Action::Wait(obstacle.to_owned()),
        false => Action::Fail(format!("timed out after {}: {obstacle}", duration::format(limit))),
    }
}

/// Returns the hosts of an upgrade as a rollback starts with them.
pub(super) fn hosts_for_rollback(hosts: &[Host]) -> Vec<Host> {
    let mut hosts = hosts.to_vec();
    for host in &mut hosts {
        host.step = if host.old.is_some() { Step::Pending } else { Step::Done };
        host.attempts = 0;
        host.was_ready = false;
        host.message.clear();
    }
    hosts
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::cluster::upgrades::protocol::{Build, Description, Failure};
    use crate::cluster::upgrades::release::tests::signed_release;
    use crate::cluster::upgrades::release::{Checksum, Trust};
    use crate::cluster::upgrades::state::{FORMAT, Phase, Policy, SavedSnapshot};

    pub(crate) fn plan() -> Plan {
        Plan {
            format: FORMAT,
            id: "p".to_owned(),
            cluster_id: "c".to_owned(),
            direction: Direction::Upgrade,
            phase: Phase::Running,
            release: signed_release(Trust::Unsigned),
            policy: Policy { timeout_seconds: 50, min_ready_seconds: 10, skip_unavailable: false },
            started_by: String::new(),
            started_at: String::new(),
            snapshot: SavedSnapshot { master: String::new(), path: String::new() },
        }
    }

    fn host(name: &str, member: Option<u64>) -> Host {
        Host { name: name.to_owned(), member, ..Host::default() }
    }

    fn installing() -> Host {
        Host { step: Step::Installing, attempts: 1, was_ready: true, ..host("m1", Some(1)) }
    }

    fn reported(report: Report) -> Observation {
        let contact = Contact::Report(report);
        Observation { contact, obstacle: None, is_node_ready: true, waited: Duration::ZERO }
    }

    fn away_for(seconds: u64) -> Observation {
        let contact = Contact::Unreachable("away".to_owned());
        Observation { contact, waited: Duration::from_secs(seconds), ..reported(Report::default()) }
    }

    fn order(direction: Direction, mut hosts: Vec<Host>) -> String {
        let mut names = Vec::new();
        while let Some(next) = next_host(direction, &hosts, 1).map(|host| host.name.clone()) {
            hosts.iter_mut().find(|host| host.name == next).unwrap().step = Step::Done;
            names.push(next);
        }
        names.join(" ")
    }

    #[test]
    fn masters_are_upgraded_first_and_rolled_back_last_with_the_leader_behind_the_others() {
        let masters = (1..=3).map(|id| host(&format!("m{id}"), Some(id)));
        let mut hosts: Vec<Host> = masters.chain([host("a", None), host("z", None)]).collect();
        assert_eq!(order(Direction::Upgrade, hosts.clone()), "m2 m3 m1 a z");
        assert_eq!(order(Direction::Rollback, hosts.clone()), "a z m2 m3 m1");

        // A new leader first finishes what the former one has begun, even if that is itself.
        hosts[0].step = Step::Installing;
        hosts[3].step = Step::Skipped;
        assert_eq!(order(Direction::Upgrade, hosts), "m1 m2 m3 z");
    }

    #[test]
    fn a_master_is_not_touched_while_the_quorum_is_at_risk() {
        let master = host("m1", Some(1));
        let mut seen = reported(Report::default());
        assert_eq!(decide(&plan(), &master, &seen), Action::Install);

        seen.obstacle = Some("m2 is down".to_owned());
        assert_eq!(decide(&plan(), &master, &seen), Action::Wait("m2 is down".to_owned()));

        seen.waited = Duration::from_secs(60);
        let timed_out = Action::Fail("timed out after 1m0s: m2 is down".to_owned());
        assert_eq!(decide(&plan(), &master, &seen), timed_out);
    }

    #[test]
    fn a_host_is_finished_when_its_trial_is_over_and_its_node_is_ready() {
        let on_trial = reported(Report { is_installing: true, ..Report::default() });
        assert!(matches!(decide(&plan(), &installing(), &on_trial), Action::Wait(_)));

        let mut seen = reported(Report { has_target: true, ..Report::default() });
        assert_eq!(decide(&plan(), &installing(), &seen), Action::Finish);

        seen.is_node_ready = false;
        assert!(matches!(decide(&plan(), &installing(), &seen), Action::Wait(_)));
        let never_ready = Host { was_ready: false, ..installing() };
        assert_eq!(decide(&plan(), &never_ready, &seen), Action::Finish);
    }

    #[test]
    fn an_absence_is_reported_only_if_it_outlasts_a_reload() {
        assert_eq!(decide(&plan(), &installing(), &away_for(39)), Action::Wait(String::new()));
        assert_eq!(decide(&plan(), &installing(), &away_for(40)), Action::Wait("away".to_owned()));
    }

    #[test]
    fn a_failure_stops_the_upgrade_but_an_interruption_is_retried() {
        let failed_in = |attempt: &str| {
            let failure = Failure { attempt: attempt.to_owned(), reason: "broken".to_owned() };
            reported(Report { failure: Some(failure), ..Report::default() })
        };

        let failed = Action::Fail("broken".to_owned());
        assert_eq!(decide(&plan(), &installing(), &failed_in("p/1")), failed);
        assert_eq!(decide(&plan(), &installing(), &failed_in("earlier/1")), Action::Install);

        let exhausted = Host { attempts: ATTEMPTS_MAX, ..installing() };
        assert!(matches!(decide(&plan(), &exhausted, &failed_in("")), Action::Fail(_)));
    }

    #[test]
    fn only_an_untouched_agent_is_skipped_and_only_on_request() {
        let agent = host("a", None);
        assert!(matches!(decide(&plan(), &agent, &away_for(60)), Action::Fail(_)));

        let mut skipping = plan();
        skipping.policy.skip_unavailable = true;
        assert!(matches!(decide(&skipping, &agent, &away_for(1)), Action::Wait(_)));
        assert!(matches!(decide(&skipping, &agent, &away_for(15)), Action::Skip(_)));

        for other in [host("m1", Some(1)), Host { step: Step::Installing, ..agent }] {
            assert!(matches!(decide(&skipping, &other, &away_for(60)), Action::Fail(_)));
        }
    }

    #[test]
    fn a_rollback_visits_only_the_hosts_that_were_touched() {
        let sha256 = Checksum::of("old".as_bytes()).unwrap();
        let old = Some(Build { sha256, description: Description::of_this_executable() });
        let hosts = [Host { old, step: Step::Failed, ..installing() }, host("a", None)];

        assert_eq!(order(Direction::Rollback, hosts_for_rollback(&hosts)), "m1");
    }
}
