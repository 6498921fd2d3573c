//! Durations in Prometheus' syntax, such as `1d12h` or `500ms`.

use std::time::Duration;

use crate::stdx::encoding::duration::split_while;

/// The units in the order in which they must be written, in milliseconds.
const UNITS: [(&str, u64); 7] = [
    ("y", 365 * 86_400_000),
    ("w", 7 * 86_400_000),
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1000),
    ("ms", 1),
];

pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }

    let mut rest = text;
    let mut units = UNITS.iter();
    let mut total = 0_u64;
    loop {
        let (digits, after) = split_while(rest, |character| character.is_ascii_digit());
        let (unit, after) = split_while(after, |character| !character.is_ascii_digit());
        let (_, length) = units.find(|(name, _)| *name == unit)?;
        total = total.checked_add(digits.parse::<u64>().ok()?.checked_mul(*length)?)?;

        rest = after;
        if rest.is_empty() {
            return Some(Duration::from_millis(total));
        }
    }
}

pub(super) fn format_duration(duration: Duration) -> String {
    let mut rest = duration.as_millis() as u64;
    let mut text = String::new();
    for (name, length) in UNITS {
        if rest >= length {
            text += &format!("{}{name}", rest / length);
            rest %= length;
        }
    }
    if text.is_empty() { "0s".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_trip() {
        assert_eq!(parse_duration("1d12h"), Some(Duration::from_secs(36 * 3600)));
        for text in ["0s", "30s", "1m30s", "1w", "1s500ms"] {
            assert_eq!(format_duration(parse_duration(text).unwrap()), text);
        }
        for invalid in ["", "30", "1.5s", "1s1m", "-1s", "s", "99999999999999y"] {
            assert_eq!(parse_duration(invalid), None, "{invalid}");
        }
    }
}
