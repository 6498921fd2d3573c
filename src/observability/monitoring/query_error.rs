//! The ways in which a query fails, for the Prometheus HTTP API and for rules.

use crate::object::Status;
use crate::observability::monitoring::promql;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    /// A parameter or the expression is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The evaluation failed, or passed a limit.
    #[error("{0}")]
    Execution(String),
    #[error("the query timed out: narrow it, or shorten its time range")]
    Timeout,
    #[error("{0}")]
    Other(Status),
}

impl QueryError {
    pub(super) fn invalid_parameter(name: &str, reason: impl std::fmt::Display) -> Self {
        Self::Invalid(format!("invalid parameter {name:?}: {reason}"))
    }

    /// Returns the HTTP status code and Prometheus' `errorType`.
    pub(super) fn code_and_type(&self) -> (u16, &'static str) {
        match self {
            Self::Invalid(_) => (400, "bad_data"),
            Self::Execution(_) => (422, "execution"),
            Self::Timeout => (503, "timeout"),
            Self::Other(status) => match status.code {
                403 => (403, "forbidden"),
                404 => (404, "not_found"),
                405 => (405, "bad_data"),
                code @ (429 | 503 | 504) => (code, "unavailable"),
                _ => (500, "internal"),
            },
        }
    }
}

impl From<promql::Error> for QueryError {
    fn from(error: promql::Error) -> Self {
        match error {
            promql::Error::Invalid(text) => Self::Invalid(text),
            promql::Error::Execution(text) => Self::Execution(text),
            promql::Error::TooLarge(_) => Self::Invalid(error.to_string()),
            promql::Error::Timeout => Self::Timeout,
        }
    }
}

impl From<Status> for QueryError {
    fn from(status: Status) -> Self {
        match status.code {
            400 => Self::Invalid(status.message),
            422 => Self::Execution(status.message),
            _ => Self::Other(status),
        }
    }
}

impl From<QueryError> for Status {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Invalid(text) => Self::bad_request(text),
            QueryError::Execution(text) => Self::failure(422, "ExecutionFailed", text),
            QueryError::Timeout => Self::timeout(QueryError::Timeout.to_string()),
            QueryError::Other(status) => status,
        }
    }
}
