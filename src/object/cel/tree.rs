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
    /// The receiver is the first argument. `ambiguous`: several overloads fit the static types.
    Call {
        function: &'static Function,
        args: Box<[Node]>,
        ambiguous: bool,
    },
    List(Box<[Entry]>),
    /// A map, or an object if the node's type is one.
    Map(Box<[(Node, Entry)]>),
    Loop(Box<Loop>),
}

/// A literal regular expression. It takes memory only once it has been used.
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
    /// Written with `?`: left out if the optional is empty.
    pub optional: bool,
}

/// A macro that binds variables.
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
    /// What the macro's expansion in cel-go costs besides the user's expressions: once, and per item.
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
