//! Timestamps and durations.

use std::fmt;

use jiff::SignedDuration;
use jiff::civil::{DateTime, date};
use jiff::tz::Offset;

use super::convert::value_or_conversion_error;
use super::{
    Function, Result, UNIT, Val, define_strict_function, evaluation_error, no_such_overload_error,
};
use crate::stdx::encoding::duration::{parse_nanos, split_while};

const EPOCH: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);
const SECOND: i64 = 1_000_000_000;
const HOUR: i64 = 3600 * SECOND;
/// Duration units: Go's suffixes, extra suffixes of the OpenAPI `duration` format, the prefix of the
/// spelled-out name, and the length in nanoseconds.
const UNITS: &[(&[&str], &[&str], &str, i64)] = &[
    (&["ns"], &[], "nano", 1),
    (&["us", "µs", "μs"], &[], "micro", 1000),
    (&["ms"], &[], "milli", 1_000_000),
    (&["s"], &[], "sec", SECOND),
    (&["m"], &[], "min", 60 * SECOND),
    (&["h"], &["hr"], "hour", HOUR),
    (&[], &["d"], "day", 24 * HOUR),
    (&[], &["w", "wk"], "week", 168 * HOUR),
];
const DURATION: &str = "duration > duration; string > duration; int > duration";
const TIMESTAMP: &str = "timestamp > timestamp; string > timestamp; int > timestamp";
const DATE: &str = ".timestamp > int; .timestamp string > int";
const CLOCK: &str = ".timestamp > int; .timestamp string > int; .duration > int";

/// A CEL timestamp: an instant, and the UTC offset with which it was written.
///
/// As upstream, the offset survives arithmetic and shows in `string()`. Comparisons and functions such as
/// `getHours()` ignore it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timestamp {
    /// The instant. `jiff::Timestamp` is not used because its range ends a day before CEL's.
    pub(in crate::object::cel) utc: DateTime,
    offset_minutes: i16,
}

impl Timestamp {
    pub(in crate::object::cel) const fn in_utc(utc: DateTime) -> Self {
        Self { utc, offset_minutes: 0 }
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.offset_minutes < 0 { '-' } else { '+' };
        let minutes = self.offset_minutes.unsigned_abs();

        match self.utc.checked_add(SignedDuration::from_mins(self.offset_minutes.into())) {
            Ok(local) if minutes > 0 => {
                write!(out, "{local}{sign}{:02}:{:02}", minutes / 60, minutes % 60)
            }
            _ => write!(out, "{}Z", self.utc),
        }
    }
}

pub(super) const FUNCTIONS: &[Function] = &[
    define_strict_function("duration", DURATION, UNIT, |a, _| match &a[0] {
        Val::Duration(nanos) | Val::Int(nanos) => Ok(Val::Duration(*nanos)),
        other => value_or_conversion_error(
            parse_nanos(other.try_as_str()?).map(Val::Duration),
            "google.protobuf.Duration",
        ),
    }),
    define_strict_function("timestamp", TIMESTAMP, UNIT, |a, _| match &a[0] {
        Val::Timestamp(_) => Ok(a[0].clone()),
        Val::Int(seconds) => {
            add_duration(Timestamp::in_utc(EPOCH), SignedDuration::from_secs(*seconds))
        }
        other => value_or_conversion_error(
            parse_rfc3339_timestamp(other.try_as_str()?).map(Val::Timestamp),
            "google.protobuf.Timestamp",
        ),
    }),
    define_strict_function("getFullYear", DATE, UNIT, |a, _| {
        timestamp_field(a, |at| at.year().into())
    }),
    define_strict_function("getMonth", DATE, UNIT, |a, _| {
        timestamp_field(a, |at| (at.month() - 1).into())
    }),
    define_strict_function("getDate", DATE, UNIT, |a, _| timestamp_field(a, |at| at.day().into())),
    define_strict_function("getDayOfMonth", DATE, UNIT, |a, _| {
        timestamp_field(a, |at| (at.day() - 1).into())
    }),
    define_strict_function("getDayOfYear", DATE, UNIT, |a, _| {
        timestamp_field(a, |at| (at.day_of_year() - 1).into())
    }),
    define_strict_function("getDayOfWeek", DATE, UNIT, |a, _| {
        timestamp_field(a, |at| at.weekday().to_sunday_zero_offset().into())
    }),
    define_strict_function("getHours", CLOCK, UNIT, |a, _| {
        duration_or_timestamp_field(a, HOUR, |at| at.hour().into())
    }),
    define_strict_function("getMinutes", CLOCK, UNIT, |a, _| {
        duration_or_timestamp_field(a, 60 * SECOND, |at| at.minute().into())
    }),
    define_strict_function("getSeconds", CLOCK, UNIT, |a, _| {
        duration_or_timestamp_field(a, SECOND, |at| at.second().into())
    }),
    define_strict_function("getMilliseconds", CLOCK, UNIT, |a, _| {
        duration_or_timestamp_field(a, 1_000_000, |at| at.millisecond().into())
    }),
];

