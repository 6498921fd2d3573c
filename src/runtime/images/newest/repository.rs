//! Reads digests, manifests and configurations from one repository of a registry.
//!
//! A tenant chooses the registry, so every answer is limited in size, and no error quotes one.

use std::collections::BTreeMap;
use std::time::Duration;

use http::header::{ACCEPT, CONTENT_TYPE, LOCATION, RETRY_AFTER, USER_AGENT, WWW_AUTHENTICATE};
use http::{Method, StatusCode};
use reqwest::{RequestBuilder, Response};
use url::{Url, form_urlencoded};

use super::endpoint::Endpoint;
use crate::object::Value;
use crate::runtime::engine::{Credentials, IDENTITY_TOKEN_USER};
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::stdx::budget::MIB;
use crate::stdx::crypto::sha256_hex;
use crate::stdx::net::connector::http_client;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);
const BODY_BYTES_MAX: usize = MIB;
const REDIRECTS_MAX: usize = 5;
const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json";

/// Each message continues a sentence that begins with the registry's address.
#[derive(Debug, thiserror::Error)]
pub(super) enum RegistryError {
    #[error("cannot be asked: {0:#}")]
    Settings(anyhow::Error),
    #[error("cannot be reached: {0}")]
    Connection(String),
    #[error("has not answered in time")]
    Timeout,
    #[error("denies access; check the namespace's pull secret or the node's login")]
    Denied,
    #[error("does not have the image")]
    NotFound,
    #[error("has no image for the platform of this node")]
    NoPlatform,
    #[error("limits the rate of requests")]
    RateLimited { seconds: u64 },
    #[error("has answered {0}")]
    Status(StatusCode),
    #[error("has sent {0}")]
    Invalid(&'static str),
}

type Result<T> = std::result::Result<T, RegistryError>;

impl From<reqwest::Error> for RegistryError {
    fn from(error: reqwest::Error) -> Self {
        // The URL of a redirect may have a signature.
        Self::Connection(anyhow::Error::new(error.without_url()).root_cause().to_string())
    }
}

/// How requests prove who sends them. The registry says which it wants when it refuses the first one.
enum Authorization {
    None,
    Basic,
    Bearer(String),
}

pub(super) struct Repository {
    client: reqwest::Client,
    endpoint: Endpoint,
    path: String,
    login: Option<Credentials>,
    authorization: Authorization,
}

impl Repository {
    pub(super) async fn open(endpoint: &Endpoint, path: &str) -> Result<Self> {
        let endpoint = endpoint.clone();
        let own = endpoint.clone();
        let tls =
            run_on_blocking_thread(move || own.tls()).await.map_err(RegistryError::Settings)?;

        let client =
            http_client(&endpoint.to_string(), tls).connect_timeout(CONNECT_TIMEOUT).build()?;
        let authorization = Authorization::None;
        Ok(Self { client, endpoint, path: path.to_owned(), login: None, authorization })
    }

    pub(super) fn use_login(&mut self, login: Option<Credentials>) {
        self.login = login;
        self.authorization = Authorization::None;
    }

    /// Returns the digest for which a tag stands. Docker Hub does not count a HEAD request as a pull.
    pub(super) async fn digest_of(&mut self, tag: &str) -> Result<String> {
        let response = self.fetch(Method::HEAD, &format!("manifests/{tag}")).await?;
        if let Some(digest) =
            header(&response, "docker-content-digest").filter(|own| is_digest(own))
        {
            return Ok(digest.to_owned());
        }

        let response = self.fetch(Method::GET, &format!("manifests/{tag}")).await?;
        Ok(digest_of(&read(response).await?))
    }

    pub(super) async fn manifest(&mut self, digest: &str) -> Result<Value> {
        self.verified("manifests", digest).await
    }

    pub(super) async fn blob(&mut self, digest: &str) -> Result<Value> {
        self.verified("blobs", digest).await
    }

    /// Docker verifies the same digests when it pulls, so it gets exactly the image that was judged.
    async fn verified(&mut self, kind: &str, digest: &str) -> Result<Value> {
        if !is_digest(digest) {
            return Err(RegistryError::Invalid("a digest that is not SHA-256"));
        }

        let body = read(self.fetch(Method::GET, &format!("{kind}/{digest}")).await?).await?;
        if digest_of(&body) != digest {
            return Err(RegistryError::Invalid("content that does not match its digest"));
        }
        parse(&body)
    }

    async fn fetch(&mut self, method: Method, resource: &str) -> Result<Response> {
        let url = self.url(None, &format!("{}/v2/{}/{resource}", self.endpoint, self.path))?;
        let mut response = self.follow(&method, &url).await?;

        if response.status() == StatusCode::UNAUTHORIZED {
            let challenge = header(&response, WWW_AUTHENTICATE.as_str()).unwrap_or("").to_owned();
            self.authorization = match parse_challenge(&challenge) {
                Some(parameters) => Authorization::Bearer(self.token(&parameters).await?),
                None if self.login.is_some() => Authorization::Basic,
                None => return Err(RegistryError::Denied),
            };
            response = self.follow(&method, &url).await?;
        }
        accepted(response)
    }

