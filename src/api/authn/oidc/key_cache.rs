//! Discovers and caches an issuer's signing keys.
//!
//! Anyone can send a token with an unknown key, so refreshes are rate-limited and shared between requests.
//! The last known keys stay in use while the issuer is unreachable.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::watch;

use super::keys::PublicKey;
use crate::object::{Value, meta};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

/// The minimum time from the end of one refresh to the start of the next.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// Maximum age of the cached signing keys. Using older keys starts a background refresh, so that a key
/// that the issuer has withdrawn stops working.
const KEYS_AGE_MAX: Duration = Duration::from_secs(10 * 60);
/// Total timeout for fetching the OIDC discovery document and the JSON Web Key Set.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);
const KEYS_MAX: usize = 100;

/// Fetches the document at an HTTPS URL.
pub(crate) type Fetch =
    Arc<dyn Fn(FetchRequest) -> BoxFuture<'static, Result<Bytes, FetchError>> + Send + Sync>;

pub(crate) struct FetchRequest {
    pub(crate) url: String,
    /// If empty, the host's CAs are trusted.
    pub(crate) ca_pem: String,
    /// If empty, the request is anonymous.
    pub(crate) bearer_token: String,
}

/// The error of whichever HTTP client is behind [`Fetch`].
pub(super) type FetchError = Box<dyn std::error::Error + Send + Sync>;

/// Why a refresh failed.
#[derive(Debug, thiserror::Error)]
enum RefreshError {
    #[error(transparent)]
    Fetch(FetchError),
    #[error("the document at {url} is not JSON: {cause}")]
    NotJson { url: String, cause: serde_json::Error },
    #[error("no response within {REFRESH_TIMEOUT:?}")]
    Timeout,
    #[error("the server is shutting down")]
    ShuttingDown,
    #[error("the issuer calls itself {0:?}; the configured issuer URL must be exactly that")]
    OtherIssuer(String),
    #[error("the document at jwks_uri has no keys")]
    NoKeys,
}

/// The failure of the last refresh, which all requests until the next one share.
#[derive(Clone, Debug, thiserror::Error)]
#[error("failed to fetch the OIDC issuer's keys: {0}")]
pub(in crate::api::authn) struct KeysUnavailable(#[source] Arc<RefreshError>);

/// Where an issuer's keys come from.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct KeySource {
    pub(crate) issuer: String,
    /// The URL of the discovery document, if that is not below the issuer's URL.
    pub(crate) discovery_url: Option<String>,
    /// If empty, the host's CAs are trusted.
    pub(crate) ca_pem: String,
}

impl KeySource {
    /// Google sends some of its tokens with an issuer that lacks the scheme. No other issuer may.
    pub(crate) fn is_issuer(&self, claimed: &str) -> bool {
        claimed == self.issuer
            || (self.issuer == "https://accounts.google.com" && claimed == "accounts.google.com")
    }
}

/// The signing keys of one issuer.
pub(in crate::api::authn) struct KeyCache {
    pub source: KeySource,
    fetch: Fetch,
    clock: SharedClock,
    tasks: Tasks,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    keys: Arc<[PublicKey]>,
    /// When the last refresh ended, in monotonic time.
    attempted_at: Option<Duration>,
    is_refreshing: bool,
    /// Why the last refresh failed.
    error: Option<KeysUnavailable>,
}

impl KeyCache {
    pub fn new(source: KeySource, fetch: Fetch, clock: SharedClock, tasks: Tasks) -> Arc<Self> {
        Arc::new(Self { source, fetch, clock, tasks, state: watch::Sender::default() })
    }

    /// Returns an empty cache for another issuer, for which the same CAs are trusted.
    pub(super) fn for_issuer(&self, issuer: &str) -> Arc<Self> {
        let ca_pem = self.source.ca_pem.clone();
        let source = KeySource { issuer: issuer.to_owned(), discovery_url: None, ca_pem };
        Self::new(source, self.fetch.clone(), self.clock.clone(), self.tasks.clone())
    }

