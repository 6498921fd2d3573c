//! Authenticates the ID tokens of an OpenID Connect issuer, as kube-apiserver's `--oidc-*` flags do.
//!
//! The issuer is first contacted when one of its tokens arrives, so it may be down when the server
//! starts, or run in the cluster itself.

mod key_cache;
mod keys;

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use jiff::Timestamp;
use serde::Deserialize;

pub(crate) use self::key_cache::FetchJson;
use self::key_cache::{KeyCache, KeysUnavailable};
pub(crate) use self::keys::Algorithm;
use super::CREDENTIAL_ID;
use super::jwt::{Signer, decode_json};
use crate::client::User;
use crate::object::Value;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

/// How far the issuer's clock may be ahead, for the `nbf` claim.
const NOT_BEFORE_LEEWAY_SECONDS: f64 = 60.0;

/// Which ID tokens are accepted, and how their claims become a user.
#[derive(Clone, Debug, Default)]
pub(crate) struct OidcConfig {
    pub(crate) issuer: String,
    pub(crate) client_id: String,
    pub(crate) username_claim: String,
    pub(crate) username_prefix: String,
    pub(crate) groups_claim: Option<String>,
    pub(crate) groups_prefix: String,
    pub(crate) required_claims: Vec<(String, String)>,
    pub(crate) algorithms: Vec<Algorithm>,
}

/// Authenticates the ID tokens of one issuer.
pub(crate) struct OidcAuthenticator {
    config: OidcConfig,
    keys: Arc<KeyCache>,
    clock: SharedClock,
}

/// Why an ID token is refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum IdTokenError {
    #[error("verify token: {0}")]
    Unverified(#[from] VerifyError),
    #[error("expected audience {expected:?} got {found:?}")]
    WrongAudience { expected: String, found: Vec<String> },
    #[error("token is expired")]
    Expired,
    #[error("token is not valid yet")]
    NotYetValid,
    #[error("required claim {0} not present in ID token")]
    RequiredClaimMissing(String),
    #[error("required claim {name} value does not match. Got = {found}, want = {wanted:?}")]
    RequiredClaimDiffers { name: String, found: String, wanted: String },
    #[error("username claim {0:?} is missing or not a string")]
    NoUsername(String),
    #[error("email not verified")]
    EmailNotVerified,
    #[error("groups claim {0:?} is distributed, which is not supported")]
    DistributedGroups(String),
    #[error("groups claim {0:?} is not a string or a list of strings")]
    InvalidGroups(String),
}

/// Why an ID token cannot be shown to come from the issuer.
#[derive(Debug, thiserror::Error)]
pub(super) enum VerifyError {
    #[error("malformed token")]
    Malformed,
    #[error("the token has unsupported critical header fields")]
    CriticalHeader,
    #[error("the algorithm {:.16} is not in --oidc-signing-algs", .0.escape_debug().to_string())]
    AlgorithmNotAllowed(String),
    #[error(transparent)]
    Keys(#[from] KeysUnavailable),
    #[error("failed to verify id token signature")]
    Signature,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: String,
    /// The JWS `crit` header: extensions that a verifier must understand. clusterd supports none.
    #[serde(default)]
    crit: Vec<String>,
}

impl OidcAuthenticator {
    pub(crate) fn new(
        config: OidcConfig,
        fetch: FetchJson,
        clock: SharedClock,
        tasks: &Tasks,
    ) -> Self {
        let keys = KeyCache::new(config.issuer.clone(), fetch, clock.clone(), tasks.clone());
        Self { config, keys, clock }
    }

    /// Returns whether `token` is a JWT that claims to be from this issuer.
    pub(super) fn is_issuer_of(&self, token: &str) -> bool {
        Signer::issuer_of(token).is_some_and(|issuer| self.config.is_issuer(&issuer))
    }

    /// Verifies an ID token and returns its user. Errors never quote the token.
    pub(super) async fn authenticate(&self, token: &str) -> Result<User, IdTokenError> {
        let claims = self.verify_signature(token).await?;
        self.config.validate_claims(&claims, self.clock.now())?;
        self.config.user_from_claims(&claims)
    }