    /// Follows redirects. Blobs are often on another host, which must not get the login.
    async fn follow(&self, method: &Method, first: &Url) -> Result<Response> {
        let mut url = first.clone();
        for _ in 0..=REDIRECTS_MAX {
            let request = self.request(method.clone(), url.clone()).header(ACCEPT, MANIFEST_TYPES);
            let request = match &self.authorization {
                _ if url.origin() != first.origin() => request,
                Authorization::None => request,
                Authorization::Basic => self.with_password(request),
                Authorization::Bearer(token) => request.bearer_auth(token),
            };

            let response = request.send().await?;
            match header(&response, LOCATION.as_str()) {
                Some(next) if response.status().is_redirection() => {
                    url = self.url(Some(&url), next)?
                }
                _ => return Ok(response),
            }
        }
        Err(RegistryError::Invalid("too many redirects"))
    }

    async fn token(&self, challenge: &BTreeMap<&str, &str>) -> Result<String> {
        let mut realm = self.url(None, challenge.get("realm").unwrap_or(&""))?;
        let scope = format!("repository:{}:pull", self.path);
        let mut pairs = vec![("scope", scope.as_str())];
        pairs.extend(challenge.get("service").map(|service| ("service", *service)));

        let request = match self.login.as_ref().filter(|own| own.username == IDENTITY_TOKEN_USER) {
            Some(login) => {
                pairs.extend([("grant_type", "refresh_token"), ("client_id", "clusterd")]);
                pairs.push(("refresh_token", &login.password));
                let form =
                    form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
                let request = self.request(Method::POST, realm).body(form);
                request.header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            }
            None => {
                realm.query_pairs_mut().extend_pairs(pairs);
                self.with_password(self.request(Method::GET, realm))
            }
        };

        let answer = parse(&read(accepted(request.send().await?)?).await?)?;
        let token = answer["token"].as_str().or(answer["access_token"].as_str());
        token.map(str::to_owned).ok_or(RegistryError::Invalid("no token"))
    }

    fn request(&self, method: Method, url: Url) -> RequestBuilder {
        self.client.request(method, url).header(USER_AGENT, "clusterd")
    }

    fn with_password(&self, request: RequestBuilder) -> RequestBuilder {
        match &self.login {
            Some(login) => request.basic_auth(&login.username, Some(&login.password)),
            None => request,
        }
    }

    /// A registry with TLS cannot send a client, or its login, to an address without.
    fn url(&self, base: Option<&Url>, text: &str) -> Result<Url> {
        let url = Url::options().base_url(base).parse(text).ok();
        let url = url.filter(|url| url.scheme() == "https" || self.endpoint.allows_plain_text());
        url.ok_or(RegistryError::Invalid("an address that is invalid, or not HTTPS"))
    }
}

fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

fn accepted(response: Response) -> Result<Response> {
    match response.status() {
        StatusCode::OK => Ok(response),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Err(RegistryError::Denied),
        StatusCode::NOT_FOUND => Err(RegistryError::NotFound),
        StatusCode::TOO_MANY_REQUESTS => {
            let seconds =
                header(&response, RETRY_AFTER.as_str()).and_then(|text| text.parse().ok());
            Err(RegistryError::RateLimited { seconds: seconds.unwrap_or(0) })
        }
        other => Err(RegistryError::Status(other)),
    }
}

async fn read(mut response: Response) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > BODY_BYTES_MAX {
            return Err(RegistryError::Invalid("an answer of more than 1 MiB"));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

fn parse(body: &[u8]) -> Result<Value> {
    serde_json::from_slice(body).ok().ok_or(RegistryError::Invalid("an answer that is not JSON"))
}

fn digest_of(body: &[u8]) -> String {
    format!("sha256:{}", sha256_hex(body))
}

fn is_digest(text: &str) -> bool {
    let hex = text.strip_prefix("sha256:").unwrap_or("");
    hex.len() == 64 && hex.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Returns the parameters of `Bearer realm="...",service="..."`, or `None` for another scheme.
fn parse_challenge(challenge: &str) -> Option<BTreeMap<&str, &str>> {
    let (scheme, parameters) = challenge.split_once(' ')?;
    let pairs = parameters.split(',').filter_map(|pair| {
        let (name, value) = pair.split_once('=')?;
        Some((name.trim(), value.trim().trim_matches('"')))
    });
    scheme.eq_ignore_ascii_case("bearer").then(|| pairs.collect())
}
