//! Parses the lines of Prometheus' text format and of OpenMetrics.
//!
//! Errors do not quote the input, because the response of a pod may be anything, including secrets.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::observability::monitoring::storage::METRIC_NAME;
use crate::stdx::encoding::duration::split_while;

const BLANKS: [char; 3] = [' ', '\t', '\r'];
/// Every whole number with this many digits is exact in an `f64`.
const EXACT_DIGITS_MAX: usize = 15;

/// What was expected where parsing failed.
pub(super) type Expected = &'static str;
pub(super) type LabelPairs<'a> = Vec<(Cow<'a, str>, Cow<'a, str>)>;

/// The `HELP`, `TYPE` and `UNIT` of a metric family.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct MetricMetadata {
    pub(crate) metric: String,
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) help: String,
    pub(crate) unit: String,
}

/// Parses the name and labels at the start of a line. Returns them, sorted by name, and the rest.
pub(super) fn parse_series(line: &str) -> Result<(LabelPairs<'_>, &str), Expected> {
    let (metric, mut rest) = take_identifier(line, true);
    let mut labels: LabelPairs<'_> = Vec::new();
    if !metric.is_empty() {
        labels.push((METRIC_NAME.into(), metric.into()));
    }
    if let Some(inside) = rest.trim_start_matches(BLANKS).strip_prefix('{') {
        rest = parse_labels(inside, &mut labels)?;
    }

    labels.sort_by(|a, b| a.0.cmp(&b.0));
    if !labels.iter().any(|(name, value)| name == METRIC_NAME && !value.is_empty()) {
        return Err("a metric name");
    }
    if labels.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        return Err("unique label names");
    }
    Ok((labels, rest))
}

/// Parses up to the closing brace, and returns what follows it.
fn parse_labels<'a>(mut rest: &'a str, labels: &mut LabelPairs<'a>) -> Result<&'a str, Expected> {
    loop {
        rest = rest.trim_start_matches(BLANKS);
        if let Some(after) = rest.strip_prefix('}') {
            return Ok(after);
        }

        let is_quoted = rest.starts_with('"');
        let (name, after) = take_name(rest, false).ok_or("a label name")?;
        rest = after.trim_start_matches(BLANKS);
        match rest.strip_prefix('=') {
            Some(after) => {
                let (value, after) =
                    take_quoted(after.trim_start_matches(BLANKS)).ok_or("a quoted label value")?;
                labels.push((name, value));
                rest = after.trim_start_matches(BLANKS);
            }
            None if is_quoted => labels.push((METRIC_NAME.into(), name)),
            None => return Err("\"=\" after a label name"),
        }

        if !rest.starts_with('}') {
            rest = rest.strip_prefix(',').ok_or("\",\" or \"}\" after a label")?;
        }
    }
}

fn take_identifier(text: &str, allows_colon: bool) -> (&str, &str) {
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return ("", text);
    }
    split_while(text, |it| it.is_ascii_alphanumeric() || it == '_' || (allows_colon && it == ':'))
}

fn take_name(text: &str, allows_colon: bool) -> Option<(Cow<'_, str>, &str)> {
    let (name, rest) = take_identifier(text, allows_colon);
    take_quoted(text).or(Some((name.into(), rest))).filter(|(name, _)| !name.is_empty())
}

fn take_quoted(text: &str) -> Option<(Cow<'_, str>, &str)> {
    let inside = text.strip_prefix('"')?;
    let mut end = 0;
    loop {
        end += memchr::memchr2(b'"', b'\\', inside.as_bytes().get(end..)?)?;
        if inside.as_bytes()[end] == b'"' {
            return Some((unescape(&inside[..end]), &inside[end + 1..]));
        }
        end += 2;
    }
}

fn unescape(text: &str) -> Cow<'_, str> {
    if !text.contains('\\') {
        return text.into();
    }

    let mut out = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character != '\\' {
            out.push(character);
            continue;
        }
        match characters.next() {
            Some('n') => out.push('\n'),
            Some(escaped @ ('\\' | '"')) => out.push(escaped),
            other => out.extend(['\\'].into_iter().chain(other)),
        }
    }
    out.into()
}

/// Parses what follows a series: a value and an optional timestamp, which is returned in milliseconds.
pub(super) fn parse_sample(
    text: &str,
    is_open_metrics: bool,
) -> Result<(f64, Option<i64>), Expected> {
    if let Some(value) = text.strip_prefix(' ').and_then(parse_number) {
        return Ok((value, None));
    }

    // OpenMetrics puts exemplars after a `#`.
    let mut words = text.split_ascii_whitespace().take_while(|word| *word != "#");
    let value = words.next().and_then(|word| word.parse().ok()).ok_or("a number as the value")?;
    let time = words.next().map(|word| match is_open_metrics {
        true => word.parse().ok().map(|seconds: f64| (seconds * 1000.0).round() as i64),
        false => word.parse().ok(),
    });

    match (time, words.next()) {
        (Some(None), _) | (_, Some(_)) => Err("a timestamp or the end of the line after the value"),
        (time, None) => Ok((value, time.flatten())),
    }
}

