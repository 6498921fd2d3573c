//! The CORS fields of the middleware `headers`.
//!
//! Unlike ingress-nginx and Gateway API, Traefik compares origins literally, and only
//! Access-Control-Allow-Origin depends on the result.

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Response};
use serde::Deserialize;

use super::error::MiddlewareError;
use super::header_budget::HeaderBudget;
use super::patterns::{SearchBudget, compile_all};
use crate::ingress::filters::cors::parse_list;
use crate::ingress::filters::headers::{EditKind, ResponseEdit};
use crate::stdx::budget::Charge;
use crate::stdx::regex::Regex;

#[derive(Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct CorsSpec {
    access_control_allow_credentials: bool,
    access_control_allow_headers: Vec<String>,
    access_control_allow_methods: Vec<String>,
    access_control_allow_origin_list: Vec<String>,
    access_control_allow_origin_list_regex: Vec<String>,
    access_control_expose_headers: Vec<String>,
    access_control_max_age: i64,
    add_vary_header: bool,
}

#[derive(Debug)]
pub(super) struct CorsHeaders {
    origins: Vec<String>,
    origin_patterns: Vec<Regex>,
    credentials: Option<HeaderValue>,
    methods: Option<HeaderValue>,
    headers: Option<HeaderValue>,
    exposed_headers: Option<HeaderValue>,
    max_age: HeaderValue,
    vary: Option<HeaderValue>,
}

impl CorsHeaders {
    /// Builds the CORS settings of a Middleware. Returns `None` if no field is set.
    pub(super) fn new(
        spec: CorsSpec,
        budget: &mut HeaderBudget,
        charge: &mut Charge,
    ) -> Result<Option<Self>, MiddlewareError> {
        if spec == CorsSpec::default() {
            return Ok(None);
        }

        let patterns = &spec.access_control_allow_origin_list_regex;
        let allows_credentials = spec.access_control_allow_credentials;
        Ok(Some(Self {
            origins: spec.access_control_allow_origin_list,
            origin_patterns: compile_all("accessControlAllowOriginListRegex", patterns, charge)?,
            credentials: allows_credentials.then(|| HeaderValue::from_static("true")),
            methods: join(&spec.access_control_allow_methods, budget)?,
            headers: join(&spec.access_control_allow_headers, budget)?,
            exposed_headers: join(&spec.access_control_expose_headers, budget)?,
            max_age: spec.access_control_max_age.into(),
            vary: spec.add_vary_header.then(|| HeaderValue::from_static("Origin")),
        }))
    }

    /// Whether credentials are allowed together with the origin `*`. Traefik 3.7.9 then names each origin, so
    /// that any site can act as the user. Like 3.7.1, we answer `*`, with which browsers refuse credentials.
    pub(super) fn offers_credentials_to_all(&self) -> bool {
        self.credentials.is_some() && self.origins.iter().any(|origin| origin == "*")
    }

    /// Answers a preflight request. Returns `None` for any other request.
    pub(super) fn answer_preflight(
        &self,
        request: &Parts,
        budget: &mut SearchBudget,
    ) -> Option<Response<Bytes>> {
        let is_preflight = request.method == Method::OPTIONS
            && [ORIGIN, ACCESS_CONTROL_REQUEST_METHOD]
                .iter()
                .all(|name| request.headers.get(name).is_some_and(|value| !value.is_empty()));
        if !is_preflight {
            return None;
        }

        let methods = self.allowed(self.methods.as_ref(), request, &ACCESS_CONTROL_REQUEST_METHOD);
        let names = self.allowed(self.headers.as_ref(), request, &ACCESS_CONTROL_REQUEST_HEADERS);
        let headers = [
            (ACCESS_CONTROL_ALLOW_ORIGIN, self.allowed_origin(request, budget)),
            (ACCESS_CONTROL_ALLOW_CREDENTIALS, self.credentials.clone()),
            (ACCESS_CONTROL_ALLOW_METHODS, methods),
            (ACCESS_CONTROL_ALLOW_HEADERS, names),
            (ACCESS_CONTROL_MAX_AGE, Some(self.max_age.clone())),
        ];

        let mut response = Response::new(Bytes::new());
        let set = headers.into_iter().filter_map(|(name, value)| Some((name, value?)));
        response.headers_mut().extend(set);
        Some(response)
    }

    /// Returns the changes to the response of a request that is not a preflight request.
    pub(super) fn edits(&self, request: &Parts, budget: &mut SearchBudget) -> Vec<ResponseEdit> {
        let edits = [
            (ACCESS_CONTROL_ALLOW_ORIGIN, self.allowed_origin(request, budget), EditKind::Set),
            (ACCESS_CONTROL_ALLOW_CREDENTIALS, self.credentials.clone(), EditKind::Set),
            (ACCESS_CONTROL_EXPOSE_HEADERS, self.exposed_headers.clone(), EditKind::Set),
            (VARY, self.vary.clone(), EditKind::Add),
        ];

        let edits = edits.into_iter().map(|(name, value, kind)| ResponseEdit { name, value, kind });
        edits.filter(|edit| edit.value.is_some()).collect()
    }

    /// Returns the methods or headers to allow. With credentials, browsers take `*` for a literal name, so
    /// `*` is replaced by what the request has asked for.
    fn allowed(
        &self,
        list: Option<&HeaderValue>,
        request: &Parts,
        asked_in: &HeaderName,
    ) -> Option<HeaderValue> {
        if list? == "*" && self.credentials.is_some() {
            return request.headers.get(asked_in).cloned();
        }

        list.cloned()
    }

    /// Returns the value of Access-Control-Allow-Origin, if the request's origin is allowed. An origin that
    /// is too long to be searched by the regular expressions is not allowed.
    fn allowed_origin(&self, request: &Parts, budget: &mut SearchBudget) -> Option<HeaderValue> {
        let value = request.headers.get(ORIGIN);
        let origin = value.and_then(|value| value.to_str().ok()).unwrap_or_default();
        if let Some(listed) = self.origins.iter().find(|it| ["*", origin].contains(&it.as_str())) {
            return HeaderValue::from_str(listed).ok();
        }

        for pattern in &self.origin_patterns {
            budget.pay(pattern, origin).ok()?;
            if pattern.is_match(origin) {
                return value.cloned();
            }
        }

        None
    }
}

fn join(
    names: &[String],
    budget: &mut HeaderBudget,
) -> Result<Option<HeaderValue>, MiddlewareError> {
    let list = names.join(",");
    if list.is_empty() {
        return Ok(None);
    }

    budget.add(list.len())?;
    Ok(Some(parse_list(&list)?))
}
