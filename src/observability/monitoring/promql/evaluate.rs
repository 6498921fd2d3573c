//! Evaluates an expression at all of its steps, within limits on memory and time.
//!
//! An instant vector is a list of columns, and a scalar is one column without labels or gaps.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};

use super::expression::{Expr, Grouping, Range, RangeSource, Selector};
use super::plan::{Grid, LOOKBACK, Plan, RangeWindows};
use super::tokens::Position;
use super::{Error, Limits, Output, Query, Result, Value};
use crate::observability::monitoring::deadline::Deadline;
use crate::observability::monitoring::storage::{Labels, METRIC_NAME, STALE_NAN, Sample, Series};

/// The value of a column at a step where its series is absent. No arithmetic produces these bits.
pub(super) const ABSENT: f64 = STALE_NAN;
/// The memory of a column besides its values and labels, in values.
const COLUMN_OVERHEAD: usize = 12;
/// The number of values that are processed between two readings of the clock.
const WORK_PER_CLOCK_READING: usize = 20_000;
/// Maximum number of warnings, and of infos, as in Prometheus.
const ANNOTATIONS_MAX: usize = 10;

pub(super) fn is_present(value: f64) -> bool {
    value.to_bits() != ABSENT.to_bits()
}

/// Removes the labels that describe a metric, because an operation has changed its meaning.
pub(super) fn without_name(labels: &Labels) -> Labels {
    labels.filtered(|name| !matches!(name, METRIC_NAME | "__type__" | "__unit__"))
}

/// One series with a value, or [`ABSENT`], for each step.
#[derive(Debug)]
pub(super) struct Column {
    pub(super) labels: Labels,
    /// Whether the metric name is removed when the query ends.
    pub(super) drops_name: bool,
    pub(super) values: Vec<f64>,
}

impl Column {
    fn size(&self) -> usize {
        self.values.len() + self.labels.byte_len() / 8 + COLUMN_OVERHEAD
    }

    /// Replaces each value that is present. `change` also gets the index of the step.
    pub(super) fn update(&mut self, mut change: impl FnMut(usize, f64) -> f64) {
        for (index, value) in self.values.iter_mut().enumerate() {
            if is_present(*value) {
                *value = change(index, *value);
            }
        }
    }

    fn samples(&self, grid: Grid) -> impl Iterator<Item = Sample> {
        let samples = grid.times().zip(&self.values);
        samples
            .filter(|(_, value)| is_present(**value))
            .map(|(time, &value)| Sample { time, value })
    }
}

/// Splits columns by the labels that `grouping` includes, in the order of their first appearance.
pub(super) fn group_columns(
    columns: Vec<Column>,
    grouping: &Grouping,
) -> Vec<(Labels, Vec<Column>)> {
    let mut groups = Vec::new();
    let mut indexes = HashMap::new();
    for column in columns {
        let key = column.labels.filtered(|name| grouping.includes(name));
        let index = *indexes.entry(key).or_insert_with_key(|key: &Labels| {
            groups.push((key.clone(), Vec::new()));
            groups.len() - 1
        });
        groups[index].1.push(column);
    }
    groups
}

/// Joins columns with equal labels, which must not have a value at the same step.
pub(super) fn merge_equal_columns(columns: Vec<Column>) -> Result<Vec<Column>> {
    let mut merged = Vec::<Column>::new();
    let mut indexes = HashMap::new();
    for column in columns {
        match indexes.entry((column.labels.clone(), column.drops_name)) {
            Entry::Vacant(entry) => {
                entry.insert(merged.len());
                merged.push(column);
            }
            Entry::Occupied(entry) => {
                for (kept, value) in merged[*entry.get()].values.iter_mut().zip(column.values) {
                    if is_present(value) && is_present(std::mem::replace(kept, value)) {
                        let message = "vector cannot contain metrics with the same labelset";
                        return Err(Error::Execution(message.to_owned()));
                    }
                }
            }
        }
    }
    Ok(merged)
}

/// One series of a range vector, without stale markers.
pub(super) struct RangeSeries<'a> {
    pub(super) labels: &'a Labels,
    pub(super) drops_name: bool,
    pub(super) samples: &'a [Sample],
}

pub(super) struct Evaluator<'a> {
    pub(super) plan: &'a Plan<'a>,
    data: &'a [Vec<Series>],
    pub(super) limits: &'a Limits,
    /// The size of the columns that are in use, in values.
    held: usize,
    work_since_clock_reading: usize,
    warnings: BTreeSet<String>,
    infos: BTreeSet<String>,
}

