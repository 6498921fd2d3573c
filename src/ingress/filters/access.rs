//! Combines source ranges, basic authentication and external authentication into one decision.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use ipnet::IpNet;

use super::basic_auth::BasicAuth;
use super::error::FilterError;
use super::external_auth::ExternalAuth;
use super::headers::is_plain_success;
use super::{FilterState, RequestInfo, error_response};
use crate::ingress::addresses::parse_range;

/// A list of IPv4 and IPv6 ranges.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct AddressRanges(Arc<[IpNet]>);

impl AddressRanges {
    /// Parses comma-separated ranges and single addresses. There must be at least one.
    pub(super) fn parse(text: &str) -> Result<Self, FilterError> {
        let mut ranges = Vec::new();
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let range = parse_range(entry);
            ranges.push(range.ok_or_else(|| FilterError::InvalidRange(entry.to_owned()))?);
        }

        if ranges.is_empty() { Err(FilterError::NoRange) } else { Ok(Self(ranges.into())) }
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|range| range.contains(&address.to_canonical()))
    }
}

/// Who may use a route.
#[derive(Debug, Default)]
pub(crate) struct AccessControl {
    pub(super) denied: Option<AddressRanges>,
    pub(super) allowed: Option<AddressRanges>,
    pub(super) basic: Option<BasicAuth>,
    pub(super) external: Option<ExternalAuth>,
    /// Whether one passed check is enough. Otherwise all must pass.
    pub(super) satisfy_any: bool,
}

type Verdict = Result<(), Response<Bytes>>;

impl AccessControl {
    pub(super) fn is_empty(&self) -> bool {
        let has_ranges = self.denied.is_some() || self.allowed.is_some();
        !has_ranges && self.basic.is_none() && self.external.is_none()
    }

    /// The same source ranges, without authentication.
    pub(super) fn without_authentication(&self) -> Self {
        Self { denied: self.denied.clone(), allowed: self.allowed.clone(), ..Self::default() }
    }

    /// Whether a response with this status carries the cookies of the authentication service.
    pub(super) fn forwards_cookies(&self, status: StatusCode) -> bool {
        self.external.as_ref().is_some_and(|external| external.always_sets_cookies)
            || is_plain_success(status)
    }

    /// Stores the cookies of the authentication service in `cookies`.
    pub(super) async fn check(
        &self,
        state: &FilterState,
        request: &mut Parts,
        info: &RequestInfo<'_>,
        cookies: &mut Vec<HeaderValue>,
    ) -> Verdict {
        let mut verdict = self.check_address(info.client);

        if let Some(basic) = self.basic.as_ref().filter(|_| !self.is_final(verdict.as_ref())) {
            let next = basic.check(&state.passwords, &request.headers).await;
            verdict = Some(combine(verdict, next));
        }

        if let Some(external) = &self.external {
            if self.is_final(verdict.as_ref()) {
                external.remove_identity_headers(&mut request.headers);
            } else {
                let next = external.check(&state.auth_client, request, info, cookies).await;
                verdict = Some(combine(verdict, next));
            }

            if verdict.as_ref().is_some_and(is_unauthorized)
                && let Some(redirect) = external.redirect_to_sign_in(request, info)
            {
                return Err(redirect);
            }
        }

        if self.basic.is_some() {
            request.headers.remove(AUTHORIZATION);
        }
        verdict.unwrap_or(Ok(()))
    }

    /// `None` if the ranges say nothing about the client.
    fn check_address(&self, client: IpAddr) -> Option<Verdict> {
        let is_denied = self.denied.as_ref().is_some_and(|ranges| ranges.contains(client));
        let is_allowed = !is_denied && self.allowed.as_ref()?.contains(client);
        Some(if is_allowed { Ok(()) } else { Err(error_response(StatusCode::FORBIDDEN)) })
    }

    /// Whether further checks cannot change the verdict.
    fn is_final(&self, verdict: Option<&Verdict>) -> bool {
        verdict.is_some_and(|verdict| verdict.is_ok() == self.satisfy_any)
    }
}

fn is_unauthorized(verdict: &Verdict) -> bool {
    verdict.as_ref().is_err_and(|response| response.status() == StatusCode::UNAUTHORIZED)
}

/// The later verdict counts, except that a request for credentials outranks a later refusal.
fn combine(earlier: Option<Verdict>, later: Verdict) -> Verdict {
    earlier.filter(|earlier| is_unauthorized(earlier) && later.is_err()).unwrap_or(later)
}
