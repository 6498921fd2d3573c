//! Tells systemd that the process is alive, if its unit has `WatchdogSec`.
//!
//! The notifications need the async runtime's timers, so they stop if the process or all its worker threads
//! hang. They do not depend on Docker or on a quorum, which a restart would not bring back.

use std::time::Duration;

use crate::stdx::os::systemd;

/// Twice as often as systemd advises, because a reload can leave one notification out.
const NOTIFICATIONS_PER_TIMEOUT: u32 = 4;

/// Runs `service`, and notifies systemd's watchdog until it ends.
pub(crate) async fn notify_during<T>(service: impl Future<Output = T>) -> T {
    // `WATCHDOG_PID` is ignored, because after a reload it names the previous process.
    let timeout_micros = std::env::var("WATCHDOG_USEC").unwrap_or_default();

    tokio::select! {
        end = service => end,
        never = notify_forever(&timeout_micros, systemd::notify) => match never {},
    }
}

async fn notify_forever(timeout_micros: &str, notify: impl Fn(&str)) -> std::convert::Infallible {
    let Some(micros) = timeout_micros.parse::<u64>().ok().filter(|micros| *micros > 0) else {
        return std::future::pending().await;
    };

    loop {
        tokio::time::sleep(Duration::from_micros(micros) / NOTIFICATIONS_PER_TIMEOUT).await;
        notify("WATCHDOG=1");
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_watchdog_is_notified_only_if_the_unit_has_one() {
        for (timeout_micros, expected) in [("20000000", 4), ("0", 0), ("", 0)] {
            let sent = RefCell::new(Vec::new());
            let notifying =
                notify_forever(timeout_micros, |state| sent.borrow_mut().push(state.to_owned()));

            assert!(tokio::time::timeout(Duration::from_secs(21), notifying).await.is_err());
            assert_eq!(sent.into_inner(), vec!["WATCHDOG=1"; expected]);
        }
    }
}
