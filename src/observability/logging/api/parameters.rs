//! Parses the parameters of the log API.

use std::ops::RangeInclusive;

use jiff::Timestamp;

use super::protocol::Cursor;
use crate::interfaces::service::Parameters;
use crate::object::status::{Result, Status};
use crate::observability::logging::entry::{SECOND, unix_nanos};
use crate::observability::logging::options;

/// The steps of a histogram, in milliseconds, up to a day. Longer ones are whole days.
const STEPS: [i64; 21] = [
    1, 10, 100, 500, 1000, 2000, 5000, 10_000, 15_000, 30_000, 60_000, 120_000, 300_000, 600_000,
    900_000, 1_800_000, 3_600_000, 7_200_000, 10_800_000, 21_600_000, 43_200_000,
];
pub(super) const MILLISECOND: i64 = SECOND / 1000;
const DAY: i64 = 86_400 * SECOND;

pub(super) fn count(
    parameters: &Parameters,
    name: &str,
    default: usize,
    range: RangeInclusive<usize>,
) -> Result<usize> {
    match parameters.get(name) {
        "" => Ok(default),
        text => text.parse().ok().filter(|number| range.contains(number)).ok_or_else(|| {
            Status::bad_request(format!(
                "{name} must be a number from {} to {}",
                range.start(),
                range.end()
            ))
        }),
    }
}

/// Returns a time in Unix nanoseconds, if the parameter is set.
pub(super) fn time(parameters: &Parameters, name: &str, now: i64) -> Result<Option<i64>> {
    let text = parameters.get(name);
    let unix = text.parse::<f64>().ok().filter(|seconds| seconds.is_finite());
    let time = unix
        .map(|seconds| ((seconds * 1e6).round() as i64).saturating_mul(1000))
        .or_else(|| text.parse::<Timestamp>().ok().map(unix_nanos))
        .or_else(|| options::parse_duration(text).map(|ago| now - ago.as_nanos() as i64));

    if time.is_none() && !text.is_empty() {
        return Err(Status::bad_request(format!(
            "invalid {name} time {text:?}: use a duration ago such as 15m or 7d, a time such as 2026-01-02T15:04:05Z, or Unix seconds"
        )));
    }

    // The limits keep differences of times from overflowing.
    Ok(time.map(|time| time.clamp(0, i64::MAX / 2)))
}

impl Cursor {
    pub(super) fn parse(text: &str) -> Result<Option<Self>> {
        let parse = || {
            let (time, sequence) = text.split_once(':')?;
            Some(Self { time: time.parse().ok()?, sequence: sequence.parse().ok()? })
        };
        let invalid = || Status::bad_request("cursor must be the `next` of an earlier response");
        if text.is_empty() { Ok(None) } else { parse().map(Some).ok_or_else(invalid) }
    }

    pub(super) fn format(self) -> String {
        format!("{}:{}", self.time, self.sequence)
    }
}

/// Returns the node and the sequence number in an entry's ID.
pub(super) fn parse_id(text: &str) -> Result<(String, u64)> {
    let parsed =
        text.rsplit_once(':').and_then(|(node, it)| Some((node.to_owned(), it.parse().ok()?)));
    parsed.ok_or_else(|| Status::bad_request("id must be the `id` of an entry"))
}

/// The intervals of a histogram.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Buckets {
    /// The first bucket's start.
    pub origin: i64,
    pub step: i64,
    pub count: usize,
}

/// Returns the buckets of a round size that cover a range of time.
/// There is one bucket more than `buckets_max` if the range starts inside a bucket.
pub(super) fn buckets(start: i64, end: i64, buckets_max: usize) -> Buckets {
    let divide = |span: i64, by: i64| (span.max(1) - 1) / by + 1;
    let shortest = divide(end - start, buckets_max as i64);
    let round = STEPS.iter().map(|step| step * MILLISECOND).find(|step| *step >= shortest);
    let step = round.unwrap_or(divide(shortest, DAY) * DAY);

    let origin = start - start % step;
    Buckets { origin, step, count: divide(end - origin, step) as usize }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_absolute_or_ago() {
        let parse =
            |text: &str| time(&Parameters::parse(&format!("start={text}")), "start", 2 * DAY);
        assert_eq!(parse("").unwrap(), None);
        for text in ["1d", "86400", "1970-01-02T00:00:00Z", "23h60m"] {
            assert_eq!(parse(text).unwrap(), Some(DAY), "{text}");
        }
        assert!(parse("yesterday").is_err() && parse("NaN").is_err());
    }

    #[test]
    fn buckets_have_round_steps() {
        assert_eq!(
            buckets(SECOND, 3601 * SECOND, 60),
            Buckets { origin: 0, step: 60 * SECOND, count: 61 }
        );
        assert_eq!(buckets(DAY, 8 * DAY, 3), Buckets { origin: 0, step: 3 * DAY, count: 3 });
        assert_eq!(buckets(5, 5, 60), Buckets { origin: 0, step: MILLISECOND, count: 1 });
    }
}
