//! The flags of graceful node shutdown.

use std::time::Duration;

use clap::Args;

use crate::stdx::duration;

const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(150);

const GRACE_PERIOD_MAX: Duration = Duration::from_secs(24 * 3600);

/// By default, critical pods get one fifth of the shutdown grace period.
const CRITICAL_DIVISOR: u32 = 5;

/// The flags for graceful node shutdown.
#[derive(Args, Clone, Debug)]
pub(crate) struct ShutdownOptions {
    /// How long a reboot or power-off is delayed for pods to terminate; 0 disables graceful shutdown
    #[arg(long, value_name = "DURATION", env = "CLUSTERD_SHUTDOWN_GRACE_PERIOD")]
    #[arg(default_value = "150s", value_parser = duration::parse_flag)]
    pub(super) shutdown_grace_period: Duration,
    /// Part of --shutdown-grace-period reserved for critical pods [default: one fifth of it]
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

    /// Returns the non-critical pods' share of the shutdown grace period `total`, which logind may have
    /// shortened.
    pub(super) fn regular_period(&self, total: Duration) -> Duration {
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
