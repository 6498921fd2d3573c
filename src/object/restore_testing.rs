//! The cluster's settings for scheduled restore tests.
//!
//! They are annotations of the namespace `kube-system`, and not flags. So they are equal on all masters.

use std::time::Duration;

use super::quantity::Quantity;
use super::schedule::means_off;
use crate::stdx::encoding::duration;

/// The time between two tests of a PVC, or `off`.
const INTERVAL: &str = "backup.clusterd.io/restore-test-interval";
const DEFAULT_INTERVAL: &str = "7d";
/// How much the scheduled tests may download in one calendar month.
pub(crate) const BUDGET: &str = "backup.clusterd.io/restore-test-budget";

const DEFAULT_BUDGET_BYTES: u64 = 50_000_000_000;
const INTERVAL_MIN: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    /// `None` if no tests are scheduled.
    pub interval: Option<Duration>,
    pub budget_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct InvalidSetting {
    pub annotation: &'static str,
    pub rule: &'static str,
}

impl Settings {
    /// Reads the settings through a function that looks an annotation up.
    pub(crate) fn read<'a>(
        annotation: impl Fn(&str) -> Option<&'a str>,
    ) -> Result<Self, InvalidSetting> {
        let interval = annotation(INTERVAL).unwrap_or(DEFAULT_INTERVAL);
        let interval = (!means_off(interval)).then(|| parse_interval(interval));
        let budget = annotation(BUDGET).map_or(Ok(DEFAULT_BUDGET_BYTES), parse_budget);
        Ok(Self { interval: interval.transpose()?, budget_bytes: budget? })
    }
}

fn parse_interval(text: &str) -> Result<Duration, InvalidSetting> {
    let interval = duration::parse_with_days(text).filter(|interval| *interval >= INTERVAL_MIN);
    interval.ok_or(InvalidSetting {
        annotation: INTERVAL,
        rule: "must be off, or a duration of at least 1m, such as 7d",
    })
}

fn parse_budget(text: &str) -> Result<u64, InvalidSetting> {
    let bytes = Quantity::parse(text).ok().and_then(|size| u64::try_from(size.units()).ok());
    bytes.ok_or(InvalidSetting { annotation: BUDGET, rule: "must be a size, such as 200G" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(key: &str, value: &str) -> Result<Settings, InvalidSetting> {
        Settings::read(|wanted| (wanted == key).then_some(value))
    }

    #[test]
    fn tests_are_weekly_unless_they_are_turned_off() {
        let weekly =
            Settings { interval: Some(Duration::from_secs(604_800)), budget_bytes: 50_000_000_000 };
        assert_eq!(with(INTERVAL, DEFAULT_INTERVAL).unwrap(), weekly);
        assert_eq!(with(INTERVAL, "off").unwrap().interval, None);
        assert_eq!(with(BUDGET, "1k").unwrap(), Settings { budget_bytes: 1000, ..weekly });

        for [key, value] in
            [[INTERVAL, "weekly"], [INTERVAL, "1s"], [BUDGET, "50GB"], [BUDGET, "-1"]]
        {
            assert_eq!(with(key, value).unwrap_err().annotation, key);
        }
    }
}
