//! Cross-origin resource sharing, as ingress-nginx and as Gateway API define it.

use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method};

use super::error::FilterError;

/// Whose rules apply where the two definitions differ.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum CorsDialect {
    /// Every OPTIONS request from an allowed origin is answered. `*` is sent as it is, and in a host name it
    /// stands for one label.
    Nginx,
    /// Every preflight request is answered. `*` is replaced with what the client asked for, and in a host
    /// name it stands for any number of labels.
    Gateway,
}

/// An allowed origin: `*`, `null`, or a scheme and a host that may start with `*`.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum OriginPattern {
    Any,
    Exact(String),
    /// The text before and after the `*`.
    Wildcard(String, String),
}

impl OriginPattern {
    pub(super) fn parse(text: &str) -> Result<Self, FilterError> {
        let origin = text.to_ascii_lowercase();
        let invalid = || FilterError::InvalidOrigin(text.to_owned());
        match origin.as_str() {
            "*" => return Ok(Self::Any),
            "null" => return Ok(Self::Exact(origin)),
            _ => {}
        }

        let (scheme, authority) = origin.split_once("://").ok_or_else(invalid)?;
        // Browsers omit the default port.
        let default_port = if scheme == "https" { ":443" } else { ":80" };
        let authority = authority.strip_suffix(default_port).unwrap_or(authority);

        let literal = authority.strip_prefix('*').unwrap_or(authority);
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
        if scheme.is_empty() || authority.is_empty() || !literal.bytes().all(is_valid) {
            return Err(invalid());
        }

        Ok(if literal == authority {
            Self::Exact(format!("{scheme}://{literal}"))
        } else {
            Self::Wildcard(format!("{scheme}://"), literal.to_owned())
        })
    }

    /// `origin` is in lower case.
    fn matches(&self, origin: &str, dialect: CorsDialect) -> bool {
        match self {
            Self::Any => true,
            Self::Exact(allowed) => allowed == origin,
            Self::Wildcard(before, after) => {
                let labels = origin.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
                let is_valid = |byte: u8| {
                    byte.is_ascii_alphanumeric()
                        || byte == b'-'
                        || (byte == b'.' && dialect == CorsDialect::Gateway)
                };
                labels.is_some_and(|labels| !labels.is_empty() && labels.bytes().all(is_valid))
            }
        }
    }
}

/// Which origins may read responses, and what they may send.
#[derive(Clone, Debug)]
pub(crate) struct Cors {
    pub(super) dialect: CorsDialect,
    pub(super) origins: Arc<[OriginPattern]>,
    pub(super) methods: Option<HeaderValue>,
    pub(super) headers: Option<HeaderValue>,
    pub(super) exposed_headers: Option<HeaderValue>,
    pub(super) credentials: bool,
    pub(super) max_age_seconds: u32,
}

impl Cors {
    /// Gateway API's CORS filter.
    pub(crate) fn new(
        origins: &[String],
        methods: &[String],
        headers: &[String],
        exposed_headers: &[String],
        credentials: bool,
        max_age_seconds: u32,
    ) -> Result<Self, FilterError> {
        let join = |list: &[String]| (!list.is_empty()).then(|| parse_list(&list.join(", ")));
        let origins = origins.iter().map(|origin| OriginPattern::parse(origin));
        // With credentials, browsers take `*` for a header's name.
        let exposed = join(exposed_headers).transpose()?.filter(|list| !credentials || list != "*");

        Ok(Self {
            dialect: CorsDialect::Gateway,
            origins: origins.collect::<Result<_, _>>()?,
            methods: join(methods).transpose()?,
            headers: join(headers).transpose()?,
            exposed_headers: exposed,
            credentials,
            max_age_seconds,
        })
    }

    fn sends_wildcard_origin(&self) -> bool {
        self.dialect == CorsDialect::Nginx && self.origins.contains(&OriginPattern::Any)
    }

    fn allowed_origin(&self, request: &Parts) -> Option<HeaderValue> {
        if self.sends_wildcard_origin() {
            return Some(HeaderValue::from_static("*"));
        }

        let value = request.headers.get(ORIGIN)?;
        let origin = value.to_str().ok()?.to_ascii_lowercase();
        let is_allowed = self.origins.iter().any(|allowed| allowed.matches(&origin, self.dialect));
        is_allowed.then(|| value.clone())
    }

    /// Whether the proxy answers the request instead of the backend.
    pub(super) fn answers(&self, request: &Parts) -> bool {
        request.method == Method::OPTIONS
            && match self.dialect {
                CorsDialect::Nginx => self.allowed_origin(request).is_some(),
                CorsDialect::Gateway => {
                    request.headers.contains_key(ORIGIN)
                        && request.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
                }
            }
    }

    /// The headers for the response to `request`; none if its origin is not allowed.
    pub(super) fn response_headers(&self, request: &Parts) -> HeaderMap {
        let Some(origin) = self.allowed_origin(request) else { return HeaderMap::new() };

        let allowed = |list: &Option<HeaderValue>, requested| match list {
            Some(list) if self.dialect == CorsDialect::Gateway && list == "*" => {
                request.headers.get::<http::HeaderName>(requested).cloned()
            }
            list => list.clone(),
        };

        let credentials = self.credentials.then(|| HeaderValue::from_static("true"));
        let headers = [
            (ACCESS_CONTROL_ALLOW_ORIGIN, Some(origin)),
            (ACCESS_CONTROL_ALLOW_CREDENTIALS, credentials),
            (ACCESS_CONTROL_ALLOW_METHODS, allowed(&self.methods, ACCESS_CONTROL_REQUEST_METHOD)),
            (ACCESS_CONTROL_ALLOW_HEADERS, allowed(&self.headers, ACCESS_CONTROL_REQUEST_HEADERS)),
            (ACCESS_CONTROL_EXPOSE_HEADERS, self.exposed_headers.clone()),
            (ACCESS_CONTROL_MAX_AGE, Some(self.max_age_seconds.into())),
        ];
        headers.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }

    /// Adds the result of [`Self::response_headers`] to a response.
    pub(super) fn apply(&self, cors_headers: &HeaderMap, response: &mut HeaderMap) {
        if self.dialect == CorsDialect::Gateway {
            response.remove(ACCESS_CONTROL_ALLOW_ORIGIN);
            response.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
        }
        for (name, value) in cors_headers {
            response.insert(name, value.clone());
        }
        if !self.sends_wildcard_origin() {
            response.append(VARY, HeaderValue::from_static("Origin"));
        }
    }
}

/// Parses a comma-separated list of methods or header names. Line breaks become spaces.
pub(super) fn parse_list(text: &str) -> Result<HeaderValue, FilterError> {
    let invalid = || FilterError::InvalidNameList(text.to_owned());
    let mut names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
    if names.any(|name| http::HeaderName::try_from(name).is_err()) {
        return Err(invalid());
    }
    let words: Vec<_> = text.split_whitespace().collect();
    HeaderValue::try_from(words.join(" ")).map_err(|_| invalid())
}
