//! External authentication: a request to `auth-url` decides whether a client's request is forwarded.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HOST, SET_COOKIE, WWW_AUTHENTICATE};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};

use super::redirect::redirect_response;
use super::variables::{self, Template, TemplateError, TooLong};
use super::{RequestInfo, error_response, headers, rewrite};
use crate::ingress::addresses::is_node_local;
use crate::ingress::proxy::{AddressGuard, SubrequestClient, SubrequestError};
use crate::ingress::table::{Backend, BackendTls, ObjectName, ServicePort};
use crate::stdx::net::sockets;
use crate::stdx::net::tls::TrustedCertificates;
use crate::stdx::regex::Regex;
use crate::stdx::tasks::blocking::run_in_place;

const TIMEOUT: Duration = Duration::from_secs(60);
const ADDRESS_TTL: Duration = Duration::from_secs(30);
const CACHED_HOSTS_MAX: usize = 256;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Counts nested authentication requests, which ends the loop of an `auth-url` that needs itself.
pub(super) const DEPTH_HEADER: &str = "x-clusterd-auth-depth";
const DEPTH_MAX: usize = 3;
/// For the names of one message's headers, in bytes of expression times bytes of text.
const SEARCH_COST_MAX: usize = 16 << 20;

/// Headers that describe the body or the connection, or that a service could take for the proxy's own.
const OMITTED_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "expect",
    "te",
    "transfer-encoding",
    "upgrade",
    "x-forwarded-method",
    "x-forwarded-proto",
    "x-forwarded-uri",
];

