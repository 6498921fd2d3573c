//! Why the settings of a Middleware cannot be used.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;

use crate::ingress::filters::error::FilterError;
use crate::stdx::budget::Exceeded;

/// The settings that a middleware does not know.
pub(super) type OtherFields = BTreeMap<String, IgnoredAny>;

/// Why a Middleware cannot be applied. Another namespace may read the message, so it quotes no credential.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MiddlewareError {
    #[error("the type {0} is not supported")]
    UnsupportedType(String),
    #[error("the field {0} is not supported")]
    UnsupportedField(String),
    #[error("a field is missing or has the wrong type")]
    Malformed(#[from] serde_json::Error),
    #[error("the field {field} {problem}")]
    Invalid { field: &'static str, problem: String },
    #[error("it sets nothing, which Traefik refuses too")]
    Empty,
    #[error("the Middlewares of a route may name {count} headers, and set {bytes} bytes of them")]
    TooManyHeaders { count: usize, bytes: usize },
    #[error(transparent)]
    Filter(#[from] FilterError),
    #[error(transparent)]
    TooLarge(#[from] Exceeded),
}

impl MiddlewareError {
    pub(super) fn invalid(field: &'static str, problem: &str) -> Self {
        Self::Invalid { field, problem: problem.to_owned() }
    }
}

pub(super) fn refuse_other_fields(
    fields: &OtherFields,
    harmless: &[&str],
) -> Result<(), MiddlewareError> {
    let unknown = fields.keys().find(|name| !harmless.contains(&name.as_str()));
    unknown.map_or(Ok(()), |name| Err(MiddlewareError::UnsupportedField(name.clone())))
}