    /// Verifies the token's signature and returns its claims.
    async fn verify_signature(&self, token: &str) -> Result<Value, VerifyError> {
        let (signed, signature) = token.rsplit_once('.').ok_or(VerifyError::Malformed)?;
        let (header, payload) = signed.split_once('.').ok_or(VerifyError::Malformed)?;

        let header: Header = decode_json(header).ok_or(VerifyError::Malformed)?;
        if !header.crit.is_empty() {
            return Err(VerifyError::CriticalHeader);
        }
        let allowed = self.config.algorithms.iter().find(|it| it.name() == header.alg);
        let Some(&algorithm) = allowed else {
            return Err(VerifyError::AlgorithmNotAllowed(header.alg));
        };

        let signature = BASE64.decode(signature).map_err(|_| VerifyError::Malformed)?;
        let verifies = |key: &keys::PublicKey| {
            key.verifies(&header.kid, algorithm, signed.as_bytes(), &signature)
        };
        // If no cached key verifies the signature, the issuer may have rotated its keys.
        if !self.keys.cached().iter().any(verifies)
            && !self.keys.refreshed().await?.iter().any(verifies)
        {
            return Err(VerifyError::Signature);
        }

        decode_json(payload).ok_or(VerifyError::Malformed)
    }
}

/// Reads a claim that is a string or a list of strings. An absent claim is an empty list.
fn string_or_list(claim: &Value) -> Option<Vec<&str>> {
    match claim {
        Value::Null => Some(Vec::new()),
        Value::String(one) => Some(vec![one.as_str()]),
        Value::Array(items) => items.iter().map(Value::as_str).collect(),
        _ => None,
    }
}

impl OidcConfig {
    /// Google sends some of its tokens with an issuer that lacks the scheme. No other issuer may.
    fn is_issuer(&self, claimed: &str) -> bool {
        claimed == self.issuer
            || (self.issuer == "https://accounts.google.com" && claimed == "accounts.google.com")
    }

    fn validate_claims(&self, claims: &Value, now: Timestamp) -> Result<(), IdTokenError> {
        let audiences = string_or_list(&claims["aud"]).unwrap_or_default();
        if !audiences.contains(&self.client_id.as_str()) {
            return Err(IdTokenError::WrongAudience {
                expected: self.client_id.clone(),
                found: audiences.into_iter().map(str::to_owned).collect(),
            });
        }

        let now = now.as_second() as f64;
        if claims["exp"].as_f64().is_none_or(|expiry| expiry < now) {
            return Err(IdTokenError::Expired);
        }
        let is_reached = |start: f64| start <= now + NOT_BEFORE_LEEWAY_SECONDS;
        if !claims["nbf"].is_null() && !claims["nbf"].as_f64().is_some_and(is_reached) {
            return Err(IdTokenError::NotYetValid);
        }

        for (name, wanted) in &self.required_claims {
            match claims.get(name) {
                None => return Err(IdTokenError::RequiredClaimMissing(name.clone())),
                Some(value) if value.as_str() == Some(wanted.as_str()) => {}
                Some(value) => {
                    return Err(IdTokenError::RequiredClaimDiffers {
                        name: name.clone(),
                        found: value.to_string(),
                        wanted: wanted.clone(),
                    });
                }
            }
        }

        Ok(())
    }

    fn user_from_claims(&self, claims: &Value) -> Result<User, IdTokenError> {
        let claim = &self.username_claim;
        let name = claims[claim].as_str().filter(|name| !name.is_empty());
        let name = name.ok_or_else(|| IdTokenError::NoUsername(claim.clone()))?;
        if claim == "email" && claims.get("email_verified").is_some_and(|it| *it != true) {
            return Err(IdTokenError::EmailNotVerified);
        }

        let mut user = User { name: format!("{}{name}", self.username_prefix), ..User::default() };
        if let Some(claim) = &self.groups_claim {
            if claims[claim].is_null() && !claims["_claim_names"][claim].is_null() {
                return Err(IdTokenError::DistributedGroups(claim.clone()));
            }
            let groups = string_or_list(&claims[claim])
                .ok_or_else(|| IdTokenError::InvalidGroups(claim.clone()))?;
            user.groups = groups.iter().map(|it| format!("{}{it}", self.groups_prefix)).collect();
        }

        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            user.extra.insert(CREDENTIAL_ID.to_owned(), vec![format!("JTI={id}")]);
        }

        Ok(user)
    }
}

#[cfg(test)]
mod tests;
