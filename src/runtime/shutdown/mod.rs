//! Graceful node shutdown: delays a reboot or power-off until the pods have stopped.
//!
//! Upstream fails every pod, so that controllers replace them on other nodes. On a single node that would
//! only leave failed pods behind and lose those without a controller. A pod that cannot move is therefore
//! stopped without being failed, and its containers restart after the boot.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::stdx::duration;
use clap::Args;

pub(crate) const LOGIND_DROP_IN: &str = "/run/systemd/logind.conf.d/zz-clusterd.conf";

const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(150);
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(24 * 3600);
/// By default, the grace period divided by this is reserved for critical pods.
const CRITICAL_DIVISOR: u32 = 5;
/// How long to wait for a pod beyond its grace period.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the last status updates of the stopped pods.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The flags for graceful node shutdown.
#[derive(Args, Clone, Debug)]
pub(crate) struct ShutdownOptions {
    /// How long a reboot or power-off may be delayed to stop pods; 0 disables the delay
    #[arg(long, value_name = "DURATION", env = "CLUSTERD_SHUTDOWN_GRACE_PERIOD")]
    #[arg(default_value = "150s", value_parser = duration::parse_flag)]
    shutdown_grace_period: Duration,
    /// The part of --shutdown-grace-period that is reserved for critical pods [default: a fifth]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_flag)]
    shutdown_grace_period_critical_pods: Option<Duration>,
}

impl Default for ShutdownOptions {
    fn default() -> Self {
        Self {
            shutdown_grace_period: DEFAULT_GRACE_PERIOD,
            shutdown_grace_period_critical_pods: None,
        }
    }
}

impl ShutdownOptions {
    pub fn validate(&self) -> Result<(), String> {
        let total = self.shutdown_grace_period;
        if total > GRACE_PERIOD_MAX {
            return Err("--shutdown-grace-period must not exceed 24h".to_owned());
        }
        match self.shutdown_grace_period_critical_pods {
            Some(critical) if critical > total => Err(format!(
                "--shutdown-grace-period-critical-pods must not exceed --shutdown-grace-period ({})",
                duration::format(total)
            )),
            _ => Ok(()),
        }
    }

    /// Returns the share of `total`, which logind may have shortened, for pods that are not critical.
    fn regular_period(&self, total: Duration) -> Duration {
        let configured = self.shutdown_grace_period;
        let critical = self.shutdown_grace_period_critical_pods;
        let regular = configured.saturating_sub(critical.unwrap_or(configured / CRITICAL_DIVISOR));
        if total >= configured {
            regular
        } else {
            total.mul_f64(regular.div_duration_f64(configured))
        }
    }
}

/// Whether the host is shutting down.
#[derive(Default)]
pub(crate) struct ShutdownState(AtomicBool);

impl ShutdownState {
    pub fn is_shutting_down(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    /// Returns upstream's reason and message if the node accepts no more pods.
    pub(super) fn check_admission(&self) -> Option<(String, String)> {
        let message = "Pod was rejected as the node is shutting down.";
        self.is_shutting_down().then(|| ("NodeShutdown".to_owned(), message.to_owned()))
    }
}
