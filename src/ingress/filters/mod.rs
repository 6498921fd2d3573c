//! What a route does besides forwarding: access control, limits, redirects, rewrites, headers and affinity.
//!
//! [`parse_annotations`] builds [`Filters`] from ingress-nginx's annotations, and [`Filters::new`] from the
//! filters of Gateway API. The proxy enforces [`RouteSettings`] itself, and calls [`Filters::on_request`]
//! only for a route that has rules.

mod access;
mod affinity;
mod annotations;
mod basic_auth;
mod canary;
mod cors;
mod error;
mod external_auth;
mod headers;
mod middlewares;
mod password_hash;
mod rate_limit;
mod redirect;
mod request_info;
mod response_rewrite;
mod rewrite;
mod settings;
mod snippet;
#[cfg(test)]
mod tests;
mod variables;

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, SET_COOKIE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri};

use self::access::AccessControl;
pub(crate) use self::affinity::StickyCookie;
use self::affinity::{CookieAffinity, Session};
pub(crate) use self::annotations::{
    AUTH_URL_CA, ParsedAnnotations, STRICT_TRAEFIK, TraefikRouter, auth_secret_name, is_host_wide,
    middleware_names, parse_annotations, parse_bool, server_aliases, traefik_annotations,
    traefik_timeouts,
};
use self::basic_auth::PasswordChecker;
use self::canary::Canary;
pub(crate) use self::cors::Cors;
pub(crate) use self::error::FilterError;
use self::external_auth::AuthClient;
pub(crate) use self::headers::HeaderModifier;
use self::headers::ResponseEdit;
use self::middlewares::Step;
pub(crate) use self::middlewares::{Chain, MiddlewareError, MiddlewareUse};
use self::rate_limit::{ClientCounters, ConnectionPermit, RateLimit};
use self::redirect::TemplateRedirect;
pub(crate) use self::redirect::{Redirect, redirect_to_https};
pub(crate) use self::request_info::RequestInfo;
use self::response_rewrite::{LocationRewrite, ResponseRewrite};
use self::rewrite::TemplateRewrite;
pub(crate) use self::rewrite::{PathModifier, UrlRewrite};
pub(crate) use self::settings::{BackendProtocol, HttpsRedirect, RouteSettings};
use self::snippet::Snippet;
use self::variables::Template;
use super::proxy::AddressGuard;
use super::table::PathMatch;

/// The state that all routes of a node share. It outlives changes of the routes.
pub(crate) struct FilterState {
    counters: Arc<ClientCounters>,
    passwords: PasswordChecker,
    auth_client: AuthClient,
}

impl FilterState {
    pub(crate) fn new(cluster_domain: &str, guard: Option<Arc<AddressGuard>>) -> Self {
        Self {
            counters: Arc::default(),
            passwords: PasswordChecker::default(),
            auth_client: AuthClient::new(cluster_domain, guard),
        }
    }
}

/// One step in the handling of a request and its response.
#[derive(Clone, Debug)]
pub(crate) enum FilterRule {
    RequestHeaders(HeaderModifier),
    ResponseHeaders(HeaderModifier),
    Redirect(Redirect),
    Rewrite(UrlRewrite),
    /// Removes this start of the path.
    StripPath(Arc<str>),
    Cors(Cors),
    /// Answers every request with this status.
    Respond(StatusCode),
    TemplateRedirect(Arc<TemplateRedirect>),
    TemplateRewrite(Arc<TemplateRewrite>),
    ResponseRewrite(Arc<ResponseRewrite>),
    RateLimit(Arc<RateLimit>),
    Access(Arc<AccessControl>),
    CookieAffinity(Arc<CookieAffinity>),
    /// Sends requests with the same value to the same endpoint.
    HashBy(Template),
    /// A snippet, on the route with this path.
    Snippet(Arc<Snippet>, PathMatch),
    /// Makes the rewrites of the snippets take effect.
    SnippetTarget,
    Middleware(Arc<Step>),
}

/// The settings and rules of a route or of one of its backends.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filters {
    pub(crate) settings: RouteSettings,
    rules: Option<Arc<[FilterRule]>>,
    canary: Option<Arc<Canary>>,
    /// Whether the requests of the namespace's other routes for the same host must pass these rules too.
    pub(crate) is_host_wide: bool,
}

impl Filters {
    /// The rules are applied in order.
    pub(crate) fn new(settings: RouteSettings, rules: Vec<FilterRule>) -> Self {
        let rules = (!rules.is_empty()).then(|| rules.into());
        Self { settings, rules, canary: None, is_host_wide: false }
    }

