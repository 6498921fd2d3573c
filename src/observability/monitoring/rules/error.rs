//! The ways in which the evaluation of a rule fails. The API shows them as the rule's `lastError`.

use tokio::task::JoinError;

use crate::observability::monitoring::query_error::QueryError;
use crate::observability::monitoring::storage::WriteError;
use crate::stdx::budget::Exceeded;

#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    /// The rule's definition did not compile, for this reason.
    #[error("{0}")]
    NotCompiled(String),
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error("some nodes did not answer, and partial_response_strategy is abort")]
    PartialResult,
    #[error("rule result is not a vector or scalar")]
    WrongResultType,
    /// The group's `limit`. `what` is "alerts" or "series".
    #[error("exceeded limit of {limit} with {count} {what}")]
    TooManyResults { limit: usize, count: usize, what: &'static str },
    #[error("the results take more than {kib} KiB: aggregate them")]
    ResultsTooLarge { kib: usize },
    #[error("vector contains metrics with the same labelset after applying {kind} labels")]
    DuplicateLabels { kind: &'static str },
    #[error(transparent)]
    Memory(#[from] Exceeded),
    #[error("cannot store the result: {0}")]
    Storage(#[from] WriteError),
    #[error(transparent)]
    Task(#[from] JoinError),
}