    /// Fetches a document, trusting the issuer's CAs.
    pub(super) async fn get(&self, url: &str, bearer_token: &str) -> Result<Bytes, FetchError> {
        let request = FetchRequest {
            url: url.to_owned(),
            ca_pem: self.source.ca_pem.clone(),
            bearer_token: bearer_token.to_owned(),
        };
        (self.fetch)(request).await
    }

    async fn get_json(&self, url: String) -> Result<Value, RefreshError> {
        let body = self.get(&url, "").await.map_err(RefreshError::Fetch)?;
        serde_json::from_slice(&body).map_err(|cause| RefreshError::NotJson { url, cause })
    }

    /// Returns the known keys without waiting.
    pub(super) fn cached(self: &Arc<Self>) -> Arc<[PublicKey]> {
        self.refresh_if_older_than(KEYS_AGE_MAX);
        self.state.borrow().keys.clone()
    }

    /// Refreshes the keys if the rate limit allows it. Returns the result of the last refresh.
    pub(super) async fn refreshed(self: &Arc<Self>) -> Result<Arc<[PublicKey]>, KeysUnavailable> {
        self.refresh_if_older_than(REFRESH_INTERVAL_MIN);

        // The channel cannot close while `self` holds its sender.
        let mut changes = self.state.subscribe();
        let state = changes.wait_for(|state| !state.is_refreshing).await;
        let state = state.map_err(|_| KeysUnavailable(Arc::new(RefreshError::ShuttingDown)))?;
        state.error.clone().map_or_else(|| Ok(state.keys.clone()), Err)
    }

    pub async fn check_available(self: &Arc<Self>) -> Result<(), KeysUnavailable> {
        self.refreshed().await.map(drop)
    }

    /// Refreshes the signing keys in a separate task, so that cancelling one request does not abort a
    /// refresh that other requests are waiting for.
    fn refresh_if_older_than(self: &Arc<Self>, age: Duration) {
        let now = self.clock.monotonic();
        let begins = self.state.send_if_modified(|state| {
            let is_due = state.attempted_at.is_none_or(|time| now.saturating_sub(time) >= age);
            is_due && !std::mem::replace(&mut state.is_refreshing, true)
        });

        if begins {
            let cache = self.clone();
            self.tasks.spawn_once("OIDC key refresh", async move { cache.refresh().await });
        }
    }

    async fn refresh(&self) {
        let stop = self.tasks.stop_token();
        let fetch = tokio::time::timeout(REFRESH_TIMEOUT, self.fetch_keys());
        let result = match stop.run_until_cancelled(fetch).await {
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(RefreshError::Timeout),
            None => Err(RefreshError::ShuttingDown),
        };

        let issuer = self.source.issuer.as_str();
        self.state.send_modify(|state| {
            let last_error = state.error.take();
            match result {
                Ok(keys) => state.keys = keys,
                Err(cause) => {
                    let error = KeysUnavailable(Arc::new(cause));
                    let is_new =
                        last_error.is_none_or(|last| last.to_string() != error.to_string());
                    if is_new && !stop.is_cancelled() {
                        tracing::warn!(issuer, "{error}");
                    }
                    state.error = Some(error);
                }
            }

            state.attempted_at = Some(self.clock.monotonic());
            state.is_refreshing = false;
        });
    }

    async fn fetch_keys(&self) -> Result<Arc<[PublicKey]>, RefreshError> {
        let KeySource { issuer, discovery_url, .. } = &self.source;
        let url = discovery_url.clone().unwrap_or_else(|| {
            format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'))
        });

        let discovery = self.get_json(url).await?;
        let declared = meta::text(&discovery, &["issuer"]);
        if declared != issuer.as_str() {
            return Err(RefreshError::OtherIssuer(declared.to_owned()));
        }

        let url = meta::text(&discovery, &["jwks_uri"]).to_owned();
        let key_set = self.get_json(url).await?;
        let keys = key_set["keys"].as_array().ok_or(RefreshError::NoKeys)?;
        Ok(keys.iter().filter_map(PublicKey::parse).take(KEYS_MAX).collect())
    }
}