    /// Returns the filters that answer all requests with 503.
    pub(crate) fn denying() -> Arc<Self> {
        static SHARED: LazyLock<Arc<Filters>> = LazyLock::new(|| {
            let rule = FilterRule::Respond(StatusCode::SERVICE_UNAVAILABLE);
            Arc::new(Filters::new(RouteSettings::default(), vec![rule]))
        });
        SHARED.clone()
    }

    /// Whether [`Self::on_request`] has anything to do.
    pub(crate) fn has_rules(&self) -> bool {
        self.rules.is_some()
    }

    /// Whether a rule may refuse a request that the backend would serve.
    pub(crate) fn restricts_access(&self) -> bool {
        let mut rules = self.rules.as_deref().unwrap_or_default().iter();
        rules.any(|rule| match rule {
            FilterRule::Access(_) | FilterRule::Respond(_) | FilterRule::RateLimit(_) => true,
            FilterRule::Snippet(snippet, _) => snippet.restricts_access(),
            FilterRule::Middleware(step) => step.restricts_access(),
            _ => false,
        })
    }

    /// Whether all requests get 503, because an access control cannot be applied.
    pub(crate) fn is_closed(&self) -> bool {
        let mut rules = self.rules.as_deref().unwrap_or_default().iter();
        rules.any(|rule| matches!(rule, FilterRule::Respond(StatusCode::SERVICE_UNAVAILABLE)))
    }

    /// Whether it is certain that no request reaches the backend.
    pub(crate) fn always_answers(&self) -> bool {
        self.rules.as_deref().unwrap_or_default().iter().any(|rule| {
            matches!(
                rule,
                FilterRule::Respond(_) | FilterRule::Redirect(_) | FilterRule::TemplateRedirect(_)
            )
        })
    }

    pub(crate) fn refuses_or_redirects(&self) -> bool {
        let mut rules = self.rules.as_deref().unwrap_or_default().iter();
        self.restricts_access()
            || rules.any(|rule| match rule {
                FilterRule::Redirect(_)
                | FilterRule::TemplateRedirect(_)
                | FilterRule::Snippet(..) => true,
                FilterRule::Middleware(step) => step.redirects(),
                _ => false,
            })
    }

    /// Appends the sticky cookie of a Service. `None` if the cookie is invalid.
    pub(crate) fn with_cookie(&self, cookie: &StickyCookie, service: &str) -> Option<Self> {
        let mut rules = self.rules.as_deref().unwrap_or_default().to_vec();
        rules.push(FilterRule::CookieAffinity(Arc::new(cookie.affinity(service)?)));
        Some(Self::new(self.settings, rules))
    }

    /// Estimates the memory of the rules, without the parts that the paths of an Ingress share.
    fn unshared_bytes(&self) -> usize {
        let rules = self.rules.as_deref().unwrap_or_default();
        let on_heap = rules.iter().map(|rule| match rule {
            FilterRule::CookieAffinity(it) => it.name.len() + it.path.len() + it.attributes.len(),
            _ => 0,
        });

        // A rule's own allocation is no larger than the rule.
        2 * size_of_val(rules) + on_heap.sum::<usize>()
    }

    /// Whether the route only takes a share of another route's requests.
    pub(crate) fn is_canary(&self) -> bool {
        self.canary.is_some()
    }

    /// Whether this canary route takes the request. `exchange` comes from the main route's filters.
    pub(crate) fn selects_canary(
        &self,
        headers: &HeaderMap,
        exchange: Option<&mut Exchange>,
    ) -> bool {
        let Some(canary) = &self.canary else { return false };
        match exchange {
            Some(exchange) => canary.selects(headers, &mut exchange.0.session),
            None => canary.selects(headers, &mut None),
        }
    }

    /// Applies the rules to a request whose path is normalized and whose Host and forwarded headers are set.
    /// An error is the complete response for the client.
    pub(crate) async fn on_request(
        &self,
        state: &FilterState,
        request: &mut Parts,
        info: &RequestInfo<'_>,
    ) -> Result<Exchange, Response<Bytes>> {
        let rules = self.rules.clone();
        let mut exchange = Exchange(Box::new(ExchangeState { rules, ..ExchangeState::default() }));

        for rule in self.rules.as_deref().unwrap_or_default() {
            if let Err(mut response) = exchange.0.apply(rule, state, request, info).await {
                exchange.on_response(response.status(), response.headers_mut(), None);
                return Err(response);
            }
        }

        Ok(exchange)
    }
}

/// What the rules remember between a request and its response. It counts as a connection of the client
/// until it is dropped.
pub(crate) struct Exchange(Box<ExchangeState>);

#[derive(Default)]
struct ExchangeState {
    rules: Option<Arc<[FilterRule]>>,
    cors_headers: HeaderMap,
    auth_cookies: Vec<HeaderValue>,
    location_rewrite: Option<LocationRewrite>,
    session: Option<Session>,
    hash_key: Option<u64>,
    connection: Option<ConnectionPermit>,
    chain: middlewares::ChainState,
    response_edits: Vec<ResponseEdit>,
    rewritten_target: Option<Uri>,
    skips_access_log: bool,
}

