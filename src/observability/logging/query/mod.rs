//! The query language of log search (docs/reference/logs.md).
//!
//! A query is evaluated in three steps. Its [terms](Query::terms) select the blocks and rows
//! that may have a match. In each block it is [reduced](Query::for_stream) by the fields of each
//! stream. What remains is tested against the entries.

mod error;
mod line;
mod parse;
mod pattern;
#[cfg(test)]
mod tests;
pub(crate) mod text;

use std::collections::BTreeSet;

use error::QueryError;
pub(crate) use line::Line;
use line::{MessageField, ValueTest};
use pattern::Pattern;
use text::Term;

use crate::observability::logging::entry::{Fields, Level};

/// Maximum number of alternative values that are looked up in the index.
const INDEXED_VALUES_MAX: usize = 32;

/// A Boolean expression. An empty `All` is true, and an empty `Any` is false.
#[derive(Clone, Debug)]
pub(crate) enum Expression<T> {
    Leaf(T),
    Not(Box<Self>),
    All(Vec<Self>),
    Any(Vec<Self>),
}

impl<T> Expression<T> {
    fn constant(value: bool) -> Self {
        if value { Self::All(Vec::new()) } else { Self::Any(Vec::new()) }
    }

    fn as_constant(&self) -> Option<bool> {
        match self {
            Self::All(parts) if parts.is_empty() => Some(true),
            Self::Any(parts) if parts.is_empty() => Some(false),
            _ => None,
        }
    }

    /// Builds an `All` or an `Any` without constant parts.
    fn combine(is_all: bool, parts: impl IntoIterator<Item = Self>) -> Self {
        let mut kept = Vec::new();
        for part in parts {
            match part.as_constant() {
                Some(value) if value != is_all => return part,
                Some(_) => {}
                None => kept.push(part),
            }
        }
        match (kept.len(), is_all) {
            (1, _) => kept.remove(0),
            (_, true) => Self::All(kept),
            (_, false) => Self::Any(kept),
        }
    }

    fn negated(self) -> Self {
        match self.as_constant() {
            Some(value) => Self::constant(!value),
            None => Self::Not(Box::new(self)),
        }
    }

    /// Replaces each leaf with an expression, and each negation with what `negate` makes of its operand.
    fn map<'a, U>(
        &'a self,
        leaf: &impl Fn(&'a T) -> Expression<U>,
        negate: fn(Expression<U>) -> Expression<U>,
    ) -> Expression<U> {
        match self {
            Self::Leaf(value) => leaf(value),
            Self::Not(operand) => negate(operand.map(leaf, negate)),
            Self::All(parts) | Self::Any(parts) => {
                let mapped = parts.iter().map(|part| part.map(leaf, negate));
                Expression::combine(matches!(self, Self::All(_)), mapped)
            }
        }
    }

    fn evaluate(&self, leaf: &mut impl FnMut(&T) -> bool) -> bool {
        match self {
            Self::Leaf(value) => leaf(value),
            Self::Not(operand) => !operand.evaluate(leaf),
            Self::All(parts) => parts.iter().all(|part| part.evaluate(leaf)),
            Self::Any(parts) => parts.iter().any(|part| part.evaluate(leaf)),
        }
    }

