//! The tree of a query, after parsing and type checking.

use std::sync::Arc;

use super::aggregations::Aggregator;
use super::duration::DurationExpr;
use super::functions::Function;
use super::operators::Operation;
use super::tokens::{CallSite, Position};
use crate::observability::monitoring::storage::{METRIC_NAME, Matcher};
use crate::stdx::regex::Regex;

#[derive(Debug)]
pub(super) enum Expr {
    Number(f64),
    Text(String),
    Selector(Selector),
    Range(Box<Range>),
    Negate(Box<Expr>),
    Binary(Box<Binary>),
    Aggregate(Box<Aggregate>),
    Call(Box<Call>),
}

#[derive(Debug)]
pub(super) struct Selector {
    /// Identifies the selector within its query.
    pub(super) id: usize,
    pub(super) matchers: Vec<Matcher>,
    pub(super) shift: Shift,
}

/// The `@` and `offset` modifiers.
#[derive(Debug, Default)]
pub(super) struct Shift {
    pub(super) at: Option<At>,
    pub(super) offset: Option<DurationExpr>,
}

impl Shift {
    pub(super) fn is_none(&self) -> bool {
        self.at.is_none() && self.offset.is_none()
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum At {
    Start,
    End,
    Millis(i64),
}

/// A range vector.
#[derive(Debug)]
pub(super) struct Range {
    pub(super) length: DurationExpr,
    pub(super) source: RangeSource,
}

#[derive(Debug)]
pub(super) enum RangeSource {
    Selector(Selector),
    Subquery { expr: Expr, step: Option<DurationExpr>, shift: Shift },
}

impl Range {
    pub(super) fn shift(&self) -> &Shift {
        match &self.source {
            RangeSource::Selector(Selector { shift, .. }) | RangeSource::Subquery { shift, .. } => {
                shift
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct Binary {
    pub(super) operation: Operation,
    pub(super) left: Expr,
    pub(super) right: Expr,
    pub(super) is_left_scalar: bool,
    pub(super) is_right_scalar: bool,
    /// Whether a comparison has the `bool` modifier.
    pub(super) returns_bool: bool,
    pub(super) matching: Grouping,
    pub(super) cardinality: Cardinality,
    /// The labels that `group_left` or `group_right` copies from the "one" side.
    pub(super) included: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cardinality {
    OneToOne,
    ManyToOne,
    OneToMany,
}

/// The labels that put series in the same group. They are sorted, because a query may name thousands.
#[derive(Debug)]
pub(super) enum Grouping {
    /// `by` or `on`.
    Only(Vec<String>),
    /// `without` or `ignoring`, which also leave out the metric name.
    Except(Vec<String>),
}

impl Grouping {
    pub(super) fn includes(&self, label: &str) -> bool {
        match self {
            Self::Only(names) => contains(names, label),
            Self::Except(names) => label != METRIC_NAME && !contains(names, label),
        }
    }
}

fn contains(sorted: &[String], label: &str) -> bool {
    sorted.binary_search_by(|name| name.as_str().cmp(label)).is_ok()
}

#[derive(Debug)]
pub(super) struct Aggregate {
    pub(super) aggregator: Aggregator,
    pub(super) parameter: Option<Expr>,
    pub(super) input: Expr,
    pub(super) grouping: Grouping,
    pub(super) parameter_position: Position,
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) function: Function,
    pub(super) arguments: Vec<Expr>,
    /// The compiled last argument of `label_replace`.
    pub(super) regex: Option<Arc<Regex>>,
    pub(super) site: CallSite,
}

impl Expr {
    /// Returns the value of a string. Only a literal has that type.
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Text(text) => text,
            _ => "",
        }
    }
}
