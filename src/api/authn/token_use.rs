//! Labels a token's Secret with the day of its last use, for the cleaner of unused tokens.
//!
//! The write happens in the background, so a request neither waits for it nor fails with it.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::SignedDuration;
use parking_lot::Mutex;
use serde_json::json;

use crate::client::{PatchKind, SharedClient, Target, WriteOptions};
use crate::object::secret_token::LAST_USED_LABEL;
use crate::object::{Gvr, Value, meta};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

/// The time between two attempts to label one version of a Secret. Admission may refuse them all.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The most attempts in that time.
const ATTEMPTS_MAX: usize = 10_000;

/// Returns a client while the API server runs. Holding one would keep the server alive.
pub(crate) type GetClient = Box<dyn Fn() -> Option<SharedClient> + Send + Sync>;

pub(crate) struct TokenUse {
    client: GetClient,
    clock: SharedClock,
    tasks: Tasks,
    /// The monotonic times of recent attempts, by the Secret's uid and resource version.
    attempts: Mutex<BTreeMap<String, Duration>>,
}

impl TokenUse {
    pub(crate) fn new(client: GetClient, clock: SharedClock, tasks: &Tasks) -> Self {
        Self { client, clock, tasks: tasks.clone(), attempts: Mutex::default() }
    }

    pub(super) fn record(&self, namespace: &str, name: &str, secret: &Value) {
        let now = self.clock.now();
        let today = now.strftime("%F").to_string();
        // Around midnight, masters whose clocks differ would overwrite each other's date.
        let tomorrow = (now + SignedDuration::from_hours(24)).strftime("%F").to_string();

        let labelled = meta::text(secret, &["metadata", "labels", LAST_USED_LABEL]);
        if labelled == today || labelled == tomorrow || !self.begin_attempt(secret) {
            return;
        }
        let Some(client) = (self.client)() else { return };

        let target = Target::object(&Gvr::new("", "v1", "secrets"), namespace, name);
        let patch =
            json!({"metadata": {"uid": meta::uid(secret), "labels": {LAST_USED_LABEL: today}}});
        let stop = self.tasks.stop_token();
        self.tasks.spawn_once("token use", async move {
            let options = WriteOptions::default();
            let write = client.patch(&target, PatchKind::Merge, patch, &options);
            if let Some(Err(status)) = stop.run_until_cancelled(write).await {
                tracing::warn!(
                    namespace = target.namespace.as_deref(),
                    secret = target.name.as_str(),
                    "failed to record the use of a token: {}",
                    status.reason
                );
            }
        });
    }

    fn begin_attempt(&self, secret: &Value) -> bool {
        let version = meta::text(secret, &["metadata", "resourceVersion"]);
        let key = format!("{}/{version}", meta::uid(secret));
        let now = self.clock.monotonic();

        let mut attempts = self.attempts.lock();
        attempts.retain(|_, began| now < *began + RETRY_INTERVAL);
        let is_allowed = attempts.len() < ATTEMPTS_MAX && !attempts.contains_key(&key);
        if is_allowed {
            attempts.insert(key, now);
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::stdx::clock::ManualClock;

    #[test]
    fn only_a_stale_label_is_written_and_at_most_once_a_minute() {
        static ATTEMPTS: AtomicUsize = AtomicUsize::new(0);
        let client: GetClient = Box::new(|| {
            ATTEMPTS.fetch_add(1, Ordering::Relaxed);
            None
        });
        let clock = ManualClock::at("2026-03-02T12:00:00Z".parse().unwrap());
        let token_use = TokenUse::new(client, clock.clone(), &Tasks::new());

        for (label, attempts) in [("2026-03-02", 0), ("2026-03-03", 0), ("2026-03-01", 1), ("", 1)]
        {
            let secret = json!({"metadata": {"uid": "u", "labels": {LAST_USED_LABEL: label}}});
            for _ in 0..5 {
                token_use.record("ns", "secret", &secret);
            }

            assert_eq!(ATTEMPTS.swap(0, Ordering::Relaxed), attempts, "{label}");
            clock.advance(RETRY_INTERVAL);
        }
    }
}