pub(super) fn evaluate(
    query: &Query,
    plan: &Plan<'_>,
    data: &[Vec<Series>],
    limits: &Limits,
) -> Result<Output> {
    let mut evaluator = Evaluator {
        plan,
        data,
        limits,
        held: 0,
        work_since_clock_reading: WORK_PER_CLOCK_READING,
        warnings: BTreeSet::new(),
        infos: BTreeSet::new(),
    };

    let mut value = evaluator.result(query)?;
    if let Value::Matrix(series) = &mut value {
        series.retain(|series| !series.samples.is_empty());
        series.sort_by(|a, b| a.labels.cmp(&b.labels));
    }

    let Evaluator { warnings, infos, .. } = evaluator;
    Ok(Output {
        value,
        warnings: Vec::from_iter(warnings),
        infos: Vec::from_iter(infos),
        is_partial: false,
    })
}

fn to_matrix(columns: Vec<Column>, grid: Grid) -> Value {
    let series =
        |column: Column| Series { samples: column.samples(grid).collect(), labels: column.labels };
    Value::Matrix(columns.into_iter().map(series).collect())
}

impl<'a> Evaluator<'a> {
    fn result(&mut self, query: &Query) -> Result<Value> {
        let grid = self.plan.grid();
        match &query.root {
            Expr::Text(text) => Ok(Value::String(text.clone())),
            Expr::Range(range) => self.range_result(range, grid),
            root if grid.step > 0 => Ok(to_matrix(self.final_columns(root, grid)?, grid)),
            root if query.is_scalar => Ok(Value::Scalar(self.scalar(root, grid)?[0])),
            root => {
                let columns = self.final_columns(root, grid)?.into_iter();
                Ok(Value::Vector(columns.map(|column| (column.labels, column.values[0])).collect()))
            }
        }
    }

    fn range_result(&mut self, range: &Range, grid: Grid) -> Result<Value> {
        let windows = self.plan.windows(grid, range)?;
        if let RangeSource::Subquery { expr, step, .. } = &range.source {
            let inner = self.plan.subquery_grid(windows, step.as_ref())?;
            return Ok(to_matrix(self.final_columns(expr, inner)?, inner));
        }

        let RangeWindows { ends, length } = windows;
        let mut matrix = Vec::new();
        self.for_each_range_series(range, grid, &mut |evaluator, series| {
            let window = ends.start - length + 1..=ends.start;
            let samples = series.samples.iter().filter(|sample| window.contains(&sample.time));
            let samples: Vec<Sample> = samples.copied().collect();
            evaluator.reserve(samples.len())?;
            matrix.push(Series { labels: series.labels.clone(), samples });
            Ok(())
        })?;
        Ok(Value::Matrix(matrix))
    }

    fn final_columns(&mut self, expr: &Expr, grid: Grid) -> Result<Vec<Column>> {
        let mut columns = self.columns(expr, grid)?;
        for column in &mut columns {
            if std::mem::take(&mut column.drops_name) {
                column.labels = without_name(&column.labels);
            }
        }
        merge_equal_columns(columns)
    }

    /// Evaluates an instant vector or a scalar. Each column has at least one value.
    pub(super) fn columns(&mut self, expr: &Expr, grid: Grid) -> Result<Vec<Column>> {
        if grid.count == 0 {
            return Ok(Vec::new());
        }

        let held = self.held;
        let mut columns = match expr {
            Expr::Number(number) => self.generate(grid, |_| *number),
            Expr::Selector(selector) => self.select(selector, grid, |sample| sample.value),
            Expr::Negate(inner) => self.map_values(inner, grid, |_, value| -value),
            Expr::Binary(binary) => self.binary(binary, grid),
            Expr::Aggregate(aggregate) => self.aggregate(aggregate, grid),
            Expr::Call(call) => self.call(call, grid),
            Expr::Text(_) | Expr::Range(_) => {
                Err(Error::Execution("expected a scalar or an instant vector".to_owned()))
            }
        }?;

        columns.retain(|column| column.values.iter().any(|value| is_present(*value)));
        // The operands have been dropped, so only the result counts from here on.
        self.held = held;
        self.reserve(columns.iter().map(Column::size).sum())?;
        Ok(columns)
    }

    /// Returns the value of a scalar at each step.
    pub(super) fn scalar(&mut self, expr: &Expr, grid: Grid) -> Result<Vec<f64>> {
        let column = self.columns(expr, grid)?.pop();
        Ok(column.map_or_else(|| vec![f64::NAN; grid.count], |column| column.values))
    }

    /// Returns one column without labels, with a value for the index of each step.
    pub(super) fn generate(
        &mut self,
        grid: Grid,
        mut value: impl FnMut(usize) -> f64,
    ) -> Result<Vec<Column>> {
        let mut column = self.new_column(Labels::default(), false, grid)?;
        column.values.iter_mut().enumerate().for_each(|(index, slot)| *slot = value(index));
        Ok(vec![column])
    }

