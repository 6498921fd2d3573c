//! Finds the times at which the parts of a query are evaluated, and the samples that its selectors read.

use std::collections::HashMap;

use super::duration::DurationExpr;
use super::expression::{At, Expr, Range, RangeSource, Selector, Shift};
use super::{Error, Query, Result, Steps};
use crate::observability::monitoring::storage::{Matcher, Selection, Visibility, Windows};

/// How far an instant selector looks back for the newest sample.
pub(super) const LOOKBACK: i64 = 5 * 60_000;
/// The step of a subquery that names none: Prometheus' default evaluation interval.
const DEFAULT_SUBQUERY_STEP: i64 = 60_000;
/// Maximum number of different selections, each of which is sent to every node.
const SELECTIONS_MAX: usize = 128;
/// The bound on times and steps, which leaves room to add all durations of a query.
const TIME_MAX: i64 = i64::MAX / 8;

/// Evenly spaced times. With a step of 0 they are all equal, as under the `@` modifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Grid {
    pub(super) start: i64,
    pub(super) step: i64,
    pub(super) count: usize,
}

impl Grid {
    pub(super) fn time(self, index: usize) -> i64 {
        self.start + self.step * index as i64
    }

    pub(super) fn times(self) -> impl Iterator<Item = i64> {
        (0..self.count).map(move |index| self.time(index))
    }

    fn end(self) -> i64 {
        self.time(self.count.saturating_sub(1))
    }
}

/// The windows `(end - length, end]`, one for each of `ends`.
#[derive(Clone, Copy)]
pub(super) struct RangeWindows {
    pub(super) ends: Grid,
    pub(super) length: i64,
}

/// The samples of a selector in the windows `(end - length, end]`.
#[derive(PartialEq)]
struct Read<'a> {
    matchers: &'a [Matcher],
    ends: Grid,
    length: i64,
    is_last_only: bool,
}

impl Read<'_> {
    fn selection(&self, visibility: &Visibility) -> Selection {
        let Self { ends, length, is_last_only, .. } = *self;
        let step = if ends.step == 0 { length } else { ends.step };
        let windows = Windows { first_end: ends.start, step, length, last_only: is_last_only };

        Selection {
            start: ends.start - length + 1,
            end: ends.end(),
            matchers: self.matchers.to_vec(),
            visibility: visibility.clone(),
            windows: (is_last_only || step > length).then_some(windows),
        }
    }
}

pub(super) struct Plan<'a> {
    pub(super) steps: Steps,
    reads: Vec<Read<'a>>,
    /// The index in `reads`, by selector ID.
    read_indexes: HashMap<usize, usize>,
}

fn check_time(time: i64) -> Result<i64> {
    match (-TIME_MAX..=TIME_MAX).contains(&time) {
        true => Ok(time),
        false => Err(Error::Invalid("a timestamp or the step is out of range".to_owned())),
    }
}

impl<'a> Plan<'a> {
    pub(super) fn new(query: &'a Query, steps: Steps) -> Result<Self> {
        for time in [steps.start, steps.end, steps.step] {
            check_time(time)?;
        }
        if steps.step > 0 && !query.is_instant() {
            let kind = if matches!(query.root, Expr::Text(_)) { "string" } else { "range vector" };
            return Err(Error::Invalid(format!(
                "invalid expression type {kind:?} for range query, must be Scalar or instant Vector"
            )));
        }

        let mut plan = Self { steps, reads: Vec::new(), read_indexes: HashMap::new() };
        plan.visit(&query.root, plan.grid())?;
        Ok(plan)
    }

    /// Returns the times of the whole query.
    pub(super) fn grid(&self) -> Grid {
        let Steps { start, end, step } = self.steps;
        Grid { start, step, count: (end - start).checked_div(step).unwrap_or(0) as usize + 1 }
    }

    /// Returns the times at which a selector or subquery ends, when it is evaluated at `grid`.
    pub(super) fn shifted(&self, grid: Grid, shift: &Shift) -> Result<Grid> {
        let offset = shift.offset.as_ref().map_or(Ok(0), |offset| offset.millis(self.steps))?;
        let (start, step) = match shift.at {
            None => (grid.start, grid.step),
            Some(At::Start) => (self.steps.start, 0),
            Some(At::End) => (self.steps.end, 0),
            Some(At::Millis(time)) => (check_time(time)?, 0),
        };
        Ok(Grid { start: start - offset, step, count: grid.count })
    }

    pub(super) fn windows(&self, grid: Grid, range: &Range) -> Result<RangeWindows> {
        Ok(RangeWindows {
            ends: self.shifted(grid, range.shift())?,
            length: range.length.positive_millis(self.steps)?,
        })
    }

    /// Returns the multiples of a subquery's step from its first window to its last.
    pub(super) fn subquery_grid(
        &self,
        RangeWindows { ends, length }: RangeWindows,
        step: Option<&DurationExpr>,
    ) -> Result<Grid> {
        let step =
            step.map_or(Ok(DEFAULT_SUBQUERY_STEP), |step| step.positive_millis(self.steps))?;
        let first = (ends.start - length).div_euclid(step) + 1;
        let count = (ends.end().div_euclid(step) - first + 1).max(0);
        Ok(Grid { start: first * step, step, count: count as usize })
    }

    /// Returns the index of a selector's series in the data.
    pub(super) fn data_index(&self, selector: &Selector) -> Option<usize> {
        self.read_indexes.get(&selector.id).copied()
    }

    pub(super) fn selections(&self, visibility: &Visibility) -> Vec<Selection> {
        self.reads.iter().map(|read| read.selection(visibility)).collect()
    }

    fn visit(&mut self, expr: &'a Expr, grid: Grid) -> Result<()> {
        match expr {
            _ if grid.count == 0 => Ok(()),
            Expr::Number(_) | Expr::Text(_) => Ok(()),
            Expr::Selector(selector) => {
                let ends = self.shifted(grid, &selector.shift)?;
                self.add_read(selector, RangeWindows { ends, length: LOOKBACK }, true)
            }
            Expr::Range(range) => {
                let windows = self.windows(grid, range)?;
                match &range.source {
                    RangeSource::Selector(selector) => self.add_read(selector, windows, false),
                    RangeSource::Subquery { expr, step, .. } => {
                        self.visit(expr, self.subquery_grid(windows, step.as_ref())?)
                    }
                }
            }
            Expr::Negate(inner) => self.visit(inner, grid),
            Expr::Binary(binary) => self.visit_all([&binary.left, &binary.right], grid),
            Expr::Aggregate(aggregate) => {
                self.visit_all(aggregate.parameter.iter().chain([&aggregate.input]), grid)
            }
            Expr::Call(call) => self.visit_all(&call.arguments, grid),
        }
    }

    fn visit_all(&mut self, exprs: impl IntoIterator<Item = &'a Expr>, grid: Grid) -> Result<()> {
        for expr in exprs {
            self.visit(expr, grid)?;
        }
        Ok(())
    }

    fn add_read(
        &mut self,
        selector: &'a Selector,
        RangeWindows { ends, length }: RangeWindows,
        is_last_only: bool,
    ) -> Result<()> {
        let read = Read { matchers: &selector.matchers, ends, length, is_last_only };
        let index = self.reads.iter().position(|other| *other == read).unwrap_or_else(|| {
            self.reads.push(read);
            self.reads.len() - 1
        });
        if index == SELECTIONS_MAX {
            let message = format!("the query has more than {SELECTIONS_MAX} different selectors");
            return Err(Error::Invalid(message));
        }

        self.read_indexes.insert(selector.id, index);
        Ok(())
    }
}
