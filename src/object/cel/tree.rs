//! A checked expression: names are resolved and every node has a type.

use std::sync::OnceLock;

use super::Type;
use super::library::Function;
use crate::object::Value;
use crate::stdx::regex::Regex;

#[derive(Debug)]
pub(super) struct Node {
    pub op: ExpressionKind,
    pub ty: Type,
}

#[derive(Debug)]
pub(super) enum ExpressionKind {
    /// A literal that JSON can hold, or a list of such scalars.
    Constant(Value),
    Uint(u64),
    Bytes(Box<[u8]>),
    Pattern(Box<RegexLiteral>),
    TypeName(Box<str>),
    Global(usize),
    /// A comprehension variable, identified by its index counted from the innermost one in scope.
    Local(usize),
    /// The identifier `variables` of an admission policy.
    Variables,
    Select(Box<Node>, Box<str>, FieldSelectionKind),
    /// A function call, with any receiver as the first argument. `ambiguous` is set if several overloads
    /// match the static types.
    Call {
        function: &'static Function,
        args: Box<[Node]>,
        ambiguous: bool,
    },
    List(Box<[LiteralElement]>),
    /// A map literal, or an object literal if the node has an object type.
    Map(Box<[(Node, LiteralElement)]>),
    Loop(Box<Comprehension>),
}

/// A regex literal. It is compiled and cached on first use, to save memory.
#[derive(Debug)]
pub(crate) struct RegexLiteral {
    pub source: String,
    pub compiled: OnceLock<Result<Regex, String>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum FieldSelectionKind {
    /// A plain field selection, `a.b`.
    Value,
    /// An optional field selection, `a.?b`.
    Optional,
    /// A field presence test, `has(a.b)`.
    Presence,
}

/// A value in a list, map or object literal.
#[derive(Debug)]
pub(super) struct LiteralElement {
    pub value: Node,
    /// Whether the element has the `?` prefix, which omits it if its optional value is empty.
    pub optional: bool,
}

/// A comprehension: a macro such as `all` or `map` that binds iteration variables.
#[derive(Debug)]
pub(super) struct Comprehension {
    pub kind: ComprehensionKind,
    pub range: Node,
    pub two_variables: bool,
    pub filter: Option<Node>,
    pub body: Node,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ComprehensionKind {
    All,
    Exists,
    ExistsOne,
    /// A comprehension that builds a list: `map`, `filter` or `transformList`.
    List,
    Map,
    MapEntry,
    SortBy,
    OptMap,
    OptFlatMap,
    /// `cel.bind`, whose one variable is the whole range.
    Bind,
}

impl ComprehensionKind {
    /// Returns the cost that cel-go's macro expansion adds to the user's expressions, as (fixed cost,
    /// cost per item).
    pub(super) fn macro_expansion_cost(self) -> (u64, u64) {
        match self {
            Self::All => (1, 3),
            Self::Exists => (1, 4),
            Self::ExistsOne => (2, 2),
            Self::List | Self::SortBy => (11, 12),
            Self::Map => (31, 3),
            Self::MapEntry => (31, 2),
            Self::OptMap => (13, 0),
            Self::OptFlatMap => (12, 0),
            Self::Bind => (10, 0),
        }
    }
}

impl Node {
    pub(super) const ERROR: Self =
        Self { op: ExpressionKind::Constant(Value::Null), ty: Type::Error };

    pub(super) fn as_constant(&self) -> Option<&Value> {
        let ExpressionKind::Constant(value) = &self.op else { return None };
        Some(value)
    }
}