fn duration_or_timestamp_field<'a>(
    args: &[Val],
    unit: i64,
    read: fn(DateTime) -> i64,
) -> Result<Val<'a>> {
    match args {
        [Val::Duration(nanos)] => Ok(Val::Int(nanos / unit)),
        _ => timestamp_field(args, read),
    }
}

fn timestamp_field<'a>(args: &[Val], read: fn(DateTime) -> i64) -> Result<Val<'a>> {
    let local = match args {
        [Val::Timestamp(at)] => at.utc,
        [Val::Timestamp(at), Val::Str(zone)] => to_time_zone(at.utc, zone)
            .ok_or_else(|| evaluation_error(format!("unknown time zone {}", &**zone)))?,
        _ => return Err(no_such_overload_error()),
    };
    Ok(Val::Int(read(local)))
}

fn to_time_zone(at: DateTime, zone: &str) -> Option<DateTime> {
    match parse_utc_offset(zone) {
        Some(offset) => at.checked_add(offset).ok(),
        None => Some(
            crate::object::time_zone::lookup(zone)
                .ok()?
                .to_datetime(Offset::UTC.to_timestamp(at).ok()?),
        ),
    }
}

/// Parses a UTC offset such as `+05:30`.
fn parse_utc_offset(text: &str) -> Option<SignedDuration> {
    let (hours, minutes) = text.split_once(':')?;
    let minutes =
        i64::from(hours.parse::<i8>().ok()?).abs() * 60 + i64::from(minutes.parse::<u8>().ok()?);
    Some(SignedDuration::from_mins(if text.starts_with('-') { -minutes } else { minutes }))
}

fn add_duration<'a>(at: Timestamp, by: SignedDuration) -> Result<Val<'a>> {
    let sum = at.utc.checked_add(by).ok().filter(|sum| sum.year() >= 1);
    sum.map(|utc| Val::Timestamp(Timestamp { utc, ..at }))
        .ok_or_else(|| evaluation_error("timestamp overflow"))
}

pub(super) fn add_nanoseconds<'a>(at: Timestamp, nanos: i64) -> Result<Val<'a>> {
    add_duration(at, SignedDuration::from_nanos(nanos))
}

pub(super) fn unix_seconds(at: DateTime) -> i64 {
    at.duration_since(EPOCH).as_nanos().div_euclid(SECOND.into()) as i64
}

/// Parses an RFC 3339 timestamp.
pub(in crate::object::cel) fn parse_rfc3339_timestamp(text: &str) -> Option<Timestamp> {
    let (local, zone) = text.split_at(19 + text.get(19..)?.find(['Z', 'z', '+', '-'])?);
    let offset =
        if zone.eq_ignore_ascii_case("Z") { SignedDuration::ZERO } else { parse_utc_offset(zone)? };
    let local: DateTime = local.get(..29).unwrap_or(local).parse().ok()?;
    let utc = local.checked_sub(offset).ok().filter(|at| at.year() >= 1 && !text.contains(' '))?;
    Some(Timestamp { utc, offset_minutes: offset.as_mins().try_into().ok()? })
}

/// Parses the OpenAPI `duration` format into nanoseconds. Accepts Go's syntax, or words as in `3 days`.
pub(in crate::object::cel) fn parse_openapi_duration(text: &str) -> Option<i64> {
    if let Some(nanos) = parse_nanos(text) {
        return Some(nanos);
    }

    let text = text.to_lowercase();
    let mut rest = text.as_str();
    let mut total = None;
    while let Some(start) = rest.find(|character: char| character.is_ascii_digit()) {
        let (number, after) = split_while(&rest[start..], |character| character.is_ascii_digit());
        let (name, after) = split_while(after.trim_start(), char::is_alphabetic);
        rest = after;

        for (go, more, prefix, unit) in UNITS {
            if go.contains(&name) || more.contains(&name) || name.starts_with(prefix) {
                total =
                    Some(unit.checked_mul(number.parse().ok()?)?.checked_add(total.unwrap_or(0))?);
            }
        }
    }
    total
}
