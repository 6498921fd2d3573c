//! Decides which hosts to probe in each round, and which of them are silent.
//!
//! It counts missed probes and reads no clock, so a master that was paused or starved concludes nothing.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::echo::Replies;

/// A host is silent once it has missed this many probes in a row.
pub(super) const MISSES_MAX: u32 = 3;
/// A host that does not answer this many first probes is probably behind a firewall.
const FIRST_PROBES: u32 = 5;
/// The rounds between further probes of such a host.
const RETRY_ROUNDS: u64 = 30;
/// The limits of one round. In a larger cluster, the hosts take turns.
const ROUTINE_PROBES_MAX: usize = 256;
const SUSPECTS_MAX: usize = 128;

struct Host {
    address: IpAddr,
    /// Only the silence of a host that is known to answer means anything.
    is_known_to_answer: bool,
    misses: u32,
}

impl Host {
    fn new(address: IpAddr) -> Self {
        Self { address, is_known_to_answer: false, misses: 0 }
    }

    fn is_suspect(&self) -> bool {
        self.is_known_to_answer && self.misses > 0
    }
}

#[derive(Debug)]
pub(super) struct Probe {
    pub(super) node: String,
    pub(super) address: IpAddr,
    /// Whether the host is silent if it misses this probe too.
    pub(super) is_last: bool,
}

/// What a round has shown.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Findings {
    pub(super) silent: Vec<String>,
    /// The hosts that have just missed all their first probes.
    pub(super) filtered: Vec<String>,
    /// Whether most hosts missed their probe, which more likely means that this master is cut off.
    pub(super) is_isolated: bool,
}

#[derive(Default)]
pub(super) struct Detector {
    hosts: BTreeMap<String, Host>,
    round: u64,
    /// The last host whose turn it was.
    cursor: String,
}

impl Detector {
    /// Takes over the addresses of the connected nodes. A host that is known to answer is kept without a
    /// connection, for as long as its node exists.
    pub(super) fn update_hosts(
        &mut self,
        connected: &BTreeMap<String, IpAddr>,
        exists: impl Fn(&str) -> bool,
    ) {
        self.hosts.retain(|node, host| match connected.get(node) {
            Some(address) => *address == host.address,
            None => host.is_known_to_answer && exists(node),
        });

        for (node, address) in connected {
            if !self.hosts.contains_key(node) {
                self.hosts.insert(node.clone(), Host::new(*address));
            }
        }
    }

