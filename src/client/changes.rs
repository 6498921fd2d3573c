//! Wakes a loop that reads some objects until they are in a state, as soon as one of them changes.

use std::time::Duration;

use futures::{FutureExt, StreamExt};
use tokio::time::{sleep, timeout};

use super::{Client, ListOptions, Target, Watch};

/// The loop reads at least this often, so it also works for a user who may not watch.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The changes of some objects. Create it before the loop's first read, so that it misses none.
pub(crate) struct Changes(Option<Watch>);

impl Changes {
    pub(crate) async fn of(client: &dyn Client, target: &Target, options: &ListOptions) -> Self {
        Self(client.watch(target, options).await.ok())
    }

    /// Returns when the objects are worth reading again.
    pub(crate) async fn next(&mut self) {
        let Some(watch) = &mut self.0 else { return sleep(POLL_INTERVAL).await };
        let Ok(mut event) = timeout(POLL_INTERVAL, watch.next()).await else { return };

        // One read covers all changes that have arrived.
        while matches!(event, Some(Ok(_))) {
            let Some(later) = watch.next().now_or_never() else { return };
            event = later;
        }
        self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::time::Instant;

    use super::*;
    use crate::client::fake::FakeServer;
    use crate::object::Gvr;
    use crate::stdx::clock::SystemClock;

    #[tokio::test(start_paused = true)]
    async fn a_change_ends_the_wait_and_without_one_it_ends_at_the_next_poll() {
        let server = FakeServer::new(SystemClock::shared());
        let maps = Gvr::new("", "v1", "configmaps");
        let target = Target::all(&maps, "default");
        let mut changes = Changes::of(&*server.client(), &target, &ListOptions::default()).await;

        // The clock is simulated, and moves only while everything waits.
        let started = Instant::now();
        server.put(&maps, json!({"metadata": {"name": "a", "namespace": "default"}}));
        changes.next().await;
        assert_eq!(started.elapsed(), Duration::ZERO);

        changes.next().await;
        assert!(started.elapsed() >= POLL_INTERVAL);
    }
}
