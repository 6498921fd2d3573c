//! Decides the next step of a CA rotation.

use jiff::{SignedDuration, Timestamp};

use super::hosts::{Host, signal_for};
use crate::api::masters::ca_rotation::Rotation;
use crate::certificates::replacement::Stage;

/// How long the hosts have to answer the check, and what each of them adds to that.
const CHECK_TIME: SignedDuration = SignedDuration::from_secs(20);
const CHECK_TIME_PER_HOST: SignedDuration = SignedDuration::from_millis(50);
/// How many agents reload at once. Each then lists its objects and requests tokens for all its pods.
const AGENTS_AT_ONCE: usize = 32;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// End the rotation, because these hosts have not answered the check.
    Refuse(Vec<String>),
    /// Let this master reload.
    ReloadMaster(u64),
    /// Record that all masters run with the stage's keys.
    FinishMasters,
    /// Ask these agents to catch up.
    Signal(Vec<String>),
    /// Start, or cancel, the time in which pods read their new files.
    SetConfirmedAt(Option<Timestamp>),
    Enter(Stage),
    Complete,
}

/// Returns the next step of a rotation. `leader` reloads last, so that leadership moves only once.
pub(super) fn next_step(rotation: &Rotation, hosts: &[Host], leader: u64, now: Timestamp) -> Step {
    if let Some(silent) = overdue_hosts(rotation, hosts, now) {
        return Step::Refuse(silent);
    }
    if let Some(step) = step_for_masters(rotation, hosts, leader) {
        return step;
    }

    let agents = agents_to_signal(rotation, hosts);
    if !agents.is_empty() {
        return Step::Signal(agents);
    }

    let is_contested = !rotation.contested.is_subset(&rotation.choices.left_behind);
    if is_contested || hosts.iter().any(|host| host.is_awaited(rotation)) {
        return rotation.confirmed_at.map_or(Step::Wait, |_| Step::SetConfirmedAt(None));
    }

    match rotation.stage {
        Stage::Check => Step::Enter(Stage::TrustBoth),
        Stage::TrustBoth => after_pod_grace(rotation, now, Step::Enter(Stage::Reissue)),
        Stage::Reissue if rotation.choices.pause_before_drop => {
            after_pod_grace(rotation, now, Step::Wait)
        }
        Stage::Reissue => after_pod_grace(rotation, now, Step::Enter(Stage::DropOld)),
        Stage::DropOld => Step::Complete,
    }
}

/// Returns the hosts that have not answered the check, once its time is up.
pub(super) fn overdue_hosts(
    rotation: &Rotation,
    hosts: &[Host],
    now: Timestamp,
) -> Option<Vec<String>> {
    let count = i32::try_from(hosts.len()).unwrap_or(i32::MAX);
    let time = CHECK_TIME + CHECK_TIME_PER_HOST * count;
    if rotation.stage != Stage::Check || now.duration_since(rotation.stage_began_at) < time {
        return None;
    }

    // Agents are asked only after the masters have answered.
    let was_asked = |host: &&Host| host.member.is_some() || rotation.are_masters_done;
    let silent = hosts.iter().filter(was_asked).filter(|host| host.is_awaited(rotation));
    let names: Vec<String> = silent.map(|host| host.name.clone()).collect();
    (!names.is_empty()).then_some(names)
}

fn step_for_masters(rotation: &Rotation, hosts: &[Host], leader: u64) -> Option<Step> {
    let behind = hosts.iter().filter(|host| host.report.running < Some(rotation.stage));
    let behind: Vec<u64> = behind.filter_map(|host| host.member).collect();

    let Some(&next) = behind.iter().min_by_key(|member| **member == leader) else {
        // A master that joins later gets a turn too, which must not carry over to the next stage.
        let has_open_turn = rotation.reloading.is_some() || rotation.obstacle.is_some();
        return (has_open_turn || !rotation.are_masters_done).then_some(Step::FinishMasters);
    };

    let is_reloading = rotation.reloading.is_some_and(|member| behind.contains(&member));
    match is_reloading || rotation.stage == Stage::Check {
        true => Some(Step::Wait),
        false => Some(Step::ReloadMaster(next)),
    }
}

fn agents_to_signal(rotation: &Rotation, hosts: &[Host]) -> Vec<String> {
    let signal = signal_for(rotation);

    // An agent that was left behind may have its new certificate already, and must drop the old CA too.
    let is_due = |host: &&Host| match rotation.stage {
        Stage::DropOld => host.report.confirmed < Some(Stage::DropOld),
        _ => host.is_awaited(rotation),
    };
    let due = hosts.iter().filter(|host| host.member.is_none()).filter(is_due);
    let (signalled, waiting): (Vec<&Host>, Vec<&Host>) =
        due.partition(|host| host.signal == signal);

    let causes_load = |host: &Host| {
        rotation.stage != Stage::Check && !host.is_offline && !host.is_left_behind(rotation)
    };
    let busy = signalled.iter().filter(|host| causes_load(host)).count();
    let (limited, unlimited): (Vec<&Host>, Vec<&Host>) =
        waiting.into_iter().partition(|host| causes_load(host));

    let limited = limited.into_iter().take(AGENTS_AT_ONCE.saturating_sub(busy));
    limited.chain(unlimited).map(|host| host.name.clone()).collect()
}