    /// Evaluates `expr`, changes each value and drops the metric names.
    pub(super) fn map_values(
        &mut self,
        expr: &Expr,
        grid: Grid,
        change: impl Fn(usize, f64) -> f64,
    ) -> Result<Vec<Column>> {
        let mut columns = self.columns(expr, grid)?;
        for column in &mut columns {
            column.drops_name = true;
            column.update(&change);
        }
        Ok(columns)
    }

    fn series(&self, selector: &Selector) -> Result<&'a [Series]> {
        let series = self.plan.data_index(selector).and_then(|index| self.data.get(index));
        let missing = || Error::Execution("the series of a selector were not fetched".to_owned());
        series.map(Vec::as_slice).ok_or_else(missing)
    }

    /// Evaluates an instant selector. `value` gets the newest sample at each step.
    pub(super) fn select(
        &mut self,
        selector: &Selector,
        grid: Grid,
        value: fn(Sample) -> f64,
    ) -> Result<Vec<Column>> {
        let ends = self.plan.shifted(grid, &selector.shift)?;
        let mut columns = Vec::new();
        for series in self.series(selector)? {
            let mut column = self.new_column(series.labels.clone(), false, grid)?;

            let mut samples = series.samples.iter().peekable();
            let mut newest = None;
            for (slot, end) in column.values.iter_mut().zip(ends.times()) {
                while let Some(sample) = samples.next_if(|sample| sample.time <= end) {
                    newest = Some(*sample);
                }
                let current = newest.filter(|new| new.time > end - LOOKBACK && !new.is_stale());
                *slot = current.map_or(ABSENT, value);
            }
            columns.push(column);
        }
        Ok(columns)
    }

    /// Calls `visit` with each series of a range vector, with its samples for all steps.
    pub(super) fn for_each_range_series(
        &mut self,
        range: &Range,
        grid: Grid,
        visit: &mut dyn FnMut(&mut Self, RangeSeries<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut samples = Vec::new();
        match &range.source {
            RangeSource::Selector(selector) => {
                for Series { labels, samples: all } in self.series(selector)? {
                    samples.clear();
                    samples.extend(all.iter().filter(|sample| !sample.is_stale()));
                    visit(self, RangeSeries { labels, drops_name: false, samples: &samples })?;
                }
            }
            RangeSource::Subquery { expr, step, .. } => {
                let inner =
                    self.plan.subquery_grid(self.plan.windows(grid, range)?, step.as_ref())?;
                let columns = self.columns(expr, inner)?;
                // A sample takes the space of two values.
                self.reserve(inner.count.saturating_mul(2))?;

                for column in columns {
                    samples.clear();
                    samples.extend(column.samples(inner));
                    let Column { labels, drops_name, .. } = column;
                    visit(self, RangeSeries { labels: &labels, drops_name, samples: &samples })?;
                }
            }
        }
        Ok(())
    }

    /// Returns a column that is absent at every step.
    pub(super) fn new_column(
        &mut self,
        labels: Labels,
        drops_name: bool,
        grid: Grid,
    ) -> Result<Column> {
        self.reserve(grid.count.saturating_add(labels.byte_len() / 8 + COLUMN_OVERHEAD))?;
        Ok(Column { labels, drops_name, values: vec![ABSENT; grid.count] })
    }

    /// Accounts for the memory of `values` until the current expression has been evaluated.
    pub(super) fn reserve(&mut self, values: usize) -> Result<()> {
        self.held = self.held.saturating_add(values);
        if self.held > self.limits.samples_max {
            return Err(Error::Execution(format!(
                "query processing would load too many samples into memory (more than {}): select \
                 fewer series, a shorter time or a longer step",
                self.limits.samples_max
            )));
        }
        self.count_work(values)
    }

    /// Accounts for the time that processing `values` takes.
    pub(super) fn count_work(&mut self, values: usize) -> Result<()> {
        self.work_since_clock_reading += values + 1;
        if self.work_since_clock_reading >= WORK_PER_CLOCK_READING {
            self.work_since_clock_reading = 0;
            if Deadline::at(self.limits.deadline).check().is_err() {
                return Err(Error::Timeout);
            }
        }
        Ok(())
    }

    pub(super) fn warn(&mut self, message: &str, position: Position) {
        if self.warnings.len() < ANNOTATIONS_MAX {
            self.warnings.insert(format!("PromQL warning: {message} ({position})"));
        }
    }

    pub(super) fn inform(&mut self, message: &str, position: Position) {
        if self.infos.len() < ANNOTATIONS_MAX {
            self.infos.insert(format!("PromQL info: {message} ({position})"));
        }
    }

    pub(super) fn warn_of_invalid_quantile(&mut self, quantiles: &[f64], position: Position) {
        if let Some(invalid) = quantiles.iter().find(|quantile| !(0.0..=1.0).contains(*quantile)) {
            let invalid = super::format_value(*invalid);
            self.warn(
                &format!("quantile value should be between 0 and 1, got {invalid}"),
                position,
            );
        }
    }
}
