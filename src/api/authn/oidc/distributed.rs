//! Resolves a groups claim that a token refers to and does not contain (OpenID Connect Core, 5.6.2).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::key_cache::FetchError;
use super::{ClaimError, KeyCache, Mapping, OidcAuthenticator, VerifyError};
use crate::api::authn::jwt::Signer;
use crate::object::{Value, meta};

const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a response is reused, which is as long as upstream caches a whole token.
const RESPONSE_AGE_MAX: Duration = Duration::from_secs(10);
const CACHE_BYTES_MAX: usize = 4 << 20;
const SIGNERS_MAX: usize = 16;

/// Why a distributed claim has no value.
#[derive(Debug, thiserror::Error)]
pub(in crate::api::authn) enum DistributedClaimError {
    #[error("_claim_sources has no endpoint for it")]
    NoEndpoint,
    #[error(transparent)]
    Fetch(FetchError),
    #[error("no response within {FETCH_TIMEOUT:?}")]
    Timeout,
    #[error(transparent)]
    Unverified(#[from] VerifyError),
    #[error(transparent)]
    Invalid(#[from] ClaimError),
    #[error("the endpoint's token does not have the claim")]
    Missing,
}

/// What is cached about the endpoints that one issuer's tokens name.
#[derive(Default)]
pub(in crate::api::authn) struct ClaimSources {
    responses: Mutex<HashMap<Endpoint, Response>>,
    /// The keys of the other issuers that have signed responses, the oldest first.
    signers: Mutex<Vec<Arc<KeyCache>>>,
}

#[derive(PartialEq, Eq, Hash)]
struct Endpoint {
    url: String,
    access_token: String,
}

struct Response {
    token: String,
    /// In monotonic time.
    expires_at: Duration,
}

impl OidcAuthenticator {
    /// Adds the groups to the verified `claims`, if they are distributed.
    pub(super) async fn resolve_groups(
        &self,
        claims: &mut Value,
    ) -> Result<(), DistributedClaimError> {
        let Mapping::Claim { name, .. } = &self.rules.groups else { return Ok(()) };
        if !claims[name].is_null() || claims["_claim_names"][name].is_null() {
            return Ok(());
        }

        let source = &claims["_claim_sources"][meta::text(claims, &["_claim_names", name])];
        let endpoint = Endpoint {
            url: source["endpoint"].as_str().ok_or(DistributedClaimError::NoEndpoint)?.to_owned(),
            access_token: meta::text(source, &["access_token"]).to_owned(),
        };
        let token = self.fetch_claim_token(endpoint).await?;

        let signer = Signer::issuer_of(&token).ok_or(VerifyError::Malformed)?;
        let fetched = self.verify_signature(&self.keys_of(&signer), &token).await?;
        self.rules.check_validity(&fetched, self.clock.now())?;

        claims[name] = fetched.get(name).ok_or(DistributedClaimError::Missing)?.clone();
        Ok(())
    }

    async fn fetch_claim_token(&self, endpoint: Endpoint) -> Result<String, DistributedClaimError> {
        let now = self.clock.monotonic();
        if let Some(cached) = self.sources.responses.lock().get(&endpoint)
            && cached.expires_at > now
        {
            return Ok(cached.token.clone());
        }

        let body = self.keys.get(&endpoint.url, &endpoint.access_token);
        let body = tokio::time::timeout(FETCH_TIMEOUT, body)
            .await
            .map_err(|_| DistributedClaimError::Timeout)?
            .map_err(DistributedClaimError::Fetch)?;
        let token = String::from_utf8_lossy(&body).trim().to_owned();

        let mut responses = self.sources.responses.lock();
        responses.retain(|_, response| response.expires_at > now);
        let cached_bytes: usize = responses
            .iter()
            .map(|(key, response)| key.url.len() + key.access_token.len() + response.token.len())
            .sum();

        if cached_bytes + token.len() <= CACHE_BYTES_MAX {
            let expires_at = now + RESPONSE_AGE_MAX;
            responses.insert(endpoint, Response { token: token.clone(), expires_at });
        }
        Ok(token)
    }

    /// Any issuer may sign a response, because the trusted one has chosen the endpoint.
    fn keys_of(&self, issuer: &str) -> Arc<KeyCache> {
        let mut signers = self.sources.signers.lock();
        let known = signers.iter().chain([&self.keys]).find(|keys| keys.source.is_issuer(issuer));
        if let Some(keys) = known {
            return keys.clone();
        }

        if signers.len() == SIGNERS_MAX {
            signers.remove(0);
        }
        let keys = self.keys.for_issuer(issuer);
        signers.push(keys.clone());
        keys
    }
}
