//! A checked expression: names are resolved and every node has a type.

use std::sync::OnceLock;

use super::Type;
use super::library::Function;
use crate::object::Value;

#[derive(Debug)]
pub(super) struct Node {
    pub op: Op,
    pub ty: Type,
}

#[derive(Debug)]
pub(super) enum Op {
    /// A literal that JSON can hold, or a list of such scalars.
    Constant(Value),
    Uint(u64),
    Bytes(Box<[u8]>),
    Pattern(Box<Pattern>),
    TypeName(Box<str>),
    Global(usize),
    /// A loop variable, counted from the innermost.
    Local(usize),
    /// The identifier `variables`.
    Variables,
    Select(Box<Node>, Box<str>, Selection),
    /// A function call, with any receiver as the first argument. `ambiguous` is set if several overloads
    /// match the static types.
    Call {
        function: &'static Function,
        args: Box<[Node]>,
        ambiguous: bool,
    },
    List(Box<[Entry]>),
    /// A map literal, or an object literal if the node has an object type.
    Map(Box<[(Node, Entry)]>),
    Loop(Box<Loop>),
}

/// A regex literal. It is compiled and cached on first use, to save memory.
#[derive(Debug)]
pub(crate) struct Pattern {
    pub source: String,
    pub compiled: OnceLock<Result<regex::Regex, String>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Selection {
    /// `a.b`
    Value,
    /// `a.?b`
    Optional,
    /// `has(a.b)`
    Presence,
}

/// A value in a list, map or object literal.
#[derive(Debug)]
pub(super) struct Entry {
    pub value: Node,
    /// Whether the element has the `?` prefix, which omits it if its optional value is empty.
    pub optional: bool,
}

/// A comprehension: a macro such as `all` or `map` that binds iteration variables.
#[derive(Debug)]
pub(super) struct Loop {
    pub kind: LoopKind,
    pub range: Node,
    pub two_variables: bool,
    pub filter: Option<Node>,
    pub body: Node,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum LoopKind {
    All,
    Exists,
    ExistsOne,
    /// `map`, `filter` and `transformList`.
    List,
    Map,
    MapEntry,
    SortBy,
    OptMap,
    OptFlatMap,
}

impl LoopKind {
    /// Returns the cost that cel-go's macro expansion adds to the user's expressions, as (fixed cost,
    /// cost per item).
    pub(super) fn overhead(self) -> (u64, u64) {
        match self {
            Self::All => (1, 3),
            Self::Exists => (1, 4),
            Self::ExistsOne => (2, 2),
            Self::List | Self::SortBy => (11, 12),
            Self::Map => (31, 3),
            Self::MapEntry => (31, 2),
            Self::OptMap => (13, 0),
            Self::OptFlatMap => (12, 0),
        }
    }
}

impl Node {
    pub(super) const ERROR: Self = Self { op: Op::Constant(Value::Null), ty: Type::Error };

    pub(super) fn constant(&self) -> Option<&Value> {
        let Op::Constant(value) = &self.op else { return None };
        Some(value)
    }
}
