//! The PromQL engine, for float samples. It is synchronous and does no I/O.
//!
//! A caller [`parse`]s a query, fetches its [`Query::selections`] and passes them to [`Query::evaluate`].
//!
//! - [`tokens`] and [`normalize`] prepare the text for `promql-parser`, and [`lower`] turns its tree into
//!   an [`expression`].
//! - [`plan`] finds the times at which each part is evaluated, and the samples that this needs.
//! - [`evaluate`] computes each part for all steps at once, as one column of values per series.
//!
//! Results follow Prometheus 3.14 with `promql-delayed-name-removal`, the mode of its own tests.

mod aggregations;
mod duration;
mod evaluate;
mod expression;
mod functions;
mod histograms;
mod lower;
mod normalize;
mod operators;
mod plan;
mod range_functions;
mod statistics;
#[cfg(test)]
pub(crate) mod test_script;
#[cfg(test)]
mod tests;
mod tokens;

use std::time::Instant;

pub(crate) use self::duration::{InvalidDuration, parse_duration};
use self::expression::{Expr, Selector};
use self::plan::Plan;
use self::tokens::Position;
use super::compiler::{Compiler, RegexError};
use super::storage::{Labels, Matcher, Selection, Series, Visibility};
use crate::stdx::budget::{Charge, Exceeded, MIB, Resource};

/// Maximum number of steps of a range query, as in Prometheus.
const STEPS_MAX: i64 = 11_000;
/// The memory for the tree and all regular expressions of a query.
const COMPILED_BYTES_MAX: usize = 16 * MIB;
/// The average size of the tree for each token.
const BYTES_PER_TOKEN: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// The query or its parameters are malformed, or use something that is not supported.
    #[error("{0}")]
    Invalid(String),
    /// The query cannot be evaluated on this data, or is past a limit.
    #[error("{0}")]
    Execution(String),
    #[error("query timed out in expression evaluation")]
    Timeout,
    #[error("the query is too large: {0}")]
    TooLarge(Exceeded),
}

impl Error {
    fn of_regex(error: RegexError, position: Position) -> Self {
        match error {
            RegexError::TooLarge(exceeded) => Self::TooLarge(exceeded),
            invalid => position.error(invalid),
        }
    }
}

type Result<T> = std::result::Result<T, Error>;

/// The times at which a query is evaluated, in Unix milliseconds. An instant query has a step of 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Steps {
    pub(crate) start: i64,
    pub(crate) end: i64,
    pub(crate) step: i64,
}

impl Steps {
    pub(crate) fn instant(time: i64) -> Self {
        Self { start: time, end: time, step: 0 }
    }

    pub(crate) fn range(start: i64, end: i64, step: i64) -> Result<Self> {
        let problem = if end < start {
            "end timestamp must not be before start time"
        } else if step <= 0 {
            "zero or negative query resolution step widths are not accepted. Try a positive integer"
        } else if end.saturating_sub(start) / step > STEPS_MAX {
            "exceeded maximum resolution of 11,000 points per timeseries. Try decreasing the query \
             resolution (?step=XX)"
        } else {
            return Ok(Self { start, end, step });
        };
        Err(Error::Invalid(problem.to_owned()))
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Maximum number of values in intermediate results at one time. Each takes 8 bytes.
    pub(crate) samples_max: usize,
    pub(crate) deadline: Instant,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Scalar(f64),
    String(String),
    /// The values at the time of an instant query.
    Vector(Vec<(Labels, f64)>),
    /// Series in the order of their labels.
    Matrix(Vec<Series>),
}

#[derive(Clone, Debug)]
pub(crate) struct Output {
    pub(crate) value: Value,
    pub(crate) warnings: Vec<String>,
    pub(crate) infos: Vec<String>,
    /// Whether some of the data could not be read. The caller that has read the data sets this.
    pub(crate) is_partial: bool,
}

/// A parsed query.
#[derive(Debug)]
pub(crate) struct Query {
    root: Expr,
    is_scalar: bool,
}

/// Returns a compiler with the budget of one query.
pub(crate) fn query_compiler() -> Compiler {
    let resource = Resource::Bytes("memory for its expressions");
    Compiler::new(Charge::standalone(resource, COMPILED_BYTES_MAX))
}

#[cfg(test)]
pub(crate) fn parse(text: &str) -> Result<Query> {
    parse_with(text, &mut query_compiler())
}

/// Parses a query, and charges its memory to `compiler`. It can take a good part of a second.
pub(crate) fn parse_with(text: &str, compiler: &mut Compiler) -> Result<Query> {
    let tokens = tokens::tokenize(text)?;
    let tree_bytes = tokens.len() * BYTES_PER_TOKEN + text.len();
    compiler.charge.add(tree_bytes).map_err(Error::TooLarge)?;

    let normalized = normalize::normalize(&tokens, compiler)?;
    lower::lower(&tokens, normalized, compiler)
}

/// Parses a series selector without modifiers, with a budget of its own.
pub(crate) fn parse_selector(text: &str) -> Result<Vec<Matcher>> {
    parse_selector_with(text, &mut query_compiler().for_scans())
}

/// Parses a series selector without modifiers, as in the `match[]` parameter.
pub(crate) fn parse_selector_with(text: &str, compiler: &mut Compiler) -> Result<Vec<Matcher>> {
    match parse_with(text, compiler)?.root {
        Expr::Selector(Selector { matchers, shift, .. }) if shift.is_none() => Ok(matchers),
        _ => Err(Error::Invalid(format!("{text:?} is not a series selector"))),
    }
}

impl Query {
    /// Whether the result is a scalar or an instant vector, as rules and range queries require.
    pub(crate) fn is_instant(&self) -> bool {
        !matches!(self.root, Expr::Text(_) | Expr::Range(_))
    }

    /// Lists the samples that [`Self::evaluate`] needs.
    pub(crate) fn selections(
        &self,
        steps: Steps,
        visibility: &Visibility,
    ) -> Result<Vec<Selection>> {
        Ok(Plan::new(self, steps)?.selections(visibility))
    }

    /// Evaluates the query. `data` has the series of each selection, with their stale markers.
    pub(crate) fn evaluate(
        &self,
        steps: Steps,
        data: Vec<Vec<Series>>,
        limits: &Limits,
    ) -> Result<Output> {
        evaluate::evaluate(self, &Plan::new(self, steps)?, &data, limits)
    }
}

/// Formats a value as Prometheus' HTTP API does.
pub(crate) fn format_value(value: f64) -> String {
    match value == 0.0 || (1e-6..1e21).contains(&value.abs()) {
        true => value.to_string(),
        false => format_with_exponent(value),
    }
}

/// Formats a value as Go's `strconv.FormatFloat(value, 'e', -1, 64)` does: `1.5e+00`.
pub(crate) fn format_with_exponent(value: f64) -> String {
    let text = format!("{value:e}");
    match text.split_once('e') {
        Some((digits, exponent)) => {
            format!("{digits}e{:+03}", exponent.parse::<i32>().unwrap_or_default())
        }
        None if value.is_nan() => "NaN".to_owned(),
        None if value > 0.0 => "+Inf".to_owned(),
        None => "-Inf".to_owned(),
    }
}
