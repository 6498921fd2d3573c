//! Parses the parameters of the Prometheus HTTP API, with Prometheus' messages. Times are in milliseconds.

use std::time::Duration;

use crate::interfaces::service::Parameters;
use crate::observability::monitoring::promql::{self, Steps};
use crate::observability::monitoring::query_error::QueryError;
use crate::observability::monitoring::scope::TIMEOUT_MAX;
use crate::observability::monitoring::storage::{Selection, Visibility};

type Result<T> = std::result::Result<T, QueryError>;

/// Times and durations are clamped to this magnitude, so that sums of them cannot overflow.
const TIME_MAX: i64 = 1 << 53;
/// The texts with which Prometheus' Go client asks for an unbounded range.
const EARLIEST: &str = "-292273086-05-16T16:47:06Z";
const LATEST: &str = "292277025-08-18T07:12:54.999999999Z";
const SELECTORS_MAX: usize = 100;

fn seconds_as_millis(text: &str) -> Option<i64> {
    let seconds = text.parse::<f64>().ok().filter(|seconds| seconds.is_finite())?;
    Some(((seconds * 1000.0).round() as i64).clamp(-TIME_MAX, TIME_MAX))
}

/// Parses Unix seconds or RFC 3339. A parameter without a `default` is required.
fn time(parameters: &Parameters, name: &str, default: Option<i64>) -> Result<i64> {
    let text = parameters.get(name);
    let time = match text {
        "" => default,
        EARLIEST => Some(-TIME_MAX),
        LATEST => Some(TIME_MAX),
        _ => seconds_as_millis(text)
            .or_else(|| crate::object::time::parse(text).map(|time| time.as_millisecond())),
    };
    time.ok_or_else(|| {
        QueryError::invalid_parameter(name, format!("cannot parse {text:?} to a valid timestamp"))
    })
}

/// Parses seconds, or a duration such as `5m`.
fn duration(parameters: &Parameters, name: &str) -> Result<i64> {
    let text = parameters.get(name);
    let millis = seconds_as_millis(text).or_else(|| promql::parse_duration(text).ok());
    millis.map(|millis| millis.min(TIME_MAX)).ok_or_else(|| {
        QueryError::invalid_parameter(name, format!("cannot parse {text:?} to a valid duration"))
    })
}

pub(super) fn instant(parameters: &Parameters, now: i64) -> Result<Steps> {
    Ok(Steps::instant(time(parameters, "time", Some(now))?))
}

pub(super) fn range(parameters: &Parameters) -> Result<Steps> {
    let start = time(parameters, "start", None)?;
    let end = time(parameters, "end", None)?;
    if end < start {
        let reason = "end timestamp must not be before start time";
        return Err(QueryError::invalid_parameter("end", reason));
    }

    let step = duration(parameters, "step")?;
    if step <= 0 {
        let reason = "zero or negative query resolution step widths are not accepted. Try a positive integer";
        return Err(QueryError::invalid_parameter("step", reason));
    }

    Ok(Steps::range(start, end, step)?)
}

pub(super) fn timeout(parameters: &Parameters) -> Result<Duration> {
    if parameters.get("timeout").is_empty() {
        return Ok(TIMEOUT_MAX);
    }

    let millis = u64::try_from(duration(parameters, "timeout")?).ok().filter(|it| *it > 0);
    let invalid = || QueryError::invalid_parameter("timeout", "must be positive");
    millis.map(|millis| Duration::from_millis(millis).min(TIMEOUT_MAX)).ok_or_else(invalid)
}

/// Parses the limit on the number of results, where 0 means none.
pub(super) fn limit(parameters: &Parameters) -> Result<usize> {
    match parameters.get("limit") {
        "" | "0" => Ok(usize::MAX),
        text => text.parse().map_err(|_| {
            QueryError::invalid_parameter("limit", "limit must be a non-negative integer")
        }),
    }
}

