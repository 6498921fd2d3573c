//! Estimates from a syntax tree what compiling and using a regular expression costs.
//!
//! The tree is linear in the pattern. Everything after it can be thousands of times larger.

use regex_syntax::ast::{
    Ast, ClassSet, ClassSetItem, Flag, Flags, GroupKind, RepetitionKind, RepetitionRange,
};

/// The size of one state in the forward and the reverse automaton together.
const STATE_BYTES: usize = 64;
/// The states of `.` or a negated class, which match UTF-8 sequences of every length.
const ANY_CHARACTER_STATES: usize = 16;
/// The states of the largest Unicode classes, such as `\pL`.
const UNICODE_CLASS_STATES: usize = 800;
/// The cost of making a class that spans Unicode case-insensitive, which visits each code point. That
/// takes about as long as compiling this many bytes.
const FOLD_ALL_COST: usize = char::MAX as usize;

/// Upper estimates for one expression.
#[derive(Debug, Default)]
pub(super) struct Cost {
    /// The size of the automata.
    pub bytes: usize,
    /// The work of case folding, which keeps no memory, as a number of bytes that take as long to compile.
    pub folding: usize,
    pub groups: usize,
}

pub(super) fn estimate(ast: &Ast, is_case_insensitive: bool) -> Cost {
    let mut walk = Walk { cost: Cost::default(), folds_case: is_case_insensitive };
    let states = walk.count_states(ast);

    Cost { bytes: states.saturating_mul(STATE_BYTES), ..walk.cost }
}

/// The parser limits the depth of the tree, and so of this recursion.
struct Walk {
    cost: Cost,
    /// Once set it stays set, which can only overestimate.
    folds_case: bool,
}

impl Walk {
    fn count_states(&mut self, ast: &Ast) -> usize {
        match ast {
            Ast::Empty(_) | Ast::Assertion(_) => 1,
            Ast::Flags(set) => {
                self.note_flags(&set.flags);
                1
            }
            Ast::Literal(literal) => literal.c.len_utf8() * if self.folds_case { 4 } else { 1 },
            Ast::Dot(_) => ANY_CHARACTER_STATES,
            Ast::ClassUnicode(_) | Ast::ClassPerl(_) => {
                self.note_folding(FOLD_ALL_COST);
                UNICODE_CLASS_STATES
            }
            Ast::ClassBracketed(class) => {
                let members = self.measure_set(&class.kind);
                self.note_folding(members.span);

                let negation = if class.negated { ANY_CHARACTER_STATES } else { 0 };
                let other_cases = if self.folds_case { 4 } else { 0 };
                members.states + negation + other_cases
            }
            Ast::Repetition(repetition) => {
                let once = self.count_states(&repetition.ast).saturating_add(1);
                once.saturating_mul(copies(&repetition.op.kind))
            }
            Ast::Group(group) => {
                match &group.kind {
                    GroupKind::NonCapturing(flags) => self.note_flags(flags),
                    _ => self.cost.groups += 1,
                }
                self.count_states(&group.ast).saturating_add(2)
            }
            Ast::Alternation(alternation) => self.sum_states(&alternation.asts),
            Ast::Concat(concat) => self.sum_states(&concat.asts),
        }
    }

    fn sum_states(&mut self, parts: &[Ast]) -> usize {
        parts.iter().fold(1, |sum, part| self.count_states(part).saturating_add(sum))
    }

    fn measure_set(&mut self, set: &ClassSet) -> Class {
        match set {
            ClassSet::Item(item) => self.measure_item(item),
            // Go's syntax has no set operations, so the translation escapes their operators.
            ClassSet::BinaryOp(_) => Class { states: UNICODE_CLASS_STATES, span: FOLD_ALL_COST },
        }
    }

    fn measure_item(&mut self, item: &ClassSetItem) -> Class {
        match item {
            ClassSetItem::Empty(_) => Class::default(),
            ClassSetItem::Literal(literal) => Class { states: literal.c.len_utf8(), span: 1 },
            ClassSetItem::Range(range) => Class {
                states: if range.end.c.is_ascii() { 1 } else { ANY_CHARACTER_STATES },
                span: (range.end.c as usize).saturating_sub(range.start.c as usize),
            },
            ClassSetItem::Ascii(class) if class.negated => {
                Class { states: ANY_CHARACTER_STATES, span: FOLD_ALL_COST }
            }
            ClassSetItem::Ascii(_) => Class { states: 4, span: 128 },
            ClassSetItem::Unicode(_) | ClassSetItem::Perl(_) => {
                self.note_folding(FOLD_ALL_COST);
                Class { states: UNICODE_CLASS_STATES, span: FOLD_ALL_COST }
            }
            ClassSetItem::Bracketed(class) => {
                let members = self.measure_set(&class.kind);
                self.note_folding(members.span);

                if !class.negated {
                    return members;
                }
                Class { states: members.states + ANY_CHARACTER_STATES, span: FOLD_ALL_COST }
            }
            ClassSetItem::Union(union) => {
                let mut sum = Class::default();
                for item in &union.items {
                    let member = self.measure_item(item);
                    sum.states += member.states;
                    sum.span = (sum.span + member.span).min(FOLD_ALL_COST);
                }
                sum
            }
        }
    }

    fn note_flags(&mut self, flags: &Flags) {
        self.folds_case |= flags.flag_state(Flag::CaseInsensitive) == Some(true);
    }

    fn note_folding(&mut self, code_points: usize) {
        if self.folds_case {
            self.cost.folding = self.cost.folding.saturating_add(code_points);
        }
    }
}

#[derive(Default)]
struct Class {
    states: usize,
    /// The number of code points that case folding visits.
    span: usize,
}

/// Returns how many times the compiler copies what is repeated.
fn copies(kind: &RepetitionKind) -> usize {
    match kind {
        RepetitionKind::Range(
            RepetitionRange::Exactly(count)
            | RepetitionRange::AtLeast(count)
            | RepetitionRange::Bounded(_, count),
        ) => (*count as usize).max(1),
        _ => 1,
    }
}