/// Why an authentication service gave no verdict.
#[derive(Debug, thiserror::Error)]
enum AuthError {
    #[error("the URL leads to a route that needs external authentication")]
    TooDeep,
    #[error(transparent)]
    TooLong(#[from] TooLong),
    #[error("the URL is not valid after its variables are replaced")]
    InvalidUrl(#[source] http::uri::InvalidUri),
    #[error("the header {0} is not valid")]
    InvalidHeader(&'static str),
    #[error("the Service {service} has no ready endpoint for port {port}")]
    NoEndpoint { service: ObjectName, port: ServicePort },
    #[error("cannot resolve {host} (name a Service as NAME.NAMESPACE.svc): {source}")]
    Resolve { host: String, source: io::Error },
    #[error("{host} has only loopback or link-local addresses, or others reserved for the node")]
    NodeLocal { host: String },
    #[error("the certificate of {host} cannot be verified")]
    Unverifiable { host: String },
    #[error(transparent)]
    Request(#[from] SubrequestError),
    #[error("the status {0} is not 2xx, 401 or 403")]
    UnexpectedStatus(StatusCode),
    #[error("the names of the headers are too long for authResponseHeadersRegex")]
    TooManyNames,
}

/// Why a text is not an [`AuthUrl`]. The messages do not quote the URL, which may hold a token.
#[derive(Debug, thiserror::Error)]
pub(super) enum AuthUrlError {
    #[error("it must start with http:// or https://")]
    InvalidScheme,
    #[error("it must have a host, an optional port, and no user name")]
    InvalidAuthority,
    #[error("its host must not be a loopback or link-local address, or reserved for the node")]
    NodeLocal,
    #[error(transparent)]
    Template(#[from] TemplateError),
}

/// The URL of an authentication service.
#[derive(Debug)]
pub(super) struct AuthUrl {
    /// `None` for the scheme of the client's request.
    https: Option<bool>,
    authority: Template,
    target: Template,
    /// For a host `NAME.NAMESPACE.svc[.DOMAIN]`: the Service's port, and the domain.
    service: Option<(Arc<Backend>, String)>,
}

impl AuthUrl {
    pub(super) fn parse(
        url: &str,
        find_backend: impl FnOnce(ObjectName, ServicePort) -> Arc<Backend>,
    ) -> Result<Self, AuthUrlError> {
        let (https, rest) = match url.split_once("://") {
            Some(("http", rest)) => (Some(false), rest),
            Some(("https", rest)) => (Some(true), rest),
            Some(("$scheme", rest)) => (None, rest),
            _ => return Err(AuthUrlError::InvalidScheme),
        };

        let ends = ["/", "?", "$request_uri", "$uri"].into_iter().filter_map(|end| rest.find(end));
        let (host_and_port, target) = rest.split_at(ends.min().unwrap_or(rest.len()));
        let authority = Template::parse_authority(host_and_port)?;

        let mut service = None;
        if !authority.has_variables() {
            let parsed = Authority::try_from(host_and_port).ok().filter(has_only_host_and_port);
            let parsed = parsed.ok_or(AuthUrlError::InvalidAuthority)?;

            let host = parsed.host().trim_end_matches('.').to_ascii_lowercase();
            let address = host.trim_matches(['[', ']']).parse();
            if host == "localhost" || address.is_ok_and(is_node_local) {
                return Err(AuthUrlError::NodeLocal);
            }

            let port = parsed.port_u16().unwrap_or(default_port(https == Some(true)));
            let labels: Vec<&str> = host.split('.').collect();
            if let [name, namespace, "svc", domain @ ..] = &labels[..] {
                let name = ObjectName::new(namespace, name);
                service = Some((find_backend(name, ServicePort::Number(port)), domain.join(".")));
            }
        }

        Ok(Self { https, authority, target: Template::parse(target)?, service })
    }

    /// Whether the request's host selects the service.
    pub(super) fn depends_on_host(&self) -> bool {
        self.authority.has_variables()
    }

    fn expand(&self, request: &Parts, info: &RequestInfo<'_>) -> Result<Uri, AuthError> {
        let scheme = if self.https.unwrap_or(info.https) { "https" } else { "http" };
        let authority = self.authority.expand(request, info, &[])?;
        let target = self.target.expand(request, info, &[])?;

        let target = rewrite::encode_url(&target);
        let slash = if target.starts_with('/') { "" } else { "/" };
        let uri = format!("{scheme}://{authority}{slash}{target}").parse();
        uri.map_err(AuthError::InvalidUrl)
    }
}

fn has_only_host_and_port(authority: &Authority) -> bool {
    let has_valid_port = authority.port_u16().is_some() || authority.host() == authority.as_str();
    !authority.host().is_empty() && !authority.as_str().contains('@') && has_valid_port
}

fn default_port(https: bool) -> u16 {
    if https { 443 } else { 80 }
}

/// Which certificates an authentication service may have.
#[derive(Debug)]
pub(super) enum Trust {
    /// Those of the CAs that the host trusts.
    System,
    /// Those of the CAs that the route lists. The server name in the value is a placeholder.
    Listed(Box<BackendTls>),
    /// All, for Traefik's `insecureSkipVerify`.
    Any,
}

impl Trust {
    /// Trusts the certificates in a PEM text. Returns `None` if there is no usable one.
    pub(super) fn from_pem(text: &str) -> Option<Self> {
        let listed = CertificateDer::pem_slice_iter(text.as_bytes());
        let trusted = TrustedCertificates::new(listed.collect::<Result<Vec<_>, _>>().ok()?);
        if trusted.is_empty() {
            return None;
        }
        Some(Self::Listed(Box::new(trusting(trusted)?)))
    }

    /// Returns how to verify the server of a URL, or `None` if there is nothing to verify.
    fn tls_for(&self, uri: &Uri) -> Result<Option<BackendTls>, AuthError> {
        static SYSTEM: LazyLock<Option<BackendTls>> =
            LazyLock::new(|| trusting(run_in_place(TrustedCertificates::of_system)));

        let shared = match self {
            _ if uri.scheme_str() != Some("https") => return Ok(None),
            Self::Any => return Ok(None),
            Self::System => SYSTEM.as_ref(),
            Self::Listed(tls) => Some(&**tls),
        };

        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).trim_end_matches('.');
        let server_name = ServerName::try_from(host.to_owned()).ok();
        let Some((shared, server_name)) = shared.zip(server_name) else {
            return Err(AuthError::Unverifiable { host: host.to_owned() });
        };

        // The pool keeps the connections of different server names apart, so those can share the ID.
        Ok(Some(BackendTls { id: shared.id, server_name, config: shared.config.clone() }))
    }
}

fn trusting(trusted: TrustedCertificates) -> Option<BackendTls> {
    let config = trusted.client_builder().ok()?.with_no_client_auth();
    Some(BackendTls::new(IpAddr::from(Ipv4Addr::UNSPECIFIED).into(), config))
}

/// Where an authentication service is.
struct Location {
    /// The addresses to try in order; never none.
    addresses: Vec<SocketAddr>,
    /// Whether they are those of pods in the namespace of the Ingress.
    is_own_service: bool,
}

/// Finds and reaches authentication services, and reports failures.
pub(super) struct AuthClient {
    http: SubrequestClient,
    cluster_domain: String,
    /// The results of the host's resolver, with their expiry.
    resolved: Mutex<HashMap<(String, u16), (Instant, Vec<SocketAddr>)>>,
    last_warning: Mutex<Option<Instant>>,
}

impl AuthClient {
    pub(super) fn new(cluster_domain: &str, guard: Option<Arc<AddressGuard>>) -> Self {
        Self {
            http: SubrequestClient::new(guard),
            cluster_domain: cluster_domain.trim_matches('.').to_ascii_lowercase(),
            resolved: Mutex::default(),
            last_warning: Mutex::default(),
        }
    }

    async fn locate(&self, auth: &ExternalAuth, uri: &Uri) -> Result<Location, AuthError> {
        let host = uri.host().unwrap_or_default();
        let mut is_own_service = false;
        let mut addresses = match &auth.url.service {
            Some((backend, domain)) if domain.is_empty() || *domain == self.cluster_domain => {
                let endpoints = backend.endpoints();
                is_own_service = !endpoints.is_chosen_by_tenant
                    && backend.service.namespace == auth.ingress.namespace;

                let mut addresses = endpoints.addresses.clone();
                let Some(first) = backend.next_index().checked_rem(addresses.len()) else {
                    return Err(AuthError::NoEndpoint {
                        service: backend.service.clone(),
                        port: backend.port.clone(),
                    });
                };
                addresses.rotate_left(first);
                addresses
            }
            _ => {
                let port =
                    uri.port_u16().unwrap_or(default_port(uri.scheme_str() == Some("https")));
                self.resolve(host.trim_matches(['[', ']']), port).await?
            }
        };

        addresses.retain(|address| !is_node_local(address.ip()));
        if addresses.is_empty() {
            return Err(AuthError::NodeLocal { host: host.to_owned() });
        }

        Ok(Location { addresses, is_own_service })
    }

    async fn resolve(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, AuthError> {
        let key = (host.to_owned(), port);
        let now = Instant::now();
        let cached = self.resolved.lock().get(&key).cloned();
        if let Some((_, addresses)) = cached.filter(|(expiry, _)| *expiry > now) {
            return Ok(addresses);
        }

        let found = tokio::net::lookup_host((host, port))
            .await
            .map_err(|source| AuthError::Resolve { host: host.to_owned(), source })?;
        let addresses: Vec<SocketAddr> = found.map(sockets::canonical).collect();

        let mut resolved = self.resolved.lock();
        if resolved.len() >= CACHED_HOSTS_MAX {
            resolved.clear();
        }
        resolved.insert(key, (now + ADDRESS_TTL, addresses.clone()));
        Ok(addresses)
    }

    fn warn(&self, ingress: &ObjectName, error: &AuthError) {
        let mut last = self.last_warning.lock();
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!(%ingress, error = error.to_string(), "the request to auth-url failed");
        }
    }
}

/// The external authentication of one Ingress.
#[derive(Debug)]
pub(super) struct ExternalAuth {
    pub(super) ingress: ObjectName,
    pub(super) url: AuthUrl,
    pub(super) trust: Trust,
    pub(super) method: Method,
    /// Where a client without credentials is redirected to.
    pub(super) sign_in: Option<Template>,
    /// The value of X-Auth-Request-Redirect, if it is not the request's path and query.
    pub(super) request_redirect: Option<Template>,
    /// The headers that are copied from the service's response to the backend's request.
    pub(super) identity_headers: Vec<HeaderName>,
    /// Whether error responses also carry the service's cookies.
    pub(super) always_sets_cookies: bool,
    /// Further headers for the service. An empty value removes the header.
    pub(super) request_headers: Vec<(HeaderName, Template)>,
    pub(super) relay: Option<Relay>,
}

/// How Traefik's forwardAuth differs: the client gets every answer other than a 2xx as it is.
#[derive(Debug)]
pub(super) struct Relay {
    /// Unless it is empty, the service gets only these of the client's headers.
    pub(super) client_headers: Vec<HeaderName>,
    /// The names of the service's cookies that the response of an admitted request carries.
    pub(super) cookies: Vec<String>,
    /// Matches the names of further identity headers.
    pub(super) identity_pattern: Option<Regex>,
    /// Whether the service gets X-Forwarded-Proto as an earlier Middleware has set it.
    pub(super) keeps_forwarded_proto: bool,
    /// An answer with a longer body admits nobody.
    pub(super) body_bytes_max: Option<usize>,
}

impl Relay {
    /// Turns a copy of the request's headers into those that Traefik sends.
    fn prepare(&self, headers: &mut HeaderMap, request: &Parts, info: &RequestInfo<'_>) {
        for name in request.headers.keys().filter(|name| !self.passes_header(name)) {
            headers.remove(name);
        }

        let proto = request.headers.get("x-forwarded-proto").filter(|_| self.keeps_forwarded_proto);
        for (name, value) in [
            ("x-forwarded-method", request.method.as_str()),
            ("x-forwarded-proto", proto.and_then(|it| it.to_str().ok()).unwrap_or(info.scheme())),
            ("x-forwarded-uri", variables::path_and_query(&request.uri)),
        ] {
            if let Ok(value) = HeaderValue::from_str(value) {
                headers.insert(name, value);
            }
        }
    }

    fn is_too_long(&self, answer: &Response<Bytes>) -> bool {
        // Only the start of a long body has been read.
        let announced = answer.headers().get(CONTENT_LENGTH);
        let announced: Option<usize> = announced.and_then(|it| it.to_str().ok()?.parse().ok());
        self.body_bytes_max.is_some_and(|max| announced.unwrap_or(answer.body().len()) > max)
    }

    fn passes_header(&self, name: &HeaderName) -> bool {
        self.client_headers.is_empty()
            || self.client_headers.contains(name)
            || name.as_str().starts_with("x-forwarded-")
    }

    fn passes_cookie(&self, cookie: &HeaderValue) -> bool {
        let name = cookie.as_bytes().split(|byte| *byte == b'=').next();
        self.cookies.iter().any(|wanted| Some(wanted.as_bytes()) == name)
    }
}

impl ExternalAuth {
    /// Removes what a client sent under the names of the identity headers.
    pub(super) fn remove_identity_headers(&self, headers: &mut HeaderMap) {
        headers::remove_aliases(&self.identity_headers, headers);
    }

    pub(super) fn redirect_to_sign_in(
        &self,
        request: &Parts,
        info: &RequestInfo<'_>,
    ) -> Option<Response<Bytes>> {
        let url = self.sign_in.as_ref()?.expand(request, info, &[]).ok()?;
        Some(redirect_response(StatusCode::FOUND, &url))
    }

    /// A 2xx from the service admits the request, 401 and 403 are passed on, and anything else is a 500.
    pub(super) async fn check(
        &self,
        client: &AuthClient,
        request: &mut Parts,
        info: &RequestInfo<'_>,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<(), Response<Bytes>> {
        let fail = |error: AuthError| {
            client.warn(&self.ingress, &error);
            error_response(StatusCode::INTERNAL_SERVER_ERROR)
        };

        let subrequest = self.build_subrequest(request, info).map_err(fail)?;
        let location = client.locate(self, subrequest.uri()).await.map_err(fail)?;
        let chosen_by = (!location.is_own_service).then_some(&*self.ingress.namespace);

        let tls = self.trust.tls_for(subrequest.uri()).map_err(fail)?;
        let answer = client
            .http
            .send(subrequest, &location.addresses, chosen_by, tls.as_ref(), TIMEOUT)
            .await
            .map_err(|error| fail(error.into()))?;
        if self.relay.as_ref().is_some_and(|relay| relay.is_too_long(&answer)) {
            return Err(error_response(StatusCode::UNAUTHORIZED));
        }
        if self.relay.is_some() && !answer.status().is_success() {
            return Err(relayed(answer));
        }

        let offered = answer.headers().get_all(SET_COOKIE).iter();
        let relay = self.relay.as_ref();
        cookies.extend(
            offered.filter(|it| relay.is_none_or(|relay| relay.passes_cookie(it))).cloned(),
        );

        match answer.status() {
            status if status.is_success() => {
                self.copy_identity(answer.headers(), &mut request.headers).map_err(fail)
            }
            status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
                let mut response = error_response(status);
                copy_header(&WWW_AUTHENTICATE, answer.headers(), response.headers_mut());
                Err(response)
            }
            status => Err(fail(AuthError::UnexpectedStatus(status))),
        }
    }

    /// Replaces the request's identity headers with those of the service's answer.
    fn copy_identity(&self, answer: &HeaderMap, request: &mut HeaderMap) -> Result<(), AuthError> {
        self.remove_identity_headers(request);

        let mut matched = Vec::new();
        if let Some(pattern) = self.relay.as_ref().and_then(|it| it.identity_pattern.as_ref()) {
            for name in matching_names(pattern, request)? {
                request.remove(name);
            }
            matched = matching_names(pattern, answer)?;
        }

        // Going by the answer copies a header once, however often it is listed.
        for name in answer.keys() {
            if self.identity_headers.contains(name) || matched.contains(name) {
                copy_header(name, answer, request);
            }
        }

        Ok(())
    }

    /// The client's headers without its body, and the headers that ingress-nginx adds.
    fn build_subrequest(
        &self,
        request: &Parts,
        info: &RequestInfo<'_>,
    ) -> Result<Request<()>, AuthError> {
        let text = |name: &str| request.headers.get(name).and_then(|value| value.to_str().ok());
        let depth: usize = text(DEPTH_HEADER).and_then(|depth| depth.parse().ok()).unwrap_or(0);
        if depth >= DEPTH_MAX {
            return Err(AuthError::TooDeep);
        }

        let uri = self.url.expand(request, info)?;
        let target = variables::path_and_query(&request.uri);
        let redirect = self.request_redirect.as_ref().map(|url| url.expand(request, info, &[]));
        let redirect = redirect.transpose()?;
        let original_host = text(HOST.as_str()).unwrap_or(info.host);

        let mut headers = request.headers.clone();
        for name in OMITTED_HEADERS {
            headers.remove(name);
        }
        if let Some(relay) = &self.relay {
            relay.prepare(&mut headers, request, info);
        }

        let added: [(&'static str, &str); 8] = [
            ("host", uri.host().unwrap_or_default()),
            ("x-original-url", &format!("{}://{original_host}{target}", info.scheme())),
            ("x-original-uri", target),
            ("x-original-method", request.method.as_str()),
            ("x-scheme", info.scheme()),
            ("x-sent-from", "nginx-ingress-controller"),
            ("x-auth-request-redirect", redirect.as_deref().unwrap_or(target)),
            (DEPTH_HEADER, &(depth + 1).to_string()),
        ];
        for (name, value) in added {
            let value = value.parse().map_err(|_| AuthError::InvalidHeader(name))?;
            headers.insert(name, value);
        }

        let own = headers::expand_all(&self.request_headers, request, info, &[]);
        let own = own.map_err(|_| AuthError::InvalidHeader("of auth-snippet"))?;
        headers::replace_all(
            own.into_iter().filter(|(name, _)| name != DEPTH_HEADER),
            &mut headers,
        );

        let mut subrequest = Request::new(());
        *subrequest.method_mut() = self.method.clone();
        *subrequest.uri_mut() = uri;
        *subrequest.headers_mut() = headers;
        Ok(subrequest)
    }
}

/// Returns the names that match, also if `_` is read as `-`, except those that only the proxy sets.
fn matching_names(pattern: &Regex, message: &HeaderMap) -> Result<Vec<HeaderName>, AuthError> {
    let bytes: usize = message.keys().map(|name| name.as_str().len()).sum();
    if pattern.size().saturating_mul(bytes) > SEARCH_COST_MAX {
        return Err(AuthError::TooManyNames);
    }

    let matching = message.keys().filter(|name| {
        let name = name.as_str();
        let is_reserved = ["host", "x-forwarded-for", DEPTH_HEADER].contains(&name)
            || headers::modifiable_name(name).is_err();
        let alias = name.contains('_').then(|| name.replace('_', "-"));

        let mut spellings = [Some(name), alias.as_deref()].into_iter().flatten();
        !is_reserved && spellings.any(|it| pattern.is_match(capitalized(it).as_str()))
    });
    Ok(matching.cloned().collect())
}

/// Spells a name as Go does, such as `X-Auth-User`. Users write their expressions for that.
fn capitalized(name: &str) -> String {
    let mut text = String::with_capacity(name.len());
    for character in name.chars() {
        let starts_word = text.is_empty() || text.ends_with('-');
        text.push(if starts_word { character.to_ascii_uppercase() } else { character });
    }
    text
}

/// The service's answer, without the headers that describe its connection.
fn relayed(answer: Response<Bytes>) -> Response<Bytes> {
    let (head, body) = answer.into_parts();
    let mut response = Response::new(body);
    *response.status_mut() = head.status;
    *response.headers_mut() = head.headers;

    for name in OMITTED_HEADERS.into_iter().chain(["keep-alive", "trailer"]) {
        response.headers_mut().remove(name);
    }
    response
}

fn copy_header(name: &HeaderName, from: &HeaderMap, to: &mut HeaderMap) {
    for value in from.get_all(name).iter().filter(|value| !value.is_empty()) {
        headers::append(to, name, value.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ingress::table::budget::object_charge;
    use crate::stdx::regex::Options;

    #[test]
    fn an_expression_matches_aliases_but_not_the_headers_of_the_proxy() {
        let mut message = HeaderMap::new();
        for name in ["host", "content-length", DEPTH_HEADER, "x-auth-id", "x_auth_id", "accept"] {
            message.insert(name, HeaderValue::from_static("1"));
        }

        for (pattern, expected) in [("^X-Auth-", 2), ("^x-auth-", 0), (".", 3)] {
            let regex = Regex::compile(pattern, Options::default(), &mut object_charge()).unwrap();
            assert_eq!(matching_names(&regex, &message).unwrap().len(), expected, "{pattern}");
        }
    }

    #[test]
    fn an_https_service_is_verified_under_the_name_in_its_url() {
        let ca = rcgen::generate_simple_self_signed(["auth.test".to_owned()]).unwrap().cert.pem();
        let listed = Trust::from_pem(&ca).unwrap();
        let name = |trust: &Trust, url: &'static str| {
            let tls = trust.tls_for(&Uri::from_static(url)).unwrap();
            tls.map(|tls| tls.server_name.to_str().into_owned())
        };

        assert_eq!(name(&listed, "https://auth.test:8443/check").unwrap(), "auth.test");
        assert_eq!(name(&listed, "https://[2001:db8::1]/").unwrap(), "2001:db8::1");
        assert_eq!(name(&listed, "http://auth.test/"), None);
        assert_eq!(name(&Trust::Any, "https://auth.test/"), None);
        assert!(Trust::from_pem("no certificate").is_none());
    }
}
