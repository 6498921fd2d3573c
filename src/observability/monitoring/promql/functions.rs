//! The table of functions, and those that work on instant vectors.

use std::collections::HashSet;
use std::f64::consts::PI;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use super::evaluate::{ABSENT, Column, Evaluator, is_present, merge_equal_columns};
use super::expression::{Call, Expr, RangeSource};
use super::operators::presence;
use super::plan::Grid;
use super::range_functions::RangeFunction;
use super::statistics::compare_nan_last;
use super::{Error, Result};
use crate::observability::monitoring::compiler::captures;
use crate::observability::monitoring::deadline::{Deadline, TooSlow};
use crate::observability::monitoring::storage::{Labels, METRIC_NAME, MatchOp};

/// Maximum length of a label value that a function creates. Nested calls could multiply it.
const LABEL_VALUE_BYTES_MAX: usize = 256 << 10;

#[derive(Clone, Copy, Debug)]
pub(super) enum Function {
    Math(fn(f64) -> f64),
    /// A function of a value and one scalar, which is 1 if it is omitted.
    MathWithScalar(fn(f64, f64) -> f64),
    Date(fn(DateTime) -> f64),
    OverRange(RangeFunction),
    Absent,
    AbsentOverTime,
    Clamp,
    HistogramFraction,
    HistogramQuantile,
    /// A function that ignores everything but native histograms, which are never stored.
    OfNativeHistogram,
    LabelJoin,
    LabelReplace,
    Pi,
    Scalar,
    Sort {
        is_descending: bool,
    },
    Time,
    Timestamp,
    Vector,
}

impl Function {
    /// Returns a function that is stable in Prometheus.
    pub(super) fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "absent" => Self::Absent,
            "absent_over_time" => Self::AbsentOverTime,
            "clamp" => Self::Clamp,
            "clamp_max" => Self::MathWithScalar(|value, max| clamp(value, f64::NEG_INFINITY, max)),
            "clamp_min" => Self::MathWithScalar(|value, min| clamp(value, min, f64::INFINITY)),
            "histogram_fraction" => Self::HistogramFraction,
            "histogram_quantile" => Self::HistogramQuantile,
            "histogram_avg" | "histogram_count" | "histogram_stddev" | "histogram_stdvar"
            | "histogram_sum" => Self::OfNativeHistogram,
            "label_join" => Self::LabelJoin,
            "label_replace" => Self::LabelReplace,
            "pi" => Self::Pi,
            "round" => Self::MathWithScalar(round),
            "scalar" => Self::Scalar,
            "sort" | "sort_desc" => Self::Sort { is_descending: name == "sort_desc" },
            "time" => Self::Time,
            "timestamp" => Self::Timestamp,
            "vector" => Self::Vector,
            _ => (math_function(name).map(Self::Math))
                .or_else(|| date_function(name).map(Self::Date))
                .or_else(|| RangeFunction::from_name(name).map(Self::OverRange))?,
        })
    }
}

fn math_function(name: &str) -> Option<fn(f64) -> f64> {
    Some(match name {
        "abs" => f64::abs,
        "acos" => f64::acos,
        "acosh" => f64::acosh,
        "asin" => f64::asin,
        "asinh" => f64::asinh,
        "atan" => f64::atan,
        "atanh" => f64::atanh,
        "ceil" => f64::ceil,
        "cos" => f64::cos,
        "cosh" => f64::cosh,
        "deg" => |value| value * 180.0 / PI,
        "exp" => f64::exp,
        "floor" => f64::floor,
        "ln" => f64::ln,
        "log10" => f64::log10,
        "log2" => f64::log2,
        "rad" => |value| value * PI / 180.0,
        "sgn" => |value| if value == 0.0 { value } else { value.signum() },
        "sin" => f64::sin,
        "sinh" => f64::sinh,
        "sqrt" => f64::sqrt,
        "tan" => f64::tan,
        "tanh" => f64::tanh,
        _ => return None,
    })
}

fn date_function(name: &str) -> Option<fn(DateTime) -> f64> {
    Some(match name {
        "day_of_month" => |date| date.day().into(),
        "day_of_week" => |date| date.weekday().to_sunday_zero_offset().into(),
        "day_of_year" => |date| date.day_of_year().into(),
        "days_in_month" => |date| date.days_in_month().into(),
        "hour" => |date| date.hour().into(),
        "minute" => |date| date.minute().into(),
        "month" => |date| date.month().into(),
        "year" => |date| date.year().into(),
        _ => return None,
    })
}

