//! The times at which a service's image may be updated automatically, such as `Sat,Sun 03:00-05:00`.

use std::fmt;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use crate::object::time_zone;

const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
const DAY_MINUTES: u16 = 24 * 60;

/// A service's `x-clusterd.auto_update`, with its `time_zone`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct AutoUpdate {
    pub window: String,
    /// `None` stands for the zone of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
}

impl AutoUpdate {
    /// Whether an update may begin at a time.
    pub(crate) fn is_open(&self, time: Timestamp, cluster_zone: &str) -> bool {
        let zone = time_zone::lookup(self.time_zone.as_deref().unwrap_or(cluster_zone));
        let window = Window::parse(&self.window);
        window.zip(zone.ok()).is_some_and(|(window, zone)| window.contains(time, zone))
    }
}

impl fmt::Display for AutoUpdate {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.window)?;
        self.time_zone.iter().try_for_each(|zone| write!(out, " ({zone})"))
    }
}

/// A span of the day, on some days of the week. One that passes midnight belongs to the day of its start.
pub(crate) struct Window {
    /// Monday is first.
    days: [bool; 7],
    /// In minutes since midnight.
    start: u16,
    end: u16,
}

impl Window {
    /// Parses `[DAYS] HH:MM-HH:MM`, where the days are a list of names and ranges.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (days, times) = text.trim().rsplit_once(' ').unwrap_or(("mon-sun", text.trim()));
        let (start, end) = times.split_once('-')?;
        let mut window = Self { days: [false; 7], start: minutes(start)?, end: minutes(end)? };

        for range in days.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let first = day(first)?;
            let last = day(last)?;
            for offset in 0..=(last + 7 - first) % 7 {
                window.days[(first + offset) % 7] = true;
            }
        }
        (window.start != window.end && window.start < DAY_MINUTES).then_some(window)
    }

    fn contains(&self, time: Timestamp, zone: TimeZone) -> bool {
        let time = time.to_zoned(zone);
        let today = usize::from(time.weekday().to_monday_zero_offset().unsigned_abs());
        let minute =
            u16::from(time.hour().unsigned_abs()) * 60 + u16::from(time.minute().unsigned_abs());

        if self.start < self.end {
            return self.days[today] && (self.start..self.end).contains(&minute);
        }
        let yesterday = (today + 6) % 7;
        (self.days[today] && minute >= self.start) || (self.days[yesterday] && minute < self.end)
    }
}

fn day(name: &str) -> Option<usize> {
    DAYS.iter().position(|day| day.eq_ignore_ascii_case(name.trim()))
}

fn minutes(time: &str) -> Option<u16> {
    let (hour, minute) = time.split_once(':').filter(|(_, minute)| minute.len() == 2)?;
    let hour = hour.parse::<u8>().ok()?;
    let minute = minute.parse::<u8>().ok()?;
    let total = u16::from(hour) * 60 + u16::from(minute);
    (minute < 60 && total <= DAY_MINUTES).then_some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_open_on_its_days_in_its_zone() {
        // 2027-01-09 is a Saturday.
        for (window, zone, time, expected) in [
            ("03:00-05:00", "UTC", "2027-01-09T03:00:00Z", true),
            ("03:00-05:00", "UTC", "2027-01-09T05:00:00Z", false),
            ("03:00-05:00", "Europe/Berlin", "2027-01-09T02:30:00Z", true),
            ("00:00-24:00", "UTC", "2027-01-09T23:59:00Z", true),
            ("Mon-Fri 03:00-05:00", "UTC", "2027-01-09T04:00:00Z", false),
            ("Wed, Fri-Mon 03:00-05:00", "UTC", "2027-01-10T04:00:00Z", true),
            ("Fri 23:00-01:00", "UTC", "2027-01-09T00:30:00Z", true),
            ("Fri 23:00-01:00", "UTC", "2027-01-09T23:30:00Z", false),
        ] {
            let setting = AutoUpdate { window: window.to_owned(), time_zone: None };
            assert_eq!(setting.is_open(time.parse().unwrap(), zone), expected, "{window} {time}");
        }

        for bad in ["", "true", "3-5", "03:00-03:00", "03:00-25:00", "Sonntag 03:00-05:00"] {
            assert!(Window::parse(bad).is_none(), "{bad}");
        }
    }
}
