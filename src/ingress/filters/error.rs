//! Why a filter cannot be built from an annotation or from a Gateway API route.

use http::HeaderName;

/// What is wrong with one setting of a filter. The caller names the annotation or the rule.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilterError {
    #[error("{0:?} is not a header name")]
    InvalidHeaderName(String),
    #[error("the value of the header {0} contains a control character")]
    InvalidHeaderValue(HeaderName),
    #[error("the header {0} cannot be changed")]
    FramingHeader(HeaderName),
    #[error("{0:?} is not a host name")]
    InvalidHostname(String),
    #[error("the redirect scheme {0:?} is not http or https")]
    InvalidRedirectScheme(String),
    #[error("the redirect status {0} is not 301, 302, 303, 307 or 308")]
    InvalidRedirectStatus(u16),
    #[error("{0:?} is not an origin like https://example.com")]
    InvalidOrigin(String),
    #[error("{0:?} is not a comma-separated list of names")]
    InvalidNameList(String),
    #[error("{0:?} is not an address or a range like 10.0.0.0/24")]
    InvalidRange(String),
    #[error("it lists no range")]
    NoRange,
}
