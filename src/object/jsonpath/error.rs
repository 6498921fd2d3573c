//! The errors of parsing and evaluating a JSONPath template.

/// The reason that a text is not a template.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParseError {
    #[error(
        "unexpected path string, expected a 'name1.name2' or '.name1.name2' or '{{name1.name2}}' \
         or '{{.name1.name2}}'"
    )]
    NotAPath,
    #[error("unterminated {0}")]
    Unterminated(&'static str),
    #[error("unclosed action")]
    UnclosedAction,
    #[error("unclosed array expect ]")]
    UnclosedFilter,
    #[error("ranges nest deeper than {0} levels")]
    RangesTooDeep(usize),
    #[error("not in range, nothing to end")]
    EndOutsideRange,
    #[error("cannot parse number {0}")]
    InvalidNumber(String),
    #[error("invalid array index {0}")]
    InvalidIndex(String),
    #[error("unrecognized identifier {0}")]
    UnknownIdentifier(String),
    #[error("unrecognized filter operator {0}")]
    UnknownOperator(String),
}

/// The reason that a template does not apply to a document.
#[derive(Debug, thiserror::Error)]
pub(super) enum EvalError {
    #[error("the path visits too many values: use fewer unions and `..`")]
    TooManyVisits,
    #[error("{0} is not array or slice")]
    NotAnArray(String),
    #[error("array index too large")]
    IndexTooLarge,
    #[error("array index out of bounds: index {index}, length {length}")]
    OutOfBounds { index: i64, length: i64 },
    #[error("starting index {from} is greater than ending index {to}")]
    ReversedSlice { from: i64, to: i64 },
    #[error("step must be > 0")]
    StepNotPositive,
    #[error("can only compare one element at a time")]
    SeveralOperands,
    #[error("incompatible types for comparison")]
    IncompatibleTypes,
}
