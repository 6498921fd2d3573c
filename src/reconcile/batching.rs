//! Decides when a controller is so busy that its events should be batched.
//!
//! Reacting to each pod event costs a pass over the pod's siblings and a write, and an EndpointSlice write
//! is sent to every node. A token bucket lets a quiet cluster react at once. When it is empty, a key is
//! reconciled once per [`BATCH_PERIOD`].

use std::time::Duration;

use tokio::time::Instant;

/// The delay of a batched event (upstream's period for Jobs).
pub(crate) const BATCH_PERIOD: Duration = Duration::from_secs(1);
/// The time in which the bucket regains the cost of an event: 50 events per second are not batched.
const EVENT_COST: Duration = Duration::from_millis(20);
/// The cost of reading one object in a reconcile, or of sending one update to a node.
const OBJECT_COST: Duration = Duration::from_micros(200);
/// The size of the bucket: 500 events, or the start of about 100 pods.
const BURST: Duration = Duration::from_secs(10);

/// Returns how long a loop without a work queue should pause after it has read this many objects.
pub(crate) fn pause_after(objects: usize) -> Duration {
    cost_of(objects).min(BATCH_PERIOD)
}

fn cost_of(objects: usize) -> Duration {
    OBJECT_COST * u32::try_from(objects).unwrap_or(u32::MAX)
}

#[derive(Default)]
pub(super) struct Load {
    /// When the bucket will be full again.
    full_at: Option<Instant>,
}

impl Load {
    /// Returns whether the bucket is overdrawn. It stays so for up to one period, to bridge short pauses.
    fn charge(&mut self, cost: Duration) -> bool {
        let now = Instant::now();
        let used =
            self.full_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(now)) + cost;
        self.full_at = Some(now + used.min(BURST + BATCH_PERIOD));
        used > BURST
    }

    pub(super) fn is_overdrawn(&self) -> bool {
        self.full_at.is_some_and(|at| at > Instant::now() + BURST)
    }

    /// Records an event, and returns how long its reconcile should wait.
    pub(super) fn delay_of_event(&mut self) -> Duration {
        if self.charge(EVENT_COST) { BATCH_PERIOD } else { Duration::ZERO }
    }

    /// Records a reconcile that handled this many objects.
    pub(super) fn record_objects(&mut self, objects: usize) {
        self.charge(cost_of(objects));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn events_are_delayed_only_during_a_high_load() {
        let mut load = Load::default();
        let undelayed =
            |load: &mut Load| (0..2000).filter(|_| load.delay_of_event().is_zero()).count();
        assert_eq!(undelayed(&mut load), 500);
        tokio::time::advance(BATCH_PERIOD / 2).await;
        assert_eq!(undelayed(&mut load), 0);
        tokio::time::advance(BATCH_PERIOD * 2).await;
        assert_eq!(undelayed(&mut load), 50);
        tokio::time::advance(Duration::from_secs(60)).await;
        load.record_objects(45_000);
        assert_eq!(undelayed(&mut load), 50);
    }
}
