//! The API's timestamp formats: `metav1.Time` (seconds) and `metav1.MicroTime` (microseconds).
//!
//! Clients compare these strings, so they must match upstream: UTC with a `Z`, and either no fraction or
//! exactly six digits.

use jiff::Timestamp;

/// Formats `time` as RFC 3339 in UTC with second precision.
pub fn seconds(time: Timestamp) -> String {
    jiff::fmt::temporal::DateTimePrinter::new().precision(Some(0)).timestamp_to_string(&time)
}

/// Formats `time` as RFC 3339 in UTC with microsecond precision.
pub fn micros(time: Timestamp) -> String {
    jiff::fmt::temporal::DateTimePrinter::new().precision(Some(6)).timestamp_to_string(&time)
}

/// Parses an RFC 3339 timestamp with any precision and offset.
pub fn parse(text: &str) -> Option<Timestamp> {
    // RFC 3339 requires a date, a `T` and an offset. jiff alone accepts more formats.
    let bytes = text.as_bytes();
    if bytes.len() < 20 || !matches!(bytes[10], b'T' | b't') {
        return None;
    }
    text.parse().ok()
}

/// Formats a duration like upstream's `duration.HumanDuration`.
pub(crate) fn human_duration(seconds: i64) -> String {
    let pair = |big: i64, unit: &str, small: i64, small_unit: &str| {
        if small == 0 { format!("{big}{unit}") } else { format!("{big}{unit}{small}{small_unit}") }
    };

    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    match seconds {
        ..-1 => "<invalid>".to_owned(),
        -1..0 => "0s".to_owned(),
        0..120 => format!("{seconds}s"),
        120..600 => pair(minutes, "m", seconds % 60, "s"),
        600..10_800 => format!("{minutes}m"),
        10_800..28_800 => pair(hours, "h", minutes % 60, "m"),
        28_800..172_800 => format!("{hours}h"),
        172_800..691_200 => pair(days, "d", hours % 24, "h"),
        691_200..63_072_000 => format!("{days}d"),
        63_072_000..252_288_000 => pair(days / 365, "y", days % 365, "d"),
        _ => format!("{}y", days / 365),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_are_fixed_width() {
        let time = parse("2026-11-23T14:00:05.25+01:00").unwrap();
        assert_eq!(seconds(time), "2026-11-23T13:00:05Z");
        assert_eq!(micros(time), "2026-11-23T13:00:05.250000Z");
        assert_eq!(parse("2026-11-23"), None);
        assert_eq!(parse("yesterday"), None);
    }
}
