//! Functions of range vectors, such as `rate` and `max_over_time`.

use super::evaluate::{ABSENT, Column, Evaluator, RangeSeries, is_present};
use super::expression::{Call, Expr};
use super::plan::{Grid, RangeWindows};
use super::statistics::{quantile, reduction, sum_of};
use super::{Error, Result};
use crate::observability::monitoring::storage::Sample;

/// A gap at the edge of a window that is this much longer than the mean interval between its samples means
/// that the series starts or ends in the window.
const EDGE_GAP_FACTOR: f64 = 1.1;
const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_sum", "_count", "_bucket"];

#[derive(Clone, Copy, Debug)]
pub(super) enum RangeFunction {
    Reduce(fn(&[f64]) -> f64),
    Quantile,
    First,
    Last,
    Changes,
    Resets,
    Delta,
    Increase,
    Rate,
    InstantDelta,
    InstantRate,
    Derivative,
    PredictLinear,
}

/// The samples in `(end - length, end]`, of which there is at least one.
struct Window<'a> {
    samples: &'a [Sample],
    end: i64,
    length: i64,
    /// The time of the step, which differs from `end` under `offset` and `@`.
    step_time: i64,
    /// The value of the function's scalar argument, if it has one.
    scalar: f64,
}

fn seconds(millis: i64) -> f64 {
    millis as f64 / 1000.0
}

impl RangeFunction {
    pub(super) fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "changes" => Self::Changes,
            "delta" => Self::Delta,
            "deriv" => Self::Derivative,
            "first_over_time" => Self::First,
            "idelta" => Self::InstantDelta,
            "increase" => Self::Increase,
            "irate" => Self::InstantRate,
            "last_over_time" => Self::Last,
            "predict_linear" => Self::PredictLinear,
            "quantile_over_time" => Self::Quantile,
            "rate" => Self::Rate,
            "resets" => Self::Resets,
            _ => Self::Reduce(reduction(name.strip_suffix("_over_time")?)?),
        })
    }

    fn apply(self, window: &Window<'_>, buffer: &mut Vec<f64>) -> f64 {
        let samples = window.samples;
        let first = samples[0];
        let last = samples[samples.len() - 1];
        let pairs = samples.windows(2).map(|pair| (pair[0].value, pair[1].value));

        if matches!(self, Self::Reduce(_) | Self::Quantile) {
            buffer.clear();
            buffer.extend(samples.iter().map(|sample| sample.value));
        }

        match self {
            Self::Reduce(reduce) => reduce(buffer),
            Self::Quantile => quantile(window.scalar, buffer),
            Self::First => first.value,
            Self::Last => last.value,
            Self::Changes => {
                pairs.filter(|(a, b)| a != b && !(a.is_nan() && b.is_nan())).count() as f64
            }
            Self::Resets => pairs.filter(|(a, b)| b < a).count() as f64,
            _ if samples.len() < 2 => ABSENT,
            Self::Delta => window.extrapolated_change(false, 1.0),
            Self::Increase => window.extrapolated_change(true, 1.0),
            Self::Rate => window.extrapolated_change(true, seconds(window.length)),
            Self::InstantDelta => last.value - samples[samples.len() - 2].value,
            Self::InstantRate => {
                let previous = samples[samples.len() - 2];
                let base = if last.value < previous.value { 0.0 } else { previous.value };
                (last.value - base) / seconds(last.time - previous.time)
            }
            Self::Derivative => fit_line(samples, first.time).slope,
            Self::PredictLinear => {
                let line = fit_line(samples, window.step_time);
                line.slope * window.scalar + line.at_origin
            }
        }
    }
}

