//! Reductions of a non-empty list of values, for aggregations and the `_over_time` functions.

use std::cmp::Ordering;

/// A sum that compensates for rounding errors (Neumaier's algorithm).
#[derive(Clone, Copy, Default)]
pub(super) struct Sum {
    rounded: f64,
    error: f64,
}

impl Sum {
    pub(super) fn add(&mut self, value: f64) {
        let next = self.rounded + value;
        let (large, small) = match self.rounded.abs() >= value.abs() {
            true => (self.rounded, value),
            false => (value, self.rounded),
        };
        self.error = if next.is_infinite() { 0.0 } else { self.error + ((large - next) + small) };
        self.rounded = next;
    }

    pub(super) fn total(self) -> f64 {
        self.rounded + self.error
    }
}

pub(super) fn sum_of(values: impl Iterator<Item = f64>) -> f64 {
    let mut sum = Sum::default();
    values.for_each(|value| sum.add(value));
    sum.total()
}

/// Returns the reduction with the name of an aggregation operator.
pub(super) fn reduction(name: &str) -> Option<fn(&[f64]) -> f64> {
    Some(match name {
        "sum" => |values| sum_of(values.iter().copied()),
        "avg" => mean,
        "count" => |values| values.len() as f64,
        // These give NaN only if all values are NaN.
        "min" => |values| values.iter().copied().fold(f64::NAN, f64::min),
        "max" => |values| values.iter().copied().fold(f64::NAN, f64::max),
        "stdvar" => variance,
        "stddev" => |values| variance(values).sqrt(),
        "group" | "present" => |_| 1.0,
        _ => return None,
    })
}

fn mean(values: &[f64]) -> f64 {
    let sum = sum_of(values.iter().copied());
    let count = values.len() as f64;
    if sum.is_finite() {
        return sum / count;
    }

    // The sum may have overflowed. Scaling by a power of two does not round.
    let scale = values.len().next_power_of_two() as f64;
    sum_of(values.iter().map(|value| value / scale)) / count * scale
}

/// The population variance (Welford's algorithm).
fn variance(values: &[f64]) -> f64 {
    let mut mean = Sum::default();
    let mut squares = Sum::default();
    for (index, value) in values.iter().enumerate() {
        let deviation = value - mean.total();
        mean.add(deviation / (index + 1) as f64);
        squares.add(deviation * (value - mean.total()));
    }
    squares.total() / values.len() as f64
}

/// Returns the result for a quantile that is not between 0 and 1.
pub(super) fn out_of_range_quantile(quantile: f64) -> Option<f64> {
    (!(0.0..=1.0).contains(&quantile)).then_some(quantile * f64::INFINITY)
}

/// Interpolates between the two nearest values. NaN is the smallest value.
pub(super) fn quantile(quantile: f64, values: &mut [f64]) -> f64 {
    if let Some(result) = out_of_range_quantile(quantile) {
        return result;
    }

    values.sort_unstable_by(|a, b| compare_nan_last(*b, *a, true));
    let rank = quantile * (values.len() - 1) as f64;
    let lower = rank as usize;
    let weight = rank.fract();
    values[lower] * (1.0 - weight) + values[(lower + 1).min(values.len() - 1)] * weight
}

/// Orders values for `sort` and `topk`. NaN comes last in both directions.
pub(super) fn compare_nan_last(a: f64, b: f64, is_descending: bool) -> Ordering {
    let order = if is_descending { b.partial_cmp(&a) } else { a.partial_cmp(&b) };
    order.unwrap_or_else(|| a.is_nan().cmp(&b.is_nan()))
}