    /// Calls `visit` with each leaf, and whether it is negated.
    fn for_each_leaf(&self, is_negated: bool, visit: &mut impl FnMut(&T, bool)) {
        match self {
            Self::Leaf(value) => visit(value, is_negated),
            Self::Not(operand) => operand.for_each_leaf(!is_negated, visit),
            Self::All(parts) | Self::Any(parts) => {
                parts.iter().for_each(|part| part.for_each_leaf(is_negated, visit));
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Condition {
    /// The stream has a field whose value passes the test.
    Field(String, ValueTest),
    /// The stream has a field with exactly one of these values.
    FieldIn(&'static str, BTreeSet<String>),
    Entry(EntryCondition),
}

#[derive(Clone, Debug)]
enum EntryCondition {
    Level(Level),
    Text(Pattern),
    MessageField(MessageField),
}

impl Condition {
    fn terms(&self) -> Expression<Term> {
        let all =
            |terms: Vec<Term>| Expression::combine(true, terms.into_iter().map(Expression::Leaf));
        match self {
            Self::Field(name, ValueTest::Pattern(pattern)) => {
                all(Vec::from_iter(pattern.literal().map(|value| text::field_term(name, value))))
            }
            Self::FieldIn(name, values) if values.len() <= INDEXED_VALUES_MAX => {
                let terms = values.iter().map(|value| text::field_term(name, value));
                Expression::combine(false, terms.map(Expression::Leaf))
            }
            Self::Field(..) | Self::FieldIn(..) => Expression::constant(true),
            Self::Entry(EntryCondition::Level(level)) => all(vec![text::level_term(*level)]),
            Self::Entry(EntryCondition::Text(pattern)) => all(pattern.terms()),
            Self::Entry(EntryCondition::MessageField(field)) => {
                let mut terms = match &field.test {
                    ValueTest::Pattern(pattern) => pattern.terms(),
                    ValueTest::Compare { .. } => Vec::new(),
                };
                terms.extend(Pattern::phrase(&field.path).terms());
                all(terms)
            }
        }
    }
}

/// A parsed query.
#[derive(Clone, Debug)]
pub(crate) struct Query(Expression<Condition>);

impl Query {
    pub(crate) fn parse(text: &str) -> Result<Self, QueryError> {
        parse::parse(text).map(Self)
    }

    pub(crate) fn everything() -> Self {
        Self(Expression::constant(true))
    }

    /// Matches the streams whose field `name` has one of `values`.
    pub(crate) fn field_in(name: &'static str, values: BTreeSet<String>) -> Self {
        match values.is_empty() {
            true => Self(Expression::constant(false)),
            false => Self(Expression::Leaf(Condition::FieldIn(name, values))),
        }
    }

    pub(crate) fn field_is(name: &'static str, value: &str) -> Self {
        Self::field_in(name, BTreeSet::from([value.to_owned()]))
    }

    pub(crate) fn and(self, other: Self) -> Self {
        Self(Expression::combine(true, [self.0, other.0]))
    }

    pub(crate) fn or(self, other: Self) -> Self {
        Self(Expression::combine(false, [self.0, other.0]))
    }

    pub(crate) fn matches_everything(&self) -> bool {
        self.0.as_constant() == Some(true)
    }

    /// Returns a condition on terms, without `Not`, that every match meets with the terms of its
    /// own message, level and stream.
    pub(crate) fn terms(&self) -> Expression<Term> {
        self.0.map(&Condition::terms, |_| Expression::constant(true))
    }

    /// Returns what remains to be tested for the entries of a stream with these fields.
    pub(crate) fn for_stream(&self, fields: &Fields) -> StreamQuery<'_> {
        StreamQuery(self.0.map(
            &|condition| match condition {
                Condition::Field(name, test) => {
                    Expression::constant(field_matches(fields, name, test))
                }
                Condition::FieldIn(name, values) => {
                    Expression::constant(fields.get(name).is_some_and(|it| values.contains(it)))
                }
                Condition::Entry(condition) => Expression::Leaf(condition),
            },
            Expression::negated,
        ))
    }

    /// Returns the lower-case texts that a client should mark in the results.
    pub(crate) fn highlights(&self) -> BTreeSet<String> {
        let mut texts = BTreeSet::new();
        self.0.for_each_leaf(false, &mut |condition, is_negated| match condition {
            Condition::Entry(
                EntryCondition::Text(pattern)
                | EntryCondition::MessageField(MessageField {
                    test: ValueTest::Pattern(pattern),
                    ..
                }),
            ) if !is_negated => texts.extend(pattern.fixed_texts().map(str::to_owned)),
            _ => {}
        });
        texts
    }
}

/// Whether a stream has a field that passes a test.
fn field_matches(fields: &Fields, name: &str, test: &ValueTest) -> bool {
    fields.get(name).is_some_and(|value| test.matches_whole(&text::lower_case(value)))
}

/// A query for the entries of one stream.
pub(crate) struct StreamQuery<'a>(Expression<&'a EntryCondition>);

impl StreamQuery<'_> {
    pub(crate) fn matches_nothing(&self) -> bool {
        self.0.as_constant() == Some(false)
    }

    pub(crate) fn needs_messages(&self) -> bool {
        let mut is_needed = false;
        self.0.for_each_leaf(false, &mut |condition, _| {
            is_needed |= !matches!(condition, EntryCondition::Level(_));
        });
        is_needed
    }

    pub(crate) fn matches(&self, level: Level, line: &mut Line<'_>) -> bool {
        self.0.evaluate(&mut |condition| match condition {
            EntryCondition::Level(wanted) => level == *wanted,
            EntryCondition::Text(pattern) => pattern.occurs_in(line.normalized()),
            EntryCondition::MessageField(field) => field.matches(line),
        })
    }
}