/// Returns a field of the UTC date at `seconds`, or NaN outside the years -9999 to 9999.
fn date_field(field: fn(DateTime) -> f64, seconds: f64) -> f64 {
    let time = Timestamp::from_second(seconds as i64).ok().filter(|_| !seconds.is_nan());
    time.map_or(f64::NAN, |time| field(Offset::UTC.to_datetime(time)))
}

fn clamp(value: f64, min: f64, max: f64) -> f64 {
    if max < min {
        ABSENT
    } else if min.is_nan() || max.is_nan() {
        f64::NAN
    } else {
        value.clamp(min, max)
    }
}

/// Rounds to a multiple, with ties upward. The inverse keeps multiples such as 0.1 exact.
fn round(value: f64, multiple: f64) -> f64 {
    let inverse = 1.0 / multiple;
    (value * inverse + 0.5).floor() / inverse
}

/// Returns the labels of `absent`'s result: those that its selector fixes to one value.
fn absent_labels(argument: &Expr) -> Labels {
    let selector = match argument {
        Expr::Selector(selector) => selector,
        Expr::Range(range) => match &range.source {
            RangeSource::Selector(selector) => selector,
            RangeSource::Subquery { .. } => return Labels::default(),
        },
        _ => return Labels::default(),
    };

    let mut fixed = HashSet::new();
    let matchers = selector.matchers.iter().filter(|matcher| matcher.name() != METRIC_NAME);
    matchers
        .map(|matcher| {
            let is_first = matcher.op() == MatchOp::Equal && fixed.insert(matcher.name());
            (matcher.name(), if is_first { matcher.value() } else { "" })
        })
        .collect()
}

fn check_label_length(bytes: usize) -> Result<()> {
    if bytes > LABEL_VALUE_BYTES_MAX {
        let limit = LABEL_VALUE_BYTES_MAX >> 10;
        return Err(Error::Execution(format!("a label value could be longer than {limit} KiB")));
    }
    Ok(())
}

/// Returns the value that `label_replace` or `label_join` sets, or `None` if it changes nothing.
fn new_label_value(
    call: &Call,
    labels: &Labels,
    deadline: &mut Deadline,
) -> Result<Option<String>> {
    let text = |index: usize| call.arguments[index].text();
    let Some(regex) = &call.regex else {
        deadline.spend(call.arguments.len() * labels.byte_len()).map_err(too_slow)?;
        let parts: Vec<&str> = (3..call.arguments.len()).map(|i| labels.value(text(i))).collect();
        check_label_length(parts.iter().map(|part| part.len() + text(2).len()).sum())?;
        return Ok(Some(parts.join(text(2))));
    };

    let replacement = text(2);
    let source = labels.value(text(3));
    deadline.spend_on_search(regex, source).map_err(too_slow)?;
    let Some(groups) = captures(regex, source) else { return Ok(None) };

    check_label_length(replacement.matches('$').count() * source.len())?;
    Ok(Some(groups.interpolate_string(source, replacement)))
}

fn too_slow(error: TooSlow) -> Error {
    match error {
        TooSlow::TimedOut => Error::Timeout,
        TooSlow::Search(_) => Error::Execution(error.to_string()),
    }
}