impl Window<'_> {
    /// Returns the change over the whole window divided by `divisor`, from at least two samples.
    fn extrapolated_change(&self, is_counter: bool, divisor: f64) -> f64 {
        let first = self.samples[0];
        let last = self.samples[self.samples.len() - 1];
        let mut change = last.value - first.value;
        if is_counter {
            let resets = self.samples.windows(2).filter(|pair| pair[1].value < pair[0].value);
            change = resets.fold(change, |change, pair| change + pair[0].value);
        }

        // Many counters stand still, and extrapolation takes several divisions.
        if change == 0.0 {
            return change;
        }

        let covered = seconds(last.time - first.time);
        let interval = covered / (self.samples.len() - 1) as f64;
        let extension = |gap: i64| match seconds(gap) {
            gap if gap >= interval * EDGE_GAP_FACTOR => interval / 2.0,
            gap => gap,
        };

        let mut before = extension(first.time - (self.end - self.length));
        if is_counter && change > 0.0 && first.value >= 0.0 {
            // A counter was never below zero.
            before = before.min(covered * (first.value / change));
        }

        change * ((covered + before + extension(self.end - last.time)) / covered / divisor)
    }
}

struct Line {
    /// Per second.
    slope: f64,
    at_origin: f64,
}

/// Returns the least-squares line, with its value at the time `origin`.
fn fit_line(samples: &[Sample], origin: i64) -> Line {
    let first = samples[0].value;
    if first.is_finite() && samples.iter().all(|sample| sample.value == first) {
        return Line { slope: 0.0, at_origin: first };
    }

    let points = || samples.iter().map(|sample| (seconds(sample.time - origin), sample.value));
    let count = samples.len() as f64;
    let mean_x = sum_of(points().map(|(x, _)| x)) / count;
    let mean_y = sum_of(points().map(|(_, y)| y)) / count;

    let covariance = sum_of(points().map(|(x, y)| (x - mean_x) * (y - mean_y)));
    let slope = covariance / sum_of(points().map(|(x, _)| (x - mean_x).powi(2)));
    Line { slope, at_origin: mean_y - slope * mean_x }
}

impl Evaluator<'_> {
    pub(super) fn over_range(
        &mut self,
        call: &Call,
        function: RangeFunction,
        grid: Grid,
    ) -> Result<Vec<Column>> {
        let (range, scalars) = match &call.arguments[..] {
            [Expr::Range(range)] => (range, Vec::new()),
            [Expr::Range(range), scalar] | [scalar, Expr::Range(range)] => {
                (range, self.scalar(scalar, grid)?)
            }
            _ => return Err(Error::Execution("expected a range vector".to_owned())),
        };
        let RangeWindows { ends, length } = self.plan.windows(grid, range)?;
        let keeps_name = matches!(function, RangeFunction::First | RangeFunction::Last);

        let mut output = Vec::new();
        let mut buffer = Vec::new();
        self.for_each_range_series(range, grid, &mut |evaluator, series| {
            let RangeSeries { labels, drops_name, samples: all } = series;
            let mut column =
                evaluator.new_column(labels.clone(), drops_name || !keeps_name, grid)?;

            let mut from = 0;
            let mut to = 0;
            for (step, slot) in column.values.iter_mut().enumerate() {
                let end = ends.time(step);
                to += all[to..].iter().take_while(|sample| sample.time <= end).count();
                from += all[from..to].iter().take_while(|old| old.time <= end - length).count();
                if from < to {
                    evaluator.count_work(to - from)?;
                    let samples = &all[from..to];
                    let step_time = grid.time(step);
                    let scalar = scalars.get(step).copied().unwrap_or_default();
                    let window = Window { samples, end, length, step_time, scalar };
                    *slot = function.apply(&window, &mut buffer);
                }
            }

            if column.values.iter().any(|value| is_present(*value)) {
                output.push(column);
            }
            Ok(())
        })?;

        match function {
            RangeFunction::Quantile if !output.is_empty() => {
                self.warn_of_invalid_quantile(&scalars, call.site.argument(0));
            }
            RangeFunction::Rate | RangeFunction::Increase => self.inform_of_gauges(call, &output),
            _ => {}
        }
        Ok(output)
    }

    fn inform_of_gauges(&mut self, call: &Call, columns: &[Column]) {
        let mut names: Vec<&str> =
            columns.iter().map(|column| column.labels.metric_name()).collect();
        names.dedup();
        for name in names {
            if !name.is_empty() && !COUNTER_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
                let message = format!(
                    "metric might not be a counter, name does not end in \
                     _total/_sum/_count/_bucket: {name:?}"
                );
                self.inform(&message, call.site.argument(0));
            }
        }
    }
}