    pub(super) fn address_of(&self, node: &str) -> Option<IpAddr> {
        self.hosts.get(node).map(|host| host.address)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    pub(super) fn all_are_known_to_answer(&self) -> bool {
        self.hosts.values().all(|host| host.is_known_to_answer)
    }

    /// Returns the next round's probes. Hosts that are not `watched` are probed only until they answer.
    pub(super) fn next_round(&mut self, is_watched: impl Fn(&str) -> bool) -> Vec<Probe> {
        self.round += 1;
        let is_retry_round = self.round.is_multiple_of(RETRY_ROUNDS);

        for (node, host) in &mut self.hosts {
            if host.is_suspect() && !is_watched(node) {
                host.misses = 0;
            }
        }
        let suspects = self.hosts.iter().filter(|(_, host)| host.is_suspect()).take(SUSPECTS_MAX);

        let later = self.hosts.iter().filter(|(node, _)| **node > self.cursor);
        let earlier = self.hosts.iter().take_while(|(node, _)| **node <= self.cursor);
        let routine = later.chain(earlier).filter(|(node, host)| match host.is_known_to_answer {
            true => host.misses == 0 && is_watched(node),
            false => host.misses < FIRST_PROBES || is_retry_round,
        });

        let probes = suspects.chain(routine.take(ROUTINE_PROBES_MAX)).map(|(node, host)| Probe {
            node: node.clone(),
            address: host.address,
            is_last: host.is_known_to_answer && host.misses + 1 >= MISSES_MAX,
        });
        let probes: Vec<Probe> = probes.collect();

        if let Some(last) = probes.last() {
            self.cursor.clone_from(&last.node);
        }
        probes
    }

    pub(super) fn record(&mut self, probes: &[Probe], replies: &Replies) -> Findings {
        let mut findings = Findings::default();
        // This master's own host counts as one that answers.
        let mut answered = 1;
        let mut missed = 0;

        for probe in probes {
            let Some(host) = self.hosts.get_mut(&probe.node) else { continue };
            if replies.answered.contains(&probe.address) {
                host.is_known_to_answer = true;
                host.misses = 0;
                answered += 1;
            } else if !host.is_known_to_answer {
                host.misses = host.misses.saturating_add(1);
                findings.filtered.extend((host.misses == FIRST_PROBES).then(|| probe.node.clone()));
            } else if replies.missed.contains(&probe.address) {
                host.misses = host.misses.saturating_add(1);
                findings.silent.extend(probe.is_last.then(|| probe.node.clone()));
                missed += 1;
            }
        }

        if missed > answered {
            self.hosts.values_mut().filter(|it| it.is_suspect()).for_each(|it| it.misses = 0);
            findings.silent.clear();
            findings.is_isolated = true;
        }
        findings
    }

    /// Starts the count of a host's misses again.
    pub(super) fn acquit(&mut self, node: &str) {
        if let Some(host) = self.hosts.get_mut(node) {
            host.misses = 0;
        }
    }

    /// Ignores a host's silence until it answers again, because it was alive in spite of it.
    pub(super) fn distrust_probes(&mut self, node: &str) {
        if let Some(host) = self.hosts.get_mut(node) {
            *host = Host::new(host.address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::net::ip::to_number;

    fn name(number: u32) -> String {
        format!("n{number}")
    }

    fn connected(count: u32) -> BTreeMap<String, IpAddr> {
        (0..count).map(|number| (name(number), IpAddr::from(number.to_be_bytes()))).collect()
    }

    fn detector(count: u32) -> Detector {
        let mut detector = Detector::default();
        detector.update_hosts(&connected(count), |_| true);
        detector
    }

    /// Runs a round of the leader, in which the hosts with these numbers do not answer.
    fn round(detector: &mut Detector, dead: &[u32]) -> Findings {
        let probes = detector.next_round(|_| true);
        assert!(probes.len() <= ROUTINE_PROBES_MAX + SUSPECTS_MAX);

        let addresses = probes.iter().map(|probe| probe.address);
        let (missed, answered) =
            addresses.partition(|address| dead.contains(&(to_number(*address) as u32)));
        detector.record(&probes, &Replies { answered, missed })
    }

    /// Returns the number of rounds until a host is silent, if that happens in 100.
    fn rounds_until_silent(detector: &mut Detector, dead: &[u32]) -> Option<u32> {
        (1..=100).find(|_| !round(detector, dead).silent.is_empty())
    }

    #[test]
    fn a_host_is_silent_after_three_misses_in_a_row() {
        let mut detector = detector(2);
        for dead in [&[][..], &[1], &[1], &[], &[1], &[1]] {
            assert_eq!(round(&mut detector, dead), Findings::default());
        }
        assert_eq!(round(&mut detector, &[1]).silent, ["n1"]);

        detector.acquit("n1");
        assert_eq!(rounds_until_silent(&mut detector, &[1]), Some(3));
    }

    #[test]
    fn a_host_behind_a_firewall_is_reported_once_and_never_silent() {
        let mut detector = detector(2);
        let filtered = (0..100).flat_map(|_| round(&mut detector, &[1]).filtered);
        assert_eq!(filtered.collect::<Vec<_>>(), ["n1"]);
        assert_eq!(rounds_until_silent(&mut detector, &[1]), None);

        (0..RETRY_ROUNDS).for_each(|_| drop(round(&mut detector, &[])));
        assert_eq!(rounds_until_silent(&mut detector, &[1]), Some(3));

        detector.distrust_probes("n1");
        assert_eq!(rounds_until_silent(&mut detector, &[1]), None);
    }

    #[test]
    fn a_master_that_reaches_few_hosts_suspects_itself() {
        let mut detector = detector(4);
        round(&mut detector, &[]);
        assert!(round(&mut detector, &[0, 1, 2]).is_isolated);
        assert_eq!(rounds_until_silent(&mut detector, &[0, 1, 2]), None);
        assert_eq!(rounds_until_silent(&mut detector, &[0, 1]), Some(3));
    }

    #[test]
    fn a_probe_that_was_not_sent_is_not_missed() {
        let mut detector = detector(1);
        round(&mut detector, &[]);
        for _ in 0..10 {
            let probes = detector.next_round(|_| true);
            assert_eq!(detector.record(&probes, &Replies::default()), Findings::default());
        }
        assert_eq!(rounds_until_silent(&mut detector, &[0]), Some(3));
    }

    #[test]
    fn a_follower_probes_until_the_first_answer_and_remembers_it_without_a_tunnel() {
        let mut detector = detector(3);
        let probes = detector.next_round(|_| false);
        let answered = probes.iter().map(|probe| probe.address).collect();
        detector.record(&probes, &Replies { answered, ..Replies::default() });
        assert!(detector.all_are_known_to_answer());
        assert!(detector.next_round(|_| false).is_empty());

        detector.update_hosts(&connected(1), |node| node != "n2");
        assert_eq!(detector.address_of("n2"), None);
        assert_eq!(rounds_until_silent(&mut detector, &[1]), Some(3));
    }

    #[test]
    fn a_new_address_has_to_answer_first() {
        let mut detector = detector(1);
        round(&mut detector, &[]);
        detector.update_hosts(&BTreeMap::from([(name(0), IpAddr::from([0, 0, 0, 7]))]), |_| true);
        assert_eq!(rounds_until_silent(&mut detector, &[7]), None);
    }

    #[test]
    fn the_hosts_of_a_large_cluster_take_turns() {
        let mut detector = detector(1000);
        (0..4).for_each(|_| drop(round(&mut detector, &[])));
        assert!(detector.all_are_known_to_answer());

        for dead in [0, 500, 999] {
            assert!(rounds_until_silent(&mut detector, &[dead]).is_some_and(|rounds| rounds <= 6));
            detector.acquit(&name(dead));
        }
    }
}