impl Evaluator<'_> {
    pub(super) fn call(&mut self, call: &Call, grid: Grid) -> Result<Vec<Column>> {
        let seconds = |step: usize| grid.time(step) as f64 / 1000.0;
        let Some(first) = call.arguments.first() else {
            return self.generate(grid, |step| match call.function {
                Function::Date(field) => date_field(field, seconds(step)),
                Function::Pi => PI,
                _ => seconds(step),
            });
        };

        match call.function {
            Function::Math(apply) => self.map_values(first, grid, |_, value| apply(value)),
            Function::MathWithScalar(apply) => self.math_with_scalar(call, apply, grid),
            Function::Date(field) => self.map_values(first, grid, |_, at| date_field(field, at)),
            Function::OverRange(function) => self.over_range(call, function, grid),
            Function::Absent | Function::AbsentOverTime => self.absent(call, grid),
            Function::Clamp => self.clamp(call, grid),
            Function::HistogramFraction => self.histogram_fraction(call, grid),
            Function::HistogramQuantile => self.histogram_quantile(call, grid),
            Function::OfNativeHistogram => self.map_values(first, grid, |_, _| ABSENT),
            Function::LabelJoin | Function::LabelReplace => self.set_label(call, grid),
            Function::Scalar => self.only_value(first, grid),
            Function::Sort { is_descending } => self.sort(call, is_descending, grid),
            Function::Timestamp => self.timestamp(first, grid),
            Function::Vector => self.columns(first, grid),
            Function::Pi | Function::Time => Err(Error::Execution("unexpected argument".into())),
        }
    }

    fn math_with_scalar(
        &mut self,
        call: &Call,
        apply: fn(f64, f64) -> f64,
        grid: Grid,
    ) -> Result<Vec<Column>> {
        let scalar = self.scalar(call.arguments.get(1).unwrap_or(&Expr::Number(1.0)), grid)?;
        self.map_values(&call.arguments[0], grid, |step, value| apply(value, scalar[step]))
    }

    fn clamp(&mut self, call: &Call, grid: Grid) -> Result<Vec<Column>> {
        let min = self.scalar(&call.arguments[1], grid)?;
        let max = self.scalar(&call.arguments[2], grid)?;
        self.map_values(&call.arguments[0], grid, |step, value| clamp(value, min[step], max[step]))
    }

    fn absent(&mut self, call: &Call, grid: Grid) -> Result<Vec<Column>> {
        let input = match call.function {
            Function::Absent => self.columns(&call.arguments[0], grid)?,
            _ => self.over_range(call, RangeFunction::Reduce(|_| 1.0), grid)?,
        };

        let mut column = self.new_column(absent_labels(&call.arguments[0]), false, grid)?;
        for (slot, is_present) in column.values.iter_mut().zip(presence(&input, grid)) {
            *slot = if is_present { ABSENT } else { 1.0 };
        }
        Ok(vec![column])
    }

    fn set_label(&mut self, call: &Call, grid: Grid) -> Result<Vec<Column>> {
        let mut columns = self.columns(&call.arguments[0], grid)?;
        let name = call.arguments[1].text();
        let mut deadline = Deadline::at(self.limits.deadline);

        for column in &mut columns {
            self.count_work(column.labels.byte_len())?;
            if let Some(value) = new_label_value(call, &column.labels, &mut deadline)? {
                self.reserve((name.len() + value.len()) / 8)?;
                column.labels = column.labels.with(name, &value);
                column.drops_name &= name != METRIC_NAME;
            }
        }

        merge_equal_columns(columns)
    }

    /// Evaluates `scalar(vector)`.
    fn only_value(&mut self, vector: &Expr, grid: Grid) -> Result<Vec<Column>> {
        let input = self.columns(vector, grid)?;
        self.generate(grid, |step| {
            let all = input.iter().map(|column| column.values[step]);
            let mut values = all.filter(|value| is_present(*value));
            values.next().filter(|_| values.next().is_none()).unwrap_or(f64::NAN)
        })
    }

    fn sort(&mut self, call: &Call, is_descending: bool, grid: Grid) -> Result<Vec<Column>> {
        let mut columns = self.columns(&call.arguments[0], grid)?;
        if grid.count == 1 {
            columns.sort_by(|a, b| compare_nan_last(a.values[0], b.values[0], is_descending));
        } else {
            self.warn(
                "sort is ineffective for range queries since results are always ordered by labels",
                call.site.name,
            );
        }
        Ok(columns)
    }

    /// Only a selector keeps the times of its samples. Every other value has the time of its step.
    fn timestamp(&mut self, vector: &Expr, grid: Grid) -> Result<Vec<Column>> {
        let Expr::Selector(selector) = vector else {
            return self.map_values(vector, grid, |step, _| grid.time(step) as f64 / 1000.0);
        };
        let mut columns = self.select(selector, grid, |sample| sample.time as f64 / 1000.0)?;
        columns.iter_mut().for_each(|column| column.drops_name = true);
        Ok(columns)
    }
}
