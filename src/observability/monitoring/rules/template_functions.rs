//! Prometheus' template functions, and versions of Go's that cannot create long strings.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use gotmpl::{TemplateError, Value as Go};
use jiff::Timestamp;

use crate::observability::monitoring::compiler::{Compiler, RegexError};
use crate::observability::monitoring::deadline::{Deadline, TooSlow};
use crate::observability::monitoring::promql::{
    self, InvalidDuration, format_value, parse_duration,
};
use crate::observability::monitoring::query_error::QueryError;
use crate::stdx::budget::{Charge, MIB, Resource};
use crate::stdx::regex::Regex;

/// Maximum length of a template, of its output and of every string in between.
pub(super) const TEXT_BYTES_MAX: usize = 16 << 10;
/// Maximum number of arguments and of verbs in one `printf`. Each verb can be padded to 64 KiB.
const PRINT_ARGUMENTS_MAX: usize = 64;
/// The memory for the regular expressions of one evaluation of a rule.
const REGEX_BYTES_MAX: usize = 8 * MIB;
/// The replacement of the built-in `index`, which gives "" for a label that is missing.
pub(super) const INDEX: &str = "indexOrEmpty";

/// Why a call of a template function fails.
#[derive(Debug, thiserror::Error)]
pub(super) enum FunctionError {
    #[error("the text is longer than {} KiB", TEXT_BYTES_MAX >> 10)]
    TooLong,
    #[error("expected {0}")]
    Expected(&'static str),
    #[error("expected {0} string(s)")]
    ExpectedStrings(usize),
    #[error("{0} needs arguments")]
    NoArguments(&'static str),
    #[error("{0} takes at most {PRINT_ARGUMENTS_MAX} arguments")]
    TooManyArguments(&'static str),
    #[error("{0:?} is not a number")]
    TextNotNumber(String),
    #[error("{0} is not a number")]
    TypeNotNumber(&'static str),
    #[error("{0} is out of range for a time")]
    TimeOutOfRange(f64),
    #[error("first() called on vector with no elements")]
    EmptyVector,
    #[error("the alerts of a rule may run {0} different queries")]
    TooManyQueries(usize),
    #[error("the queries return too many series")]
    TooManySeries,
    #[error("the query timed out")]
    QueryTimedOut,
    #[error("the result must be an instant vector or a scalar")]
    WrongResultType,
    #[error(transparent)]
    InvalidQuery(#[from] promql::Error),
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(transparent)]
    Duration(#[from] InvalidDuration),
    #[error(transparent)]
    Regex(#[from] RegexError),
    #[error(transparent)]
    TooSlow(#[from] TooSlow),
    #[error(transparent)]
    BuiltIn(#[from] TemplateError),
}

type Result<T> = std::result::Result<T, FunctionError>;
type Function = fn(&[Go]) -> Result<Go>;

pub(super) const ALL: [(&str, Function); 28] = [
    ("first", |all| list(all, 0)?.first().cloned().ok_or(FunctionError::EmptyVector)),
    ("label", |all| Ok(label(all.get(1), texts::<1>(all.get(..1).unwrap_or(all))?[0]))),
    ("value", |all| {
        let value = all.first().and_then(|one| one.field("Value"));
        value.cloned().ok_or(FunctionError::Expected("a sample"))
    }),
    ("sortByLabel", sort_by_label),
    ("humanize", |all| Ok(text(humanize(number(all)?)))),
    ("humanize1024", |all| Ok(text(scale_down(number(all)?, 1024.0, "i")))),
    ("humanizeDuration", |all| Ok(text(humanize_duration(number(all)?)))),
    ("humanizePercentage", |all| Ok(text(four_digits(number(all)? * 100.0) + "%"))),
    ("humanizeTimestamp", |all| humanize_timestamp(number(all)?).map(text)),
    ("parseDuration", |all| Ok(Go::Float(signed_seconds(texts::<1>(all)?[0])?))),
    ("title", |all| map_text(all, title)),
    ("toUpper", |all| map_text(all, str::to_uppercase)),
    ("toLower", |all| map_text(all, str::to_lowercase)),
    ("safeHtml", |all| map_text(all, str::to_owned)),
    ("stripPort", |all| map_text(all, |address| split_port(address).0.to_owned())),
    ("stripDomain", |all| map_text(all, strip_domain)),
    ("urlQueryEscape", |all| map_text(all, gotmpl::url_encode)),
    ("graphLink", |all| map_text(all, graph_link)),
    ("tableLink", |all| map_text(all, graph_link)),
    ("print", |all| call_built_in("print", all)),
    ("println", |all| call_built_in("println", all)),
    ("printf", |all| call_built_in("printf", all)),
    ("html", |all| call_built_in("html", all)),
    ("js", |all| call_built_in("js", all)),
    ("urlquery", |all| call_built_in("urlquery", all)),
    ("strvalue", |all| Ok(label(all.first(), "__value__"))),
    ("slice", slice),
    (INDEX, index),
];

pub(super) fn check_length(value: Go) -> Result<Go> {
    match value.as_str().is_some_and(|text| text.len() > TEXT_BYTES_MAX) {
        true => Err(FunctionError::TooLong),
        false => Ok(value),
    }
}

/// Returns the path of the dashboard's page for a query.
pub(super) fn graph_link(query: &str) -> String {
    format!("/ui/metrics?q={}", gotmpl::url_encode(query))
}

pub(super) fn or_empty(value: &Go) -> Go {
    if matches!(value, Go::Nil) { text(String::new()) } else { value.clone() }
}

/// Returns exactly `N` string arguments.
pub(super) fn texts<const N: usize>(arguments: &[Go]) -> Result<[&str; N]> {
    let texts: Option<Vec<&str>> = arguments.iter().map(Go::as_str).collect();
    texts.and_then(|texts| texts.try_into().ok()).ok_or(FunctionError::ExpectedStrings(N))
}

fn text(text: String) -> Go {
    Go::String(text.into())
}

fn map_text(arguments: &[Go], change: impl Fn(&str) -> String) -> Result<Go> {
    Ok(text(change(texts::<1>(arguments)?[0])))
}

fn number(arguments: &[Go]) -> Result<f64> {
    match arguments {
        [Go::String(text)] => {
            text.parse().map_err(|_| FunctionError::TextNotNumber(text.to_string()))
        }
        [other] => other.as_float().ok_or_else(|| FunctionError::TypeNotNumber(other.type_name())),
        _ => Err(FunctionError::Expected("one number")),
    }
}

fn list(arguments: &[Go], index: usize) -> Result<&[Go]> {
    match arguments.get(index) {
        Some(Go::List(items)) => Ok(items),
        _ => Err(FunctionError::Expected("the result of a query")),
    }
}

fn label(sample: Option<&Go>, name: &str) -> Go {
    or_empty(sample.and_then(|sample| sample.field("Labels")?.field(name)).unwrap_or(&Go::Nil))
}

fn index(arguments: &[Go]) -> Result<Go> {
    let (root, keys) = arguments.split_first().ok_or(FunctionError::NoArguments("index"))?;
    let found = keys.iter().try_fold(root.clone(), |value, key| value.index(key));
    Ok(or_empty(&found?))
}

/// Replaces the built-in function, so that its copies are charged like other results.
fn slice(arguments: &[Go]) -> Result<Go> {
    let (whole, bounds) = arguments.split_first().ok_or(FunctionError::NoArguments("slice"))?;
    let bounds: Option<Vec<i64>> = bounds.iter().map(Go::as_int).collect();
    let bounds = bounds
        .filter(|bounds| bounds.len() <= 2)
        .ok_or(FunctionError::Expected("up to 2 indexes"))?;
    Ok(whole.slice(bounds.first().copied(), bounds.get(1).copied())?)
}

fn sort_by_label(arguments: &[Go]) -> Result<Go> {
    let mut samples = list(arguments, 1)?.to_vec();
    let [name] = texts(&arguments[..1])?;
    samples.sort_by_cached_key(|sample| label(Some(sample), name).to_string());
    Ok(Go::List(samples.into()))
}

/// Calls a function that `gotmpl` only offers inside templates.
fn call_built_in(name: &'static str, arguments: &[Go]) -> Result<Go> {
    let format = arguments.first().and_then(Go::as_str).filter(|_| name == "printf").unwrap_or("");
    if arguments.len().max(format.matches('%').count()) > PRINT_ARGUMENTS_MAX {
        return Err(FunctionError::TooManyArguments(name));
    }
    if arguments.iter().any(|one| {
        matches!(one, Go::List(_) | Go::Map(_)) && one.to_string().len() > TEXT_BYTES_MAX
    }) {
        return Err(FunctionError::TooLong);
    }

    let indexes: String = (0..arguments.len()).map(|index| format!(" (index . {index})")).collect();
    let result = gotmpl::execute(&format!("{{{{{name}{indexes}}}}}"), &Go::List(arguments.into()));
    Ok(text(result?))
}

/// The functions that take a regular expression. Each pattern is compiled once for all alerts of a rule.
pub(super) struct Regexes {
    compiler: Compiler,
    deadline: Deadline,
}

impl Regexes {
    pub(super) fn new(deadline: Instant) -> Self {
        let charge = Charge::standalone(Resource::Bytes("memory for templates"), REGEX_BYTES_MAX);
        Self { compiler: Compiler::unanchored(charge), deadline: Deadline::at(deadline) }
    }

    pub(super) fn is_match(&mut self, arguments: &[Go]) -> Result<Go> {
        let [pattern, input] = texts(arguments)?;
        Ok(Go::Bool(self.prepare_search(pattern, input)?.is_match(input)))
    }

    pub(super) fn replace_all(&mut self, arguments: &[Go]) -> Result<Go> {
        let [pattern, replacement, input] = texts(arguments)?;
        let regex = self.prepare_search(pattern, input)?;

        let mut output = String::new();
        let mut copied = 0;
        for groups in regex.captures_iter(input) {
            let Some(found) = groups.get_match() else { continue };
            let longest = replacement.matches('$').count() * found.len();
            if output.len().max(longest / 8) > TEXT_BYTES_MAX {
                return Err(FunctionError::TooLong);
            }

            output.push_str(&input[copied..found.start()]);
            groups.interpolate_string_into(input, replacement, &mut output);
            copied = found.end();

            // The next search may again read to the end of the text.
            let rest = &input[copied..];
            self.deadline.spend_on_search(&regex, rest)?;
        }

        Ok(text(output + &input[copied..]))
    }

    fn prepare_search(&mut self, pattern: &str, input: &str) -> Result<Arc<Regex>> {
        let regex = self.compiler.regex(pattern)?;
        self.deadline.spend_on_search(&regex, input)?;
        Ok(regex)
    }
}

fn title(input: &str) -> String {
    let mut output = String::new();
    let mut is_in_word = false;
    for character in input.chars() {
        match is_in_word {
            true => output.push(character),
            false => output.extend(character.to_uppercase()),
        }
        is_in_word = character.is_alphanumeric() || is_in_word && "_'.".contains(character);
    }
    output
}

/// Splits an address into its host and its port, which may be missing.
fn split_port(address: &str) -> (&str, Option<&str>) {
    match address.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') => (host, Some(port)),
        Some((host, port)) if host.starts_with('[') && host.ends_with(']') => {
            (&host[1..host.len() - 1], Some(port))
        }
        _ => (address, None),
    }
}

fn strip_domain(address: &str) -> String {
    let (host, port) = split_port(address);
    match (host.split_once('.').filter(|_| host.parse::<IpAddr>().is_err()), port) {
        (Some((name, _)), Some(port)) => format!("{name}:{port}"),
        (Some((name, _)), None) => name.to_owned(),
        (None, _) => address.to_owned(),
    }
}

fn signed_seconds(duration: &str) -> Result<f64> {
    let (sign, unsigned) = duration.strip_prefix('-').map_or((1.0, duration), |rest| (-1.0, rest));
    Ok(sign * parse_duration(unsigned)? as f64 / 1000.0)
}

/// Formats a number as Go's `%.4g` does.
fn four_digits(value: f64) -> String {
    let rounded = format!("{value:.3e}");
    let Some((digits, exponent)) = rounded.split_once('e') else { return format_value(value) };
    match exponent.parse().unwrap_or(0) {
        -4..4 => rounded.parse().unwrap_or(value).to_string(),
        exponent => {
            format!("{}e{exponent:+03}", digits.trim_end_matches('0').trim_end_matches('.'))
        }
    }
}

fn scale_down(mut value: f64, base: f64, suffix: &str) -> String {
    let mut unit = String::new();
    for prefix in "kMGTPEZY".chars() {
        if value.is_finite() && value.abs() >= base {
            value /= base;
            unit = format!("{prefix}{suffix}");
        }
    }
    four_digits(value) + &unit
}

fn humanize(mut value: f64) -> String {
    if value == 0.0 || value.abs() >= 1.0 {
        return scale_down(value, 1000.0, "");
    }

    let mut unit = String::new();
    for prefix in "munpfazy".chars() {
        if value.abs() < 1.0 {
            value *= 1000.0;
            unit = prefix.to_string();
        }
    }
    four_digits(value) + &unit
}

fn humanize_duration(seconds: f64) -> String {
    if !seconds.is_finite() {
        return format_value(seconds);
    }

    let sign = if seconds < 0.0 { "-" } else { "" };
    let whole = seconds.abs() as u64;
    match (whole / 86_400, whole / 3600 % 24, whole / 60 % 60, whole % 60) {
        (0, 0, 0, _) => humanize(seconds) + "s",
        (0, 0, minutes, rest) => format!("{sign}{minutes}m {rest}s"),
        (0, hours, minutes, rest) => format!("{sign}{hours}h {minutes}m {rest}s"),
        (days, hours, minutes, rest) => format!("{sign}{days}d {hours}h {minutes}m {rest}s"),
    }
}

fn humanize_timestamp(seconds: f64) -> Result<String> {
    if !seconds.is_finite() {
        return Ok(format_value(seconds));
    }

    let time = Timestamp::from_millisecond((seconds * 1000.0).round() as i64);
    let time = time.map_err(|_| FunctionError::TimeOutOfRange(seconds))?;
    Ok(time.to_string().replace('T', " ").replace('Z', " +0000 UTC"))
}
