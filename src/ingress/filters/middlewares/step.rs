//! What the middlewares do to a request, once their settings are parsed.

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use super::messages::HeaderStep;
use super::urls::UrlStep;
use crate::ingress::filters::basic_auth::{BasicAuth, parse_credentials};
use crate::ingress::filters::headers::remove_aliases;
use crate::ingress::filters::rate_limit::RateLimit;
use crate::ingress::filters::{ExchangeState, FilterState, RequestInfo, error_response};

/// The middlewares that no other rule can stand for.
#[derive(Debug)]
pub(crate) enum Step {
    Password(PasswordGuard),
    RateLimit(RateLimit),
    Headers(HeaderStep),
    Url(UrlStep),
}

impl Step {
    pub(in crate::ingress::filters) fn restricts_access(&self) -> bool {
        matches!(self, Self::Password(_) | Self::RateLimit(_))
    }

    pub(in crate::ingress::filters) async fn apply(
        &self,
        state: &FilterState,
        request: &mut Parts,
        info: &RequestInfo<'_>,
        exchange: &mut ExchangeState,
    ) -> Result<(), Response<Bytes>> {
        match self {
            Self::Password(guard) => guard.check(state, &mut request.headers).await,
            Self::RateLimit(limit) => {
                let admitted = limit.admit(&state.counters, info.client).map(drop);
                admitted.map_err(|_| error_response(StatusCode::TOO_MANY_REQUESTS))
            }
            Self::Headers(headers) => {
                headers.apply(request, info, exchange);
                Ok(())
            }
            Self::Url(step) => step.apply(request, info),
        }
    }
}

#[derive(Debug)]
pub(crate) struct PasswordGuard {
    pub(super) auth: BasicAuth,
    pub(super) removes_credentials: bool,
    pub(super) user_header: Option<HeaderName>,
}

impl PasswordGuard {
    async fn check(
        &self,
        state: &FilterState,
        headers: &mut HeaderMap,
    ) -> Result<(), Response<Bytes>> {
        self.auth.check(&state.passwords, headers).await?;

        if let Some(name) = &self.user_header {
            let user = parse_credentials(headers).map(|(user, _)| user);
            remove_aliases(std::slice::from_ref(name), headers);
            if let Some(user) = user.and_then(|user| HeaderValue::try_from(user).ok()) {
                headers.insert(name, user);
            }
        }
        if self.removes_credentials {
            headers.remove(AUTHORIZATION);
        }
        Ok(())
    }
}
