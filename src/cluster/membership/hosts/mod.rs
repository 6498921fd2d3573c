//! Finds dead hosts within seconds, where heartbeats take 50, and records them in a Node condition.
//!
//! The probes ask a host's kernel ([`echo`]), so a restart or a pause of clusterd is never taken for its
//! death. The address is the one from which the node's tunnel came. Every master learns which hosts answer
//! at all, so that a new leader can judge the former one. Only the leader goes on probing them
//! ([`detector`]). Before it records a host as unreachable ([`verdicts`]), every master looks for a sign of
//! life ([`witness`]).
//!
//! Only a new Lease clears the condition. After a reboot, the kernel and the tunnel answer while the pods
//! that were lost still count as ready. The kubelet corrects that before it renews the Lease.

mod detector;
mod echo;
pub(crate) mod options;
mod verdicts;
mod witness;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use self::detector::{Detector, Findings, Probe};
use self::echo::Replies;
use self::verdicts::Verdicts;
use self::witness::{Sign, Signs, Witness};
use super::tunnel::directory::ClusterDirectory;
use crate::client::SharedClient;
use crate::interfaces::fan_out::NodeServices;
use crate::object::well_known::NODE_CONTROLLER_USER;
use crate::reconcile::{Informers, Recorder};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

/// The user that writes the condition.
pub(crate) const USER: &str = NODE_CONTROLLER_USER;

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(900);
/// How often deleted nodes are forgotten, and the longest wait while there is nothing to probe.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const CONCURRENT_WRITES_MAX: usize = 32;

/// Creates a client that acts as [`USER`]. With a Raft term, its writes fail once that term has ended.
pub(crate) type ClientInTerm = Arc<dyn Fn(Option<u64>) -> SharedClient + Send + Sync>;

#[derive(Clone)]
pub(crate) struct HostsContext {
    pub(crate) directory: Arc<ClusterDirectory>,
    /// What this master serves to the other masters.
    pub(crate) services: Arc<NodeServices>,
    pub(crate) informers: Informers,
    pub(crate) client_in_term: ClientInTerm,
    pub(crate) clock: SharedClock,
    /// Whether `--failover-after` is set, which has no effect on a host that cannot be probed.
    pub(crate) needs_probes: bool,
}

/// Starts this master's part, as leader and as follower.
pub(crate) fn start(context: HostsContext, tasks: &Tasks) {
    let directory = context.directory.clone();
    let registry = directory.registry.clone();
    let records = directory.clone();
    registry.set_unreachable_check(Some(Arc::new(move |node| records.is_unreachable(node))));

    let witness = Arc::new(Witness { directory, detector: Arc::default() });
    context.services.insert(witness::SERVICE, witness.clone());

    // The registry and the services refer to each other, and must not keep the store open after a shutdown.
    let services = context.services.clone();
    let stop = tasks.stop_token();
    tasks.spawn_once("host witness", async move {
        stop.cancelled().await;
        registry.set_unreachable_check(None);
        services.remove(witness::SERVICE);
    });

    let client = (context.client_in_term)(None);
    let recorder = Recorder::new(client, context.clock.clone(), tasks, "node-controller", "");
    tasks.spawn_loop("host probes", RESTART, move || {
        let monitor = Monitor {
            addresses: context.directory.registry.watch_addresses(),
            context: context.clone(),
            detector: witness.detector.clone(),
            witness: witness.clone(),
            recorder: recorder.clone(),
            next_refresh: Instant::now(),
            is_isolated: false,
            has_socket_error: false,
        };
        monitor.run()
    });
}

struct Monitor {
    context: HostsContext,
    addresses: watch::Receiver<BTreeMap<String, IpAddr>>,
    detector: Arc<Mutex<Detector>>,
    witness: Arc<Witness>,
    recorder: Recorder,
    next_refresh: Instant,
    is_isolated: bool,
    has_socket_error: bool,
}

impl Monitor {
    async fn run(mut self) -> anyhow::Result<()> {
        let mut leadership = self.context.directory.store.leadership();
        loop {
            let current = *leadership.borrow_and_update();
            let term = current.is_self.then_some(current.term);

            let changed = leadership.wait_for(|now| now.is_self.then_some(now.term) != term);
            tokio::select! {
                () = self.run_rounds(term) => {}
                changed = changed => drop(changed?),
            }
        }
    }

