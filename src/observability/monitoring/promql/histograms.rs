//! `histogram_quantile` and `histogram_fraction` on classic histograms, which have one series per bucket.

use std::collections::BTreeMap;

use super::Result;
use super::evaluate::{Column, Evaluator, is_present};
use super::expression::Call;
use super::plan::Grid;
use super::statistics::out_of_range_quantile;
use crate::observability::monitoring::storage::Labels;

const BUCKET_LABEL: &str = "le";
/// A relative difference between two buckets' counts that is taken as a rounding error.
const COUNT_TOLERANCE: f64 = 1e-12;

#[derive(Clone, Copy)]
struct Bucket {
    upper_bound: f64,
    /// The number of observations up to the bound.
    count: f64,
}

/// Raises counts that are below an earlier one. Returns whether any was by more than rounding.
fn make_monotonic(buckets: &mut [Bucket]) -> bool {
    let mut highest = buckets[0].count;
    let mut was_forced = false;
    for Bucket { count, .. } in buckets {
        if (*count - highest).abs() / (count.abs() + highest.abs()) < COUNT_TOLERANCE {
            *count = highest;
        } else if *count < highest {
            *count = highest;
            was_forced = true;
        }
        highest = *count;
    }
    was_forced
}

/// Returns the number of observations, unless the histogram is empty or lacks its `+Inf` bucket.
fn observations(buckets: &[Bucket]) -> Option<f64> {
    let last = buckets.last()?;
    (last.upper_bound == f64::INFINITY && last.count != 0.0).then_some(last.count)
}

/// Assumes that observations are spread evenly in a bucket, and that the first starts at zero.
fn bucket_quantile(quantile: f64, buckets: &[Bucket]) -> f64 {
    let Some(total) = observations(buckets) else { return f64::NAN };
    let [finite @ .., highest, _] = buckets else { return f64::NAN };

    let rank = quantile * total;
    let Some(index) = buckets[..=finite.len()].iter().position(|bucket| bucket.count >= rank)
    else {
        return highest.upper_bound;
    };

    let bucket = buckets[index];
    let below = match index.checked_sub(1) {
        Some(below) => buckets[below],
        None if bucket.upper_bound <= 0.0 => return bucket.upper_bound,
        None => Bucket { upper_bound: 0.0, count: 0.0 },
    };

    let share = (rank - below.count) / (bucket.count - below.count);
    below.upper_bound + (bucket.upper_bound - below.upper_bound) * share
}

/// Estimates the number of observations up to `value`.
fn rank_of(value: f64, buckets: &[Bucket]) -> f64 {
    let lowest = if buckets[0].upper_bound <= 0.0 { f64::NEG_INFINITY } else { 0.0 };
    let mut below = Bucket { upper_bound: lowest, count: 0.0 };
    for bucket in buckets {
        if value <= below.upper_bound {
            break;
        }
        if value < bucket.upper_bound {
            if below.upper_bound == f64::NEG_INFINITY {
                return bucket.count;
            }
            let share = (value - below.upper_bound) / (bucket.upper_bound - below.upper_bound);
            return below.count + (bucket.count - below.count) * share;
        }
        below = *bucket;
    }
    below.count
}

fn bucket_fraction(lower: f64, upper: f64, buckets: &[Bucket]) -> f64 {
    match observations(buckets) {
        Some(_) if lower >= upper => 0.0,
        Some(total) if !lower.is_nan() && !upper.is_nan() => {
            (rank_of(upper, buckets).min(total) - rank_of(lower, buckets).min(total)) / total
        }
        _ => f64::NAN,
    }
}

fn for_metric(labels: &Labels) -> String {
    match labels.metric_name() {
        "" => String::new(),
        name => format!(" for metric name {name:?}"),
    }
}

impl Evaluator<'_> {
    pub(super) fn histogram_quantile(&mut self, call: &Call, grid: Grid) -> Result<Vec<Column>> {
        let quantiles = self.scalar(&call.arguments[0], grid)?;
        self.warn_of_invalid_quantile(&quantiles, call.site.argument(0));

        let mut repaired = None;
        let output = self.map_histograms(call, grid, &mut |labels, step, buckets| {
            out_of_range_quantile(quantiles[step]).unwrap_or_else(|| {
                let is_complete = buckets[buckets.len() - 1].upper_bound == f64::INFINITY;
                if is_complete && make_monotonic(buckets) {
                    repaired = Some(labels.clone());
                }
                bucket_quantile(quantiles[step], buckets)
            })
        })?;

        if let Some(labels) = repaired {
            let message = format!(
                "input to histogram_quantile needed to be fixed for monotonicity (see \
                 https://prometheus.io/docs/prometheus/latest/querying/functions/#histogram_quantile){}",
                for_metric(&labels)
            );
            self.inform(&message, call.site.argument(1));
        }

        Ok(output)
    }

    pub(super) fn histogram_fraction(&mut self, call: &Call, grid: Grid) -> Result<Vec<Column>> {
        let lower = self.scalar(&call.arguments[0], grid)?;
        let upper = self.scalar(&call.arguments[1], grid)?;
        self.map_histograms(call, grid, &mut |_, step, buckets| {
            bucket_fraction(lower[step], upper[step], buckets)
        })
    }

    /// Computes a value from each histogram in the last argument, at each step where it has a bucket. The
    /// buckets have ascending, distinct bounds.
    fn map_histograms(
        &mut self,
        call: &Call,
        grid: Grid,
        compute: &mut dyn FnMut(&Labels, usize, &mut [Bucket]) -> f64,
    ) -> Result<Vec<Column>> {
        let argument = call.arguments.len() - 1;
        let mut histograms: BTreeMap<Labels, Vec<(f64, Vec<f64>)>> = BTreeMap::new();
        for Column { labels, values, .. } in self.columns(&call.arguments[argument], grid)? {
            let text = labels.value(BUCKET_LABEL);
            if let Ok(bound) = text.parse() {
                histograms.entry(labels.without(BUCKET_LABEL)).or_default().push((bound, values));
            } else {
                let message = format!(
                    "bucket label \"le\" is missing or has a malformed value of {text:?}{}",
                    for_metric(&labels)
                );
                self.warn(&message, call.site.argument(argument));
            }
        }

        let mut output = Vec::new();
        let mut buckets = Vec::<Bucket>::new();
        for (labels, mut series) in histograms {
            series.sort_by(|a, b| a.0.total_cmp(&b.0));
            let mut column = self.new_column(labels.clone(), true, grid)?;

            for (step, slot) in column.values.iter_mut().enumerate() {
                self.count_work(series.len())?;
                buckets.clear();
                for (bound, counts) in series.iter().filter(|(_, counts)| is_present(counts[step]))
                {
                    match buckets.last_mut() {
                        Some(last) if last.upper_bound == *bound => last.count += counts[step],
                        _ => buckets.push(Bucket { upper_bound: *bound, count: counts[step] }),
                    }
                }

                if !buckets.is_empty() {
                    *slot = compute(&labels, step, &mut buckets);
                }
            }
            output.push(column);
        }
        Ok(output)
    }
}
