//! Parses cron expressions and computes their next run time.
//!
//! This reimplements upstream's parser (robfig/cron, standard fields), because validation must reject the
//! same input with the same messages. The controller must also share its semantics: either day field may
//! match unless one is `*`, and daylight saving changes are handled the same way.

use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, Zoned};

/// The minimum, maximum and value names (such as `jan`) of each of the five cron fields.
const FIELDS: [(u32, u32, &[&str]); 5] = [
    (0, 59, &[]),
    (0, 23, &[]),
    (1, 31, &[]),
    (1, 12, &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"]),
    (0, 6, &["sun", "mon", "tue", "wed", "thu", "fri", "sat"]),
];
const DESCRIPTORS: &[(&str, &str)] = &[
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];
/// How many years to search for the next run time. Some dates, such as February 30, never occur.
const YEARS_MAX: i16 = 5;

/// The matching values of one cron field, as a bit set.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct CronField {
    bits: u64,
    /// Whether the cron field is a wildcard (`*` or `?`).
    star: bool,
}

impl CronField {
    fn has(self, value: i8) -> bool {
        u32::try_from(value).is_ok_and(|value| self.bits >> value & 1 == 1)
    }
}

#[derive(Clone, Debug)]
enum ScheduleKind {
    /// The five cron fields: minute, hour, day of month, month, day of week.
    Fields([CronField; 5]),
    Every(Duration),
}

/// A parsed cron expression.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    times: ScheduleKind,
    /// The zone from a `TZ=` prefix, which upstream still honours in existing objects.
    zone: Option<TimeZone>,
}

/// Whether the value of a schedule flag turns the schedule off.
pub(crate) fn means_off(text: &str) -> bool {
    ["off", "false", "no", "none", "never"].iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// Flags take a bare interval, such as `12h`, besides cron expressions.
pub(crate) fn interval_as_cron(text: &str) -> String {
    let is_interval = !text.starts_with('@') && !text.contains(' ');
    if is_interval { format!("@every {text}") } else { text.to_owned() }
}

impl Schedule {
    /// Parses a cron expression. Errors use upstream's messages.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut expression = text;
        let mut zone = None;
        if let Some(rest) = text.strip_prefix("TZ=").or(text.strip_prefix("CRON_TZ=")) {
            let (name, rest) = rest.split_once(' ').unwrap_or((rest, ""));
            let found = super::time_zone::lookup(name);
            zone = Some(found.map_err(|error| format!("provided bad location {name}: {error}"))?);
            expression = rest.trim();
        }
        if expression.is_empty() {
            return Err("empty spec string".to_owned());
        }

        if let Some(every) = expression.strip_prefix("@every ") {
            let delay = parse_go_duration(every).ok_or_else(|| {
                format!("failed to parse duration {expression}: time: invalid duration {every:?}")
            })?;
            // Round the `@every` interval down to whole seconds, with a minimum of one.
            let delay = Duration::from_secs(delay.as_secs().max(1));
            return Ok(Self { times: ScheduleKind::Every(delay), zone });
        }

        if expression.starts_with('@') {
            let known = DESCRIPTORS.iter().find(|(name, _)| *name == expression);
            let unknown = || format!("unrecognized descriptor: {expression}");
            expression = known.ok_or_else(unknown)?.1;
        }

        let fields: Vec<&str> = expression.split_whitespace().collect();
        if fields.len() != FIELDS.len() {
            let count = fields.len();
            let list = fields.join(" ");
            return Err(format!("expected exactly 5 fields, found {count}: [{list}]"));
        }

        let mut parsed = [CronField::default(); 5];
        for (into, (field, (low, high, names))) in parsed.iter_mut().zip(fields.iter().zip(FIELDS))
        {
            for part in field.split(',').filter(|part| !part.is_empty()) {
                let range =
                    parse_cron_range(part, low, high, names).map_err(|error| error.to_string())?;
                into.bits |= range.bits;
                into.star |= range.star;
            }
        }
        Ok(Self { times: ScheduleKind::Fields(parsed), zone })
    }

    /// Returns whether the cluster's time zone decides on which days or at which hours the schedule runs.
    /// For example, it does for `0 3 * * *`, but not for `*/5 * * * *`.
    pub(crate) fn depends_on_time_zone(&self) -> bool {
        let ScheduleKind::Fields([_, hour, day, month, weekday]) = &self.times else {
            return false;
        };

        let values = [hour, day, month, weekday].map(|field| field.bits.count_ones());
        self.zone.is_none() && values != [24, 31, 12, 7]
    }

    /// Returns the first scheduled time after `after`. Uses `zone` unless the expression has its own.
    pub fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let second = Timestamp::from_second(after.as_second()).ok()?;
        let fields = match &self.times {
            ScheduleKind::Every(delay) => return second.checked_add(*delay).ok(),
            ScheduleKind::Fields(fields) => fields,
        };

        let [minute, hour, _, month, _] = fields;
        let zone = self.zone.as_ref().unwrap_or(zone).clone();
        let mut at = second.checked_add(SignedDuration::from_secs(1)).ok()?.to_zoned(zone);
        let last_year = at.year() + YEARS_MAX;

        while at.year() <= last_year {
            at = if !month.has(at.month()) {
                let first = at.first_of_month().ok()?.checked_add(jiff::Span::new().months(1));
                first.ok()?.start_of_day().ok()?
            } else if !matches_day(fields, &at) {
                at.tomorrow().ok()?.start_of_day().ok()?
            } else if !hour.has(at.hour()) {
                let into = i64::from(at.minute()) * 60 + i64::from(at.second());
                at.checked_add(SignedDuration::from_secs(3600 - into)).ok()?
            } else if !minute.has(at.minute()) || at.second() != 0 {
                let into = i64::from(at.second());
                at.checked_add(SignedDuration::from_secs(60 - into)).ok()?
            } else {
                return Some(at.timestamp());
            };
        }
        None
    }
}

