//! The health of devices, as one plugin has reported it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::messages::{DeviceId, HEALTHY, HealthList, UNHEALTHY};

/// How long a report is valid unless it says otherwise (as upstream).
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The API's limit for a message in a pod's status.
const MESSAGE_BYTES_MAX: usize = 1024;
const ELLIPSIS: &str = "...";
const DEVICES_MAX: usize = 16_384;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Health {
    /// `None` if it is unknown.
    pub is_healthy: Option<bool>,
    pub message: Option<String>,
}

struct Report {
    health: Health,
    /// On the monotonic clock.
    expires_at: Duration,
}

#[derive(Default)]
pub(super) struct HealthReports(BTreeMap<DeviceId, Report>);

impl HealthReports {
    pub fn get(&self, device: &DeviceId) -> Option<Health> {
        self.0.get(device).map(|report| report.health.clone())
    }

    /// Returns whether any device's health has changed.
    pub fn record(&mut self, list: HealthList, now: Duration) -> bool {
        let mut has_changed = false;
        for reported in list.devices {
            let known = self.get(&reported.device);
            if known.is_none() && self.0.len() >= DEVICES_MAX {
                continue;
            }

            let is_healthy = match reported.health {
                HEALTHY => Some(true),
                UNHEALTHY => Some(false),
                _ => None,
            };
            let health = Health { is_healthy, message: fit_message(reported.message) };
            has_changed |= known.as_ref() != Some(&health);

            let timeout = match reported.timeout_seconds {
                ..=0 => DEFAULT_TIMEOUT,
                seconds => Duration::from_secs(seconds.unsigned_abs()),
            };
            let expires_at = now.saturating_add(timeout);
            self.0.insert(reported.device, Report { health, expires_at });
        }
        has_changed
    }

    /// Returns whether any report has expired.
    pub fn expire(&mut self, now: Duration) -> bool {
        let before = self.0.len();
        self.0.retain(|_, report| report.expires_at > now);
        self.0.len() != before
    }

    /// Returns whether there was any report.
    pub fn clear(&mut self) -> bool {
        !std::mem::take(&mut self.0).is_empty()
    }
}

/// An empty or long message would make the API refuse the pod's whole status.
fn fit_message(message: String) -> Option<String> {
    if message.len() <= MESSAGE_BYTES_MAX {
        return Some(message).filter(|message| !message.is_empty());
    }

    let start =
        (0..=MESSAGE_BYTES_MAX - ELLIPSIS.len()).rev().find_map(|end| message.get(..end))?;
    Some(format!("{start}{ELLIPSIS}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::devices::dra::messages::DeviceHealth;

    fn healthy_for(timeout_seconds: i64) -> HealthList {
        let device = DeviceHealth { health: HEALTHY, timeout_seconds, ..Default::default() };
        HealthList { devices: vec![device] }
    }

    #[test]
    fn a_report_expires_unless_it_is_repeated() {
        let mut reports = HealthReports::default();
        assert!(reports.record(healthy_for(5), Duration::ZERO));
        assert!(!reports.record(healthy_for(-1), Duration::from_secs(4)));

        assert!(!reports.expire(Duration::from_secs(33)));
        assert!(reports.expire(Duration::from_secs(34)));
        assert_eq!(reports.get(&DeviceId::default()), None);
    }

    #[test]
    fn a_long_message_is_cut_between_characters() {
        assert_eq!(fit_message("é".repeat(600)), Some("é".repeat(510) + "..."));
        assert_eq!(fit_message(String::new()), None);
    }
}