impl ExchangeState {
    async fn apply(
        &mut self,
        rule: &FilterRule,
        state: &FilterState,
        request: &mut Parts,
        info: &RequestInfo<'_>,
    ) -> Result<(), Response<Bytes>> {
        match rule {
            FilterRule::RequestHeaders(modifier) => modifier.apply(&mut request.headers),
            FilterRule::ResponseHeaders(_) => {}
            FilterRule::Redirect(redirect) => return Err(redirect.respond(request, info)),
            FilterRule::Rewrite(rewrite) => rewrite.apply(request).map_err(error_response)?,
            FilterRule::StripPath(prefix) => {
                rewrite::strip_path(request, prefix).map_err(error_response)?;
            }
            FilterRule::Cors(cors) => {
                self.cors_headers = cors.response_headers(request);
                if cors.answers(request) {
                    return Err(empty_response(StatusCode::NO_CONTENT));
                }
            }
            FilterRule::Respond(status) => return Err(error_response(*status)),
            FilterRule::TemplateRedirect(redirect) => return Err(redirect.respond(request, info)),
            FilterRule::TemplateRewrite(rewrite) => {
                rewrite.apply(request, info).map_err(error_response)?;
            }
            FilterRule::ResponseRewrite(rewrite) => {
                self.location_rewrite = rewrite.location_rewrite(request, info);
            }
            FilterRule::RateLimit(limit) => {
                let admitted = limit.admit(&state.counters, info.client);
                self.connection = admitted.map_err(error_response)?;
            }
            FilterRule::Access(access) => {
                access.check(state, request, info, &mut self.auth_cookies).await?;
            }
            FilterRule::CookieAffinity(affinity) => {
                self.session = Some(Session::new(affinity.clone(), &request.headers, info.https));
            }
            FilterRule::HashBy(key) => {
                let key = key.expand(request, info, &[]).map_err(|it| error_response(it.into()))?;
                self.hash_key = Some(affinity::stable_hash(key.as_bytes()));
            }
            FilterRule::Snippet(snippet, path) => snippet.apply(path, request, info, self)?,
            FilterRule::Middleware(step) => step.apply(state, request, info, self).await?,
            FilterRule::SnippetTarget => {
                if let Some(target) = self.rewritten_target.take() {
                    request.uri = target;
                }
            }
        }

        if headers::is_over_limit(&request.headers, &self.response_edits) {
            self.response_edits.clear();
            return Err(error_response(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE));
        }
        Ok(())
    }
}

impl Exchange {
    pub(crate) fn skips_access_log(&self) -> bool {
        self.0.skips_access_log
    }

    /// The index of the endpoint to try first, or `None` to balance as usual.
    pub(crate) fn preferred_endpoint(&self, ready: &[SocketAddr]) -> Option<usize> {
        match &self.0.session {
            Some(session) => session.preferred_endpoint(ready),
            None => affinity::endpoint_for_key(self.0.hash_key?, ready),
        }
    }

    /// Applies the rules to a response. `endpoint` is the one that answered, or `None` if the proxy did.
    pub(crate) fn on_response(
        &self,
        status: StatusCode,
        headers: &mut HeaderMap,
        endpoint: Option<SocketAddr>,
    ) {
        let state = &*self.0;

        let mut auth_cookies: &[HeaderValue] = &[];
        for rule in state.rules.as_deref().unwrap_or_default() {
            match rule {
                FilterRule::ResponseHeaders(modifier) => modifier.apply(headers),
                FilterRule::Cors(cors) => cors.apply(&state.cors_headers, headers),
                FilterRule::ResponseRewrite(rewrite) if endpoint.is_some() => {
                    rewrite.apply(state.location_rewrite.as_ref(), headers);
                }
                FilterRule::Access(access) if access.forwards_cookies(status) => {
                    auth_cookies = &state.auth_cookies;
                }
                _ => {}
            }
        }

        headers::edit_response(&state.response_edits, status, headers);

        let session = state.session.as_ref().zip(endpoint);
        let session_cookie = session.and_then(|(session, endpoint)| session.cookie(endpoint));
        for cookie in auth_cookies.iter().cloned().chain(session_cookie) {
            headers.append(SET_COOKIE, cookie);
        }
    }
}

fn empty_response(status: StatusCode) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = status;
    response
}

/// A response whose body is the status, such as `403 Forbidden`.
fn error_response(status: StatusCode) -> Response<Bytes> {
    let mut response = empty_response(status).map(|_| Bytes::from(format!("{status}\n")));
    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