/// Whether a date matches the day-of-month and day-of-week fields. If either is `*`, both must match;
/// otherwise one is enough.
fn matches_day([_, _, of_month, _, of_week]: &[CronField; 5], at: &Zoned) -> bool {
    let month = of_month.has(at.day());
    let week = of_week.has(at.weekday().to_sunday_zero_offset());
    if of_month.star || of_week.star { month && week } else { month || week }
}

/// Parses a Go duration. A negative duration counts as zero.
fn parse_go_duration(text: &str) -> Option<Duration> {
    let nanos = crate::stdx::encoding::duration::parse_nanos(text)?;
    Some(Duration::from_nanos(nanos.try_into().unwrap_or(0)))
}

/// Why one comma-separated part of a cron field is invalid.
#[derive(Debug, thiserror::Error)]
enum RangeError<'a> {
    #[error("too many slashes: {part}")]
    TooManySlashes { part: &'a str },
    #[error("too many hyphens: {part}")]
    TooManyHyphens { part: &'a str },
    #[error("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: invalid syntax")]
    NotANumber { text: &'a str },
    #[error("beginning of range ({from}) below minimum ({low}): {part}")]
    BelowMinimum { from: u32, low: u32, part: &'a str },
    #[error("end of range ({to}) above maximum ({high}): {part}")]
    AboveMaximum { to: u32, high: u32, part: &'a str },
    #[error("beginning of range ({from}) beyond end of range ({to}): {part}")]
    Reversed { from: u32, to: u32, part: &'a str },
    #[error("step of range should be a positive number: {part}")]
    ZeroStep { part: &'a str },
}

fn parse_cron_range<'a>(
    part: &'a str,
    low: u32,
    high: u32,
    names: &[&str],
) -> Result<CronField, RangeError<'a>> {
    let (span, step) = match part.split_once('/') {
        Some((_, step)) if step.contains('/') => return Err(RangeError::TooManySlashes { part }),
        Some((span, step)) => (span, Some(step)),
        None => (part, None),
    };

    let number = |text: &'a str| {
        let name = names.iter().position(|name| *name == text.to_lowercase());
        match name {
            Some(at) => Ok(low + u32::try_from(at).unwrap_or(0)),
            None => text.parse::<u32>().map_err(|_| RangeError::NotANumber { text }),
        }
    };

    let star = matches!(span, "*" | "?");
    let (from, to) = match span {
        _ if star => (low, high),
        _ => match span.split_once('-') {
            Some((_, to)) if to.contains('-') => return Err(RangeError::TooManyHyphens { part }),
            Some((from, to)) => (number(from)?, number(to)?),
            None => {
                let one = number(span)?;
                (one, if step.is_some() { high } else { one })
            }
        },
    };
    let step = step.map_or(Ok(1), number)?;

    if from < low {
        return Err(RangeError::BelowMinimum { from, low, part });
    }
    if to > high {
        return Err(RangeError::AboveMaximum { to, high, part });
    }
    if from > to {
        return Err(RangeError::Reversed { from, to, part });
    }
    if step == 0 {
        return Err(RangeError::ZeroStep { part });
    }

    let values = (from..=to).step_by(usize::try_from(step).unwrap_or(usize::MAX));
    let bits = values.fold(0, |bits, value| bits | 1 << value);
    Ok(CronField { bits, star: star && step == 1 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_matches_upstream() {
        for good in ["* * * * *", "*/5 1-3,7 1 jan-MAR mon", "@hourly", "@every 1h30m", "0 0 ? * 0"]
        {
            assert!(Schedule::parse(good).is_ok(), "{good}");
        }
        for (bad, message) in [
            ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
            ("* 5-3 * * *", "beginning of range (5) beyond end of range (3): 5-3"),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
            ("@soon", "unrecognized descriptor: @soon"),
            ("", "empty spec string"),
        ] {
            assert_eq!(Schedule::parse(bad).unwrap_err(), message, "{bad}");
        }
    }

    /// Returns the next run times after 2026-03-28T12:34:56Z, the Saturday before European daylight
    /// saving time starts.
    fn next_run_times(expression: &str, zone: &str, count: usize) -> Vec<String> {
        let (schedule, zone) = (Schedule::parse(expression).unwrap(), TimeZone::get(zone).unwrap());
        let mut at = "2026-03-28T12:34:56Z".parse().unwrap();
        let mut times = Vec::new();
        while let Some(next) = schedule.next(at, &zone)
            && times.len() < count
        {
            times.push(next.to_zoned(zone.clone()).strftime("%m-%dT%H:%M").to_string());
            at = next;
        }
        times
    }

    #[test]
    fn the_next_time_follows_the_fields() {
        assert_eq!(
            next_run_times("*/20 * * * *", "UTC", 3),
            ["03-28T12:40", "03-28T13:00", "03-28T13:20"]
        );
        assert_eq!(next_run_times("0 0 1 * *", "UTC", 2), ["04-01T00:00", "05-01T00:00"]);
        assert_eq!(next_run_times("0 9 * * mon-fri", "UTC", 2), ["03-30T09:00", "03-31T09:00"]);
        // Day of month or day of week may match, unless one of them is `*`.
        assert_eq!(next_run_times("0 0 1 * mon", "UTC", 2), ["03-30T00:00", "04-01T00:00"]);
        assert_eq!(next_run_times("@every 90s", "UTC", 2), ["03-28T12:36", "03-28T12:37"]);
        assert_eq!(next_run_times("0 0 30 2 *", "UTC", 2), [""; 0]);
        let always = Schedule::parse("* * * * *").unwrap();
        assert_eq!(always.next(Timestamp::MAX, &TimeZone::UTC), None);
    }

    #[test]
    fn hour_skipped_by_daylight_saving_is_not_scheduled() {
        let night = next_run_times("30 2 * * *", "Europe/Berlin", 2);
        assert_eq!(night, ["03-30T02:30", "03-31T02:30"]);
        assert_eq!(
            next_run_times("0 * * * *", "Europe/Berlin", 14)[11..],
            ["03-29T01:00", "03-29T03:00", "03-29T04:00"]
        );
        let own = next_run_times("TZ=Asia/Tokyo 0 0 * * *", "UTC", 1);
        assert_eq!(own, ["03-28T15:00"]);
    }
}
