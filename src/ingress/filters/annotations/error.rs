//! Why the value of an annotation cannot be used.

use http::method::InvalidMethod;

use crate::ingress::filters::error::FilterError;
use crate::ingress::filters::external_auth::AuthUrlError;
use crate::ingress::filters::snippet::SnippetError;
use crate::ingress::filters::variables::TemplateError;
use crate::stdx::regex::Error as RegexError;

/// What is wrong with a value. The warning or denial around it names the annotation.
#[derive(Debug, thiserror::Error)]
pub(in crate::ingress::filters) enum AnnotationError {
    #[error("it is empty")]
    Empty,
    /// The value does not have the syntax or range that `expected` describes.
    #[error("{text:?} is not {expected}")]
    Malformed { text: String, expected: &'static str },
    #[error("{0:?} is not a whole number from 0 to {max}", max = u32::MAX)]
    InvalidNumber(String),
    #[error("{text:?} is not supported; use {}", choices.join(" or "))]
    UnknownChoice { text: String, choices: Vec<&'static str> },
    #[error("{0:?} does not start with http:// or https://")]
    RelativeUrl(String),
    #[error("{text:?} is not a status from 300 to {max}")]
    InvalidRedirectStatus { text: String, max: u16 },
    #[error("regular expressions are not supported")]
    UnsupportedRegex,
    #[error("{0} is missing")]
    Requires(&'static str),
    #[error("{0} takes precedence")]
    OverriddenBy(&'static str),
    #[error("it must be two words, without regular expressions, variables or quotes")]
    InvalidCookieReplacement,
    #[error("{0:?} cannot be the path or domain of a cookie")]
    InvalidCookieAttribute(String),
    #[error("the Secret must be in the namespace of the Ingress")]
    ForeignSecret,
    #[error("it is not the name of a Secret")]
    InvalidSecretName,
    #[error("it must be at least {0}")]
    BelowMinimum(u32),
    #[error("it may have at most {0} entries")]
    TooManyEntries(usize),
    #[error(transparent)]
    Method(#[from] InvalidMethod),
    #[error(transparent)]
    Regex(#[from] RegexError),
    #[error(transparent)]
    Filter(#[from] FilterError),
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error(transparent)]
    AuthUrl(#[from] AuthUrlError),
    #[error(transparent)]
    Snippet(#[from] SnippetError),
}

impl AnnotationError {
    pub(super) fn malformed(text: &str, expected: &'static str) -> Self {
        Self::Malformed { text: text.to_owned(), expected }
    }
}