    /// Probes for ever, as the leader of `term` or as a follower.
    async fn run_rounds(&mut self, term: Option<u64>) {
        let mut verdicts = None;
        if term.is_some() {
            let HostsContext { informers, client_in_term, clock, .. } = &self.context;
            let recorder = self.recorder.clone();
            verdicts = Some(
                Verdicts::load(informers, client_in_term(term), recorder, clock.clone()).await,
            );
        }

        loop {
            let next_round = Instant::now() + ROUND_INTERVAL;
            self.refresh_hosts();

            let is_idle = match &mut verdicts {
                Some(verdicts) => {
                    self.lead_round(verdicts).await;
                    self.detector.lock().is_empty() && verdicts.unreachable_nodes().is_empty()
                }
                None => {
                    let probes = self.detector.lock().next_round(|_| false);
                    self.probe(&probes).await;
                    self.detector.lock().all_are_known_to_answer()
                }
            };

            if is_idle {
                // A clone waits, so that `refresh_hosts` sees the change too.
                let mut addresses = self.addresses.clone();
                tokio::select! {
                    _ = addresses.changed() => {}
                    () = sleep(REFRESH_INTERVAL) => {}
                }
            }
            sleep_until(next_round).await;
        }
    }

    fn refresh_hosts(&mut self) {
        let now = Instant::now();
        if now < self.next_refresh && !self.addresses.has_changed().unwrap_or(false) {
            return;
        }
        self.next_refresh = now + REFRESH_INTERVAL;

        let connected = self.addresses.borrow_and_update();
        self.detector.lock().update_hosts(&connected, |node| self.context.directory.has_node(node));
    }

    async fn lead_round(&mut self, verdicts: &mut Verdicts) {
        let probes = self.detector.lock().next_round(|node| verdicts.counts_as_reachable(node));
        let suspects = probes.iter().filter(|probe| probe.is_last).map(|probe| probe.node.clone());
        let suspects: Vec<String> = suspects.collect();

        let witness = self.witness.clone();
        let (findings, signs) =
            tokio::join!(self.probe(&probes), witness.ask_all_masters(&suspects));

        let renewed = verdicts.nodes_with_new_lease();
        let changes = judge(&mut self.detector.lock(), findings, &renewed, &signs);

        let verdicts = &*verdicts;
        let record = |change: Verdict| async move {
            verdicts.record(&change.node, change.is_unreachable).await;
        };
        stream::iter(changes).for_each_concurrent(CONCURRENT_WRITES_MAX, record).await;
    }

    async fn probe(&mut self, probes: &[Probe]) -> Findings {
        if probes.is_empty() {
            return Findings::default();
        }

        let result = echo::ping(probes.iter().map(|it| it.address).collect(), PROBE_TIMEOUT).await;
        let had_socket_error = std::mem::replace(&mut self.has_socket_error, result.is_err());
        let replies = result.unwrap_or_else(|error| {
            if !had_socket_error {
                self.report_limit(&format!("failed to use ICMP, which needs CAP_NET_RAW: {error}"));
            }
            Replies::default()
        });

        let findings = self.detector.lock().record(probes, &replies);
        for node in findings.filtered.iter().filter(|_| !self.has_socket_error) {
            self.report_limit(&format!("node {node} does not answer ICMP echo requests"));
        }

        if findings.is_isolated && !self.is_isolated {
            tracing::warn!("most hosts do not answer; this master's own network may be down");
        }
        self.is_isolated = findings.is_isolated;
        findings
    }

    fn report_limit(&self, cause: &str) {
        if self.context.needs_probes {
            tracing::warn!("{cause}; --failover-after replaces only the pods of hosts that answer");
        } else {
            tracing::info!("{cause}; without probes, a dead host is noticed after 50 s");
        }
    }
}

#[derive(Debug, PartialEq)]
struct Verdict {
    node: String,
    is_unreachable: bool,
}

/// Returns the changes that a round calls for. `renewed` are the unreachable nodes with a new Lease.
fn judge(
    detector: &mut Detector,
    findings: Findings,
    renewed: &[String],
    signs: &Signs,
) -> Vec<Verdict> {
    let mut changes = Vec::new();

    for node in findings.silent {
        match signs.get(&node) {
            None => changes.push(Verdict { node, is_unreachable: true }),
            Some(Sign::Kernel) => detector.acquit(&node),
            Some(Sign::Clusterd) => detector.distrust_probes(&node),
        }
    }

    for node in renewed {
        detector.distrust_probes(node);
        changes.push(Verdict { node: node.clone(), is_unreachable: false });
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn verdict(node: &str, is_unreachable: bool) -> Verdict {
        Verdict { node: node.to_owned(), is_unreachable }
    }

    fn signs() -> Signs {
        Signs::from([("kernel".to_owned(), Sign::Kernel), ("running".to_owned(), Sign::Clusterd)])
    }

    #[test]
    fn any_sign_of_life_prevents_a_verdict() {
        let findings = Findings { silent: names("dead kernel running"), ..Findings::default() };
        let changes = judge(&mut Detector::default(), findings, &[], &signs());
        assert_eq!(changes, [verdict("dead", true)]);
    }

    #[test]
    fn only_a_lease_clears_a_verdict() {
        let renewed = names("renewing");
        let mut detector = Detector::default();
        let changes = judge(&mut detector, Findings::default(), &renewed, &signs());
        assert_eq!(changes, [verdict("renewing", false)]);
    }
}
