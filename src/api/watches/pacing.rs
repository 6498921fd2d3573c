//! Batches the deliveries of a watch that many nodes, or the pods of a DaemonSet, have in common.
//!
//! Each delivery costs a write to a connection. While such a watch is busy, each client is therefore served
//! once per window, at its own offset, with all events that have accumulated. The window grows with the
//! number of clients, which bounds the writes per second. An event after a pause is sent at once.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::authn::service_account;
use crate::api::authz::node::{NODES, node_of};
use crate::api::context::{Attributes, RequestContext};
use crate::api::kind::Kind;
use crate::api::objects::weak_map::WeakMap;

/// Fewer identical watches are not paced.
const WATCHES_MIN: u64 = 32;
const WINDOW_MICROS_PER_WATCH: u64 = 250;
/// About one second. Windows are powers of two, so that the turns of a node's watches coincide and can share
/// a write.
const WINDOW_MICROS_MAX: u64 = 1 << 20;

/// The instant from which offsets are counted. Its references count the identical watches.
type Epoch = Arc<Instant>;

pub(crate) struct IdenticalWatches {
    epoch: Instant,
    /// By a hash of the user (all nodes count as one), resource, namespace, name and selectors.
    by_request: WeakMap<u64, Instant>,
}

impl Default for IdenticalWatches {
    fn default() -> Self {
        Self { epoch: Instant::now(), by_request: WeakMap::default() }
    }
}

pub(crate) struct Pacing {
    epoch: Epoch,
    offset: u64,
    last_turn: Option<Instant>,
    next_turn: Option<Instant>,
}

fn hash(parts: &[&str]) -> u64 {
    let mut hasher = DefaultHasher::new();
    parts.hash(&mut hasher);
    hasher.finish()
}

impl IdenticalWatches {
    /// Returns `None` unless the caller is a node or a service account.
    pub(crate) fn pacing(
        &self,
        kind: &Kind,
        attributes: &Attributes,
        request: &RequestContext,
    ) -> Option<Pacing> {
        let name = attributes.user.name.as_str();
        let (user, client) = match node_of(&attributes.user) {
            Some(node) => (NODES, node),
            None if name.starts_with(service_account::USER_PREFIX) => (name, &*request.id),
            None => return None,
        };
        let offset = hash(&[client]) % WINDOW_MICROS_MAX;

        let request = hash(&[
            user,
            &kind.gvk.group,
            &kind.resource,
            &attributes.namespace,
            &attributes.name,
            &attributes.label_selector,
            &attributes.field_selector,
        ]);
        let epoch = self.by_request.lock().get_or_insert(request, || self.epoch);
        Some(Pacing { epoch, offset, last_turn: None, next_turn: None })
    }
}

impl Pacing {
    /// Decides when to deliver an event that has just arrived.
    pub(crate) fn schedule_turn(&mut self) {
        let watches = Arc::strong_count(&self.epoch) as u64;
        if watches < WATCHES_MIN {
            return;
        }

        let window = (watches * WINDOW_MICROS_PER_WATCH).next_power_of_two().min(WINDOW_MICROS_MAX);
        let now = Instant::now();
        let is_busy = self.last_turn.is_some_and(|at| now < at + Duration::from_micros(2 * window));
        let elapsed = (now.duration_since(*self.epoch).as_micros() as u64 + self.offset) % window;
        self.next_turn = is_busy.then(|| now + Duration::from_micros(window - elapsed));
        self.last_turn = self.next_turn.or(Some(now));
    }

    /// This method is cancel safe.
    pub(crate) async fn wait_for_turn(&mut self) {
        if let Some(at) = self.next_turn {
            tokio::time::sleep_until(at).await;
            self.next_turn = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the delay of each of the events that follow these pauses, in milliseconds.
    async fn delays(watches: usize, pauses: &[u64]) -> Vec<u128> {
        let epoch = Arc::new(Instant::now());
        let _others: Vec<Epoch> = (1..watches).map(|_| epoch.clone()).collect();
        let mut pacing = Pacing { epoch, offset: 0, last_turn: None, next_turn: None };
        let mut delays = Vec::new();
        for pause in pauses {
            tokio::time::sleep(Duration::from_millis(*pause)).await;
            let arrived = Instant::now();
            pacing.schedule_turn();
            pacing.wait_for_turn().await;
            delays.push(arrived.elapsed().as_millis());
        }
        delays
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_watch_of_many_nodes_waits() {
        assert_eq!(delays(31, &[1, 1, 1]).await, [0, 0, 0]);
        let many = delays(5_000, &[1, 1, 1, 3_000]).await;
        assert_eq!((many[0], many[3]), (0, 0));
        assert!(many[1..3].iter().all(|delay| (1_040..1_055).contains(delay)), "{many:?}");
    }
}
