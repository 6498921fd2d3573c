//! Timestamps and durations.

use jiff::SignedDuration;
use jiff::civil::{DateTime, date};
use jiff::tz::{Offset, TimeZone};

use super::convert::parsed;
use super::{Function, Result, UNIT, Val, failed, function, no_overload};
use crate::stdx::duration::{parse_nanos, split_while};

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

pub(super) const FUNCTIONS: &[Function] = &[
    function("duration", DURATION, UNIT, |a, _| match &a[0] {
        Val::Duration(nanos) | Val::Int(nanos) => Ok(Val::Duration(*nanos)),
        other => parsed(parse_nanos(other.text()?).map(Val::Duration), "google.protobuf.Duration"),
    }),
    function("timestamp", TIMESTAMP, UNIT, |a, _| match &a[0] {
        Val::Timestamp(_) => Ok(a[0].clone()),
        Val::Int(seconds) => add(EPOCH, SignedDuration::from_secs(*seconds)),
        other => parsed(timestamp(other.text()?).map(Val::Timestamp), "google.protobuf.Timestamp"),
    }),
    function("getFullYear", DATE, UNIT, |a, _| timestamp_field(a, |at| at.year().into())),
    function("getMonth", DATE, UNIT, |a, _| timestamp_field(a, |at| (at.month() - 1).into())),
    function("getDate", DATE, UNIT, |a, _| timestamp_field(a, |at| at.day().into())),
    function("getDayOfMonth", DATE, UNIT, |a, _| timestamp_field(a, |at| (at.day() - 1).into())),
    function("getDayOfYear", DATE, UNIT, |a, _| {
        timestamp_field(a, |at| (at.day_of_year() - 1).into())
    }),
    function("getDayOfWeek", DATE, UNIT, |a, _| {
        timestamp_field(a, |at| at.weekday().to_sunday_zero_offset().into())
    }),
    function("getHours", CLOCK, UNIT, |a, _| clock(a, HOUR, |at| at.hour().into())),
    function("getMinutes", CLOCK, UNIT, |a, _| clock(a, 60 * SECOND, |at| at.minute().into())),
    function("getSeconds", CLOCK, UNIT, |a, _| clock(a, SECOND, |at| at.second().into())),
    function("getMilliseconds", CLOCK, UNIT, |a, _| {
        clock(a, 1_000_000, |at| at.millisecond().into())
    }),
];

fn clock<'a>(args: &[Val], unit: i64, read: fn(DateTime) -> i64) -> Result<Val<'a>> {
    match args {
        [Val::Duration(nanos)] => Ok(Val::Int(nanos / unit)),
        _ => timestamp_field(args, read),
    }
}

fn timestamp_field<'a>(args: &[Val], read: fn(DateTime) -> i64) -> Result<Val<'a>> {
    let local = match args {
        [Val::Timestamp(at)] => *at,
        [Val::Timestamp(at), Val::Str(zone)] => {
            in_zone(*at, zone).ok_or_else(|| failed(format!("unknown time zone {}", &**zone)))?
        }
        _ => return Err(no_overload()),
    };
    Ok(Val::Int(read(local)))
}

fn in_zone(at: DateTime, zone: &str) -> Option<DateTime> {
    match offset(zone) {
        Some(offset) => at.checked_add(offset).ok(),
        None => Some(TimeZone::get(zone).ok()?.to_datetime(Offset::UTC.to_timestamp(at).ok()?)),
    }
}

/// Parses a UTC offset such as `+05:30`.
fn offset(text: &str) -> Option<SignedDuration> {
    let (hours, minutes) = text.split_once(':')?;
    let minutes =
        i64::from(hours.parse::<i8>().ok()?).abs() * 60 + i64::from(minutes.parse::<u8>().ok()?);
    Some(SignedDuration::from_mins(if text.starts_with('-') { -minutes } else { minutes }))
}

fn add<'a>(at: DateTime, by: SignedDuration) -> Result<Val<'a>> {
    let sum = at.checked_add(by).ok().filter(|sum| sum.year() >= 1);
    sum.map(Val::Timestamp).ok_or_else(|| failed("timestamp overflow"))
}

pub(super) fn shift<'a>(at: DateTime, nanos: i64) -> Result<Val<'a>> {
    add(at, SignedDuration::from_nanos(nanos))
}

pub(super) fn unix_seconds(at: DateTime) -> i64 {
    at.duration_since(EPOCH).as_nanos().div_euclid(SECOND.into()) as i64
}

/// Parses an RFC 3339 timestamp and converts it to UTC.
pub(in super::super) fn timestamp(text: &str) -> Option<DateTime> {
    let (local, zone) = text.split_at(19 + text.get(19..)?.find(['Z', 'z', '+', '-'])?);
    let offset = if zone.eq_ignore_ascii_case("Z") { SignedDuration::ZERO } else { offset(zone)? };
    let local: DateTime = local.get(..29).unwrap_or(local).parse().ok()?;
    local.checked_sub(offset).ok().filter(|at| at.year() >= 1 && !text.contains(' '))
}

/// Parses the OpenAPI `duration` format into nanoseconds. Accepts Go's syntax, or words as in `3 days`.
pub(in super::super) fn schema_duration(text: &str) -> Option<i64> {
    if let Some(nanos) = parse_nanos(text) {
        return Some(nanos);
    }
    let text = text.to_lowercase();
    let (mut rest, mut total) = (text.as_str(), None);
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
