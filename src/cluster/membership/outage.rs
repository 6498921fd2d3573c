//! Log levels for reconnect loops.
//!
//! A master is briefly unreachable whenever it restarts, joins or starts later than its clients. That is
//! logged at `info`. Only an outage that lasts produces a warning, and only one, because a master may be
//! down for days.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::Instant;
use tracing::Level;

/// How long an outage may last before it is logged as a warning.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// Tracks consecutive failures to reach a master. Reset it to `Outage::default()` after a success.
#[derive(Default)]
pub struct MasterOutageTracker {
    started_at: Option<Instant>,
    warned: bool,
}

impl MasterOutageTracker {
    /// Logs a failed attempt to reach `master`.
    pub fn log(&mut self, message: &str, master: &str, error: &dyn Display) {
        let error = format!("{error:#}");
        match self.record_failure() {
            Level::WARN => tracing::warn!(master, error, "{message}"),
            Level::INFO => tracing::info!(master, error, "{message}"),
            _ => tracing::debug!(master, error, "{message}"),
        }
    }

    fn record_failure(&mut self) -> Level {
        match self.started_at {
            None => {
                self.started_at = Some(Instant::now());
                Level::INFO
            }
            Some(started_at) if !self.warned && started_at.elapsed() >= WARN_AFTER => {
                self.warned = true;
                Level::WARN
            }
            Some(_) => Level::DEBUG,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_outage_warns_and_only_once() {
        let mut outage = MasterOutageTracker::default();
        assert_eq!(outage.record_failure(), Level::INFO);
        tokio::time::sleep(WARN_AFTER / 2).await;
        assert_eq!(outage.record_failure(), Level::DEBUG);
        tokio::time::sleep(WARN_AFTER / 2).await;
        assert_eq!(outage.record_failure(), Level::WARN);
        assert_eq!(outage.record_failure(), Level::DEBUG);
    }
}
