//! The addresses and ports at which the result of a firewall rule can change.
//!
//! Between two bounds, a rule treats all packets alike. One simulated packet then stands for all of them.

use std::collections::BTreeSet;

use super::packet::{MatchedRule, Packet};
use crate::stdx::net::ip::Family;

/// The part of a packet that a rule compares.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    Source,
    Destination,
    /// The destination port.
    Port,
}

impl Field {
    pub(super) const ALL: [Self; 3] = [Self::Source, Self::Destination, Self::Port];

    pub(super) fn bytes(self, family: Family) -> usize {
        if self == Self::Port { 2 } else { family.bytes() }
    }

    /// Returns all values that the field can have.
    pub(super) fn everything(self, family: Family) -> Span {
        Span { first: 0, last: u128::MAX >> (128 - 8 * self.bytes(family)) }
    }
}

/// Consecutive addresses or ports, including both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) first: u128,
    pub(super) last: u128,
}

impl Span {
    pub(super) fn contains(self, value: u128) -> bool {
        (self.first..=self.last).contains(&value)
    }

    /// Adds this span to the end of a sorted list, and merges it with an adjacent one.
    pub(super) fn append_to(self, spans: &mut Vec<Self>) {
        match spans.last_mut() {
            Some(previous) if previous.last + 1 == self.first => previous.last = self.last,
            _ => spans.push(self),
        }
    }
}

#[derive(Default)]
pub(super) struct Bounds {
    /// For each field, the values at which a span starts.
    starts: [BTreeSet<u128>; 3],
    /// Whether the rule looks at the input interface.
    pub(super) names_link: bool,
}

impl Bounds {
    /// Records that the rule may treat `first..=last` differently from the values around them.
    pub(super) fn add(&mut self, field: Field, first: u128, last: u128) {
        let starts = &mut self.starts[field as usize];
        starts.insert(first);
        starts.extend(last.checked_add(1));
    }

    /// Divides all values of a field into the spans that the rule treats alike.
    pub(super) fn spans(&self, field: Field, family: Family) -> Vec<Span> {
        let last = field.everything(family).last;
        let mut spans = Vec::new();
        let mut first = 0;

        for &start in self.starts[field as usize].range(1..=last) {
            spans.push(Span { first, last: start - 1 });
            first = start;
        }
        spans.push(Span { first, last });
        spans
    }
}

/// Runs one rule for a packet.
pub(super) type Matcher<'a> = Box<dyn Fn(&Packet) -> Option<MatchedRule> + 'a>;

/// A rule of any kind of firewall.
pub(super) struct Rule<'a> {
    pub(super) bounds: Bounds,
    pub(super) run: Matcher<'a>,
}