/// Parses a limit of the metadata endpoint, where a negative number means none.
pub(super) fn metadata_limit(parameters: &Parameters, name: &str) -> Result<usize> {
    match parameters.get(name) {
        "" => Ok(usize::MAX),
        text => match text.parse::<i64>() {
            Ok(limit) => Ok(usize::try_from(limit).unwrap_or(usize::MAX)),
            Err(_) => Err(QueryError::Invalid(format!("{name} must be a number"))),
        },
    }
}

/// Returns a selection for each `match[]`, or one of all series if there is none.
pub(super) fn selections(
    parameters: &Parameters,
    visibility: &Visibility,
) -> Result<Vec<Selection>> {
    let start = time(parameters, "start", Some(-TIME_MAX))?;
    let end = time(parameters, "end", Some(TIME_MAX))?;
    let invalid = |reason: &dyn std::fmt::Display| QueryError::invalid_parameter("match[]", reason);
    if parameters.all("match[]").count() > SELECTORS_MAX {
        return Err(invalid(&format!("there may be at most {SELECTORS_MAX} selectors")));
    }

    let selection = |matchers| Selection {
        start,
        end,
        matchers,
        visibility: visibility.clone(),
        windows: None,
    };

    let mut compiler = promql::query_compiler();
    let mut selections = Vec::new();
    for text in parameters.all("match[]") {
        let matchers = promql::parse_selector_with(text, &mut compiler);
        selections.push(selection(matchers.map_err(|error| invalid(&error))?));
    }

    if selections.is_empty() {
        selections.push(selection(Vec::new()));
    }
    Ok(selections)
}

/// Decodes a label name from a path, where clients write `a.b` as `U__a_2e_b`.
pub(super) fn label_name(segment: &str) -> String {
    let name = crate::stdx::encoding::percent::decode(segment);
    name.strip_prefix("U__").and_then(unescape_name).unwrap_or(name)
}

fn unescape_name(mut escaped: &str) -> Option<String> {
    let mut name = String::new();
    while let Some((plain, rest)) = escaped.split_once('_') {
        let (code, rest) = rest.split_once('_')?;
        name.push_str(plain);
        name.push(match code {
            "" => '_',
            _ => char::from_u32(u32::from_str_radix(code, 16).ok()?)?,
        });
        escaped = rest;
    }
    Some(name + escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_seconds_or_rfc_3339() {
        let parse = |text: &str| time(&Parameters::parse(&format!("t={text}")), "t", None).ok();
        assert_eq!(parse("1435781451.781"), Some(1_435_781_451_781));
        assert_eq!(parse("2015-07-01T22:10:51.781%2B02:00"), Some(1_435_781_451_781));
        assert_eq!((parse(EARLIEST), parse("1e300")), (Some(-TIME_MAX), Some(TIME_MAX)));
        assert_eq!((parse(""), parse("NaN"), parse("yesterday")), (None, None, None));
    }

    #[test]
    fn invalid_ranges_name_the_parameter() {
        assert_eq!(range(&Parameters::parse("start=0&end=60&step=1m")).unwrap().step, 60_000);
        assert_eq!(range(&Parameters::parse("start=0&end=60&step=0.5")).unwrap().step, 500);
        for (query, expected) in [
            ("end=1&step=1", "\"start\": cannot parse"),
            ("start=2&end=1&step=1", "\"end\": end timestamp"),
            ("start=1&end=2&step=0", "\"step\": zero or negative"),
            ("start=1&end=2&step=often", "\"step\": cannot parse"),
            ("start=0&end=20000&step=1", "11,000 points"),
        ] {
            let error = range(&Parameters::parse(query)).err().unwrap().to_string();
            assert!(error.contains(expected), "{query}: {error}");
        }
    }

    #[test]
    fn escaped_label_names_are_decoded() {
        assert_eq!(label_name("U__k8s_2e_pod__name"), "k8s.pod_name");
        assert_eq!(label_name("__name__"), "__name__");
        assert_eq!(label_name("U__broken_"), "U__broken_");
    }
}