/// Most values are small whole numbers, which need no floating-point parser.
fn parse_number(text: &str) -> Option<f64> {
    let add_digit =
        |whole: i64, byte: u8| byte.is_ascii_digit().then(|| whole * 10 + i64::from(byte - b'0'));
    if (1..=EXACT_DIGITS_MAX).contains(&text.len())
        && let Some(whole) = text.bytes().try_fold(0, add_digit)
    {
        return Some(whole as f64);
    }
    text.parse().ok()
}

/// Reads the metadata in comment lines, of all families or of one.
pub(super) fn parse_metadata(comments: &str, only_metric: Option<&str>) -> Vec<MetricMetadata> {
    let mut families = BTreeMap::new();
    for (keyword, metric, text) in comments.lines().filter_map(parse_comment) {
        if only_metric.is_some_and(|only| only != metric) {
            continue;
        }

        let family = families.entry(metric.clone()).or_insert_with(|| MetricMetadata {
            metric: metric.into_owned(),
            kind: "unknown".to_owned(),
            ..MetricMetadata::default()
        });

        match keyword {
            "HELP" => family.help = unescape(text).into_owned(),
            "UNIT" => family.unit = text.to_owned(),
            _ if text != "untyped" => family.kind = text.to_owned(),
            _ => {}
        }
    }
    families.into_values().collect()
}

fn parse_comment(line: &str) -> Option<(&str, Cow<'_, str>, &str)> {
    let (keyword, rest) = line.strip_prefix('#')?.trim_start_matches(BLANKS).split_once(BLANKS)?;
    let (metric, text) = take_name(rest.trim_start_matches(BLANKS), true)?;
    matches!(keyword, "HELP" | "TYPE" | "UNIT")
        .then(|| (keyword, metric, text.trim_matches(BLANKS)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observability::monitoring::storage::Labels;

    fn parse(line: &str, is_open_metrics: bool) -> Result<String, Expected> {
        let (labels, rest) = parse_series(line)?;
        let (value, time) = parse_sample(rest, is_open_metrics)?;
        Ok(format!("{} {value} {time:?}", Labels::from_iter(labels)))
    }

    const VALID: [(&str, &str); 6] = [
        ("a:b 1", r#"{__name__="a:b"} 1 None"#),
        ("a{}\t+Inf -5\r", r#"{__name__="a"} inf Some(-5)"#),
        (r#"a { b = "x" , c="",} 1e3"#, r#"{__name__="a", b="x"} 1000 None"#),
        (r#"a{b="\"}\\\n\中"}NaN"#, r#"{__name__="a", b="\"}\\\n\\中"} NaN None"#),
        (r#"{"a.b","c.d"="x"} -0.5"#, r#"{__name__="a.b", "c.d"="x"} -0.5 None"#),
        (r#"a_bucket{le="1"} 2 # {id="x"} 0.5"#, r#"{__name__="a_bucket", le="1"} 2 None"#),
    ];

    #[test]
    fn parses_both_formats() {
        for (line, expected) in VALID {
            assert_eq!(parse(line, false).as_deref(), Ok(expected));
        }
        assert_eq!(parse("a 1 1.5", true).unwrap(), r#"{__name__="a"} 1 Some(1500)"#);
        for invalid in
            ["<html>", "a", "1a 1", "a x", "a 1 2 3", "a{b} 1", "a{b=c} 1", r#"a{b="1",b="2"} 1"#]
        {
            assert!(parse(invalid, false).is_err(), "{invalid}");
        }
    }

    #[test]
    fn whole_numbers_have_the_value_that_the_general_parser_gives() {
        for text in ["", "0", "007", "-0", "1 ", "1.5", "999999999999999", "99999999999999999999"] {
            let bits = |value: Option<f64>| value.map(f64::to_bits);
            assert_eq!(bits(parse_number(text)), bits(text.parse().ok()), "{text}");
        }
    }

    mod fuzz {
        use super::*;

        #[test]
        fn exposition_lines() {
            let words = ["\"", "\\", "{", "}", ",", "中", "# HELP "];
            crate::stdx::testing::fuzz::run(&VALID.map(|(line, _)| line), &words, |input| {
                let text = String::from_utf8_lossy(input);
                parse_metadata(&text, None);
                parse(&text, true).is_ok()
            });
        }
    }

    #[test]
    fn reads_metadata() {
        let comments = "# HELP a Two\\nlines.\n# TYPE a counter\n# other text\n# TYPE b untyped\n";
        let all = parse_metadata(comments, None);
        let summary: Vec<_> = all.iter().map(|it| (&*it.metric, &*it.kind, &*it.help)).collect();
        assert_eq!(summary, [("a", "counter", "Two\nlines."), ("b", "unknown", "")]);
        assert_eq!(parse_metadata(comments, Some("b")), all[1..]);
    }
}