fn after_pod_grace(rotation: &Rotation, now: Timestamp, then: Step) -> Step {
    match rotation.confirmed_at {
        // A time in the future is from a former leader whose clock was ahead.
        Some(since) if since <= now => match rotation.pod_grace_left(now) {
            0 => then,
            _ => Step::Wait,
        },
        _ => Step::SetConfirmedAt(Some(now)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::masters::ca_rotation::HostReport;

    const LEADER: u64 = 1;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn agent(name: &str, stage: Option<Stage>) -> Host {
        let report = HostReport { running: stage, confirmed: stage, ..HostReport::default() };
        Host { name: name.to_owned(), report, ..Host::default() }
    }

    fn master(member: u64, stage: Option<Stage>) -> Host {
        Host { member: Some(member), ..agent(&format!("m{member}"), stage) }
    }

    fn rotation(stage: Stage) -> Rotation {
        let mut rotation = Rotation { stage, are_masters_done: true, ..Rotation::default() };
        rotation.choices.pod_grace_seconds = 90;
        rotation
    }

    fn signalled(rotation: &Rotation, host: Host) -> Host {
        Host { signal: signal_for(rotation), ..host }
    }

    #[test]
    fn a_host_that_does_not_answer_the_check_ends_the_rotation() {
        let check = rotation(Stage::Check);
        let hosts = [master(1, Some(Stage::Check)), signalled(&check, agent("old", None))];

        assert_eq!(next_step(&check, &hosts, LEADER, at(5)), Step::Wait);
        assert_eq!(next_step(&check, &hosts, LEADER, at(60)), Step::Refuse(vec!["old".into()]));
    }

    #[test]
    fn masters_reload_one_by_one_before_the_agents_and_the_leader_last() {
        let mut reissue = Rotation { are_masters_done: false, ..rotation(Stage::Reissue) };
        let behind = Some(Stage::TrustBoth);
        let mut hosts = [master(1, behind), master(2, behind), agent("a", behind)];
        assert_eq!(next_step(&reissue, &hosts, LEADER, at(0)), Step::ReloadMaster(2));

        reissue.reloading = Some(2);
        assert_eq!(next_step(&reissue, &hosts, LEADER, at(0)), Step::Wait);

        hosts[1] = master(2, Some(Stage::Reissue));
        assert_eq!(next_step(&reissue, &hosts, LEADER, at(0)), Step::ReloadMaster(1));

        hosts[0] = master(1, Some(Stage::Reissue));
        assert_eq!(next_step(&reissue, &hosts, LEADER, at(0)), Step::FinishMasters);

        reissue.are_masters_done = true;
        assert_eq!(next_step(&reissue, &hosts, LEADER, at(0)), Step::FinishMasters);

        reissue.reloading = None;
        assert_eq!(next_step(&reissue, &hosts, LEADER, at(0)), Step::Signal(vec!["a".into()]));
    }

    #[test]
    fn offline_agents_do_not_use_up_the_places_for_reloads() {
        let both = rotation(Stage::TrustBoth);
        let offline = Host { is_offline: true, ..signalled(&both, agent("off", None)) };
        let mut hosts = vec![offline, signalled(&both, agent("busy", None))];
        hosts.extend((0..100).map(|number| agent(&format!("a{number}"), None)));

        assert_eq!(agents_to_signal(&both, &hosts).len(), AGENTS_AT_ONCE - 1);
    }

    #[test]
    fn the_old_keys_stay_until_every_host_has_confirmed_and_pods_have_had_their_time() {
        let mut reissue = rotation(Stage::Reissue);
        let hosts = [master(1, Some(Stage::Reissue)), signalled(&reissue, agent("off", None))];
        let step = |rotation: &Rotation, second| next_step(rotation, &hosts, LEADER, at(second));
        assert_eq!(step(&reissue, 1000), Step::Wait);

        reissue.choices.left_behind.insert("off".to_owned());
        assert_eq!(step(&reissue, 1000), Step::SetConfirmedAt(Some(at(1000))));

        reissue.confirmed_at = Some(at(1000));
        assert_eq!(step(&reissue, 1089), Step::Wait);
        assert_eq!(step(&reissue, 1090), Step::Enter(Stage::DropOld));

        reissue.choices.pause_before_drop = true;
        assert_eq!(step(&reissue, 1090), Step::Wait);
    }

    #[test]
    fn a_contested_node_stops_the_rotation_until_it_is_left_behind() {
        let mut reissue = Rotation { confirmed_at: Some(at(0)), ..rotation(Stage::Reissue) };
        let hosts = [master(1, Some(Stage::Reissue)), agent("a", Some(Stage::Reissue))];

        reissue.contested.insert("a".to_owned());
        assert_eq!(next_step(&reissue, &hosts, LEADER, at(500)), Step::SetConfirmedAt(None));

        reissue.choices.left_behind.insert("a".to_owned());
        assert_eq!(next_step(&reissue, &hosts, LEADER, at(500)), Step::Enter(Stage::DropOld));
    }
}
