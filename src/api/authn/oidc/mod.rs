//! Authenticates the ID tokens of one OpenID Connect issuer.
//!
//! The issuer is first contacted when one of its tokens arrives, so it may be down when the server
//! starts, or run in the cluster itself.

mod claims;
mod distributed;
mod expression;
mod key_cache;
mod keys;

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde::Deserialize;

use self::claims::ClaimError;
pub(crate) use self::claims::{ClaimRules, Condition, Mapping};
pub(super) use self::distributed::ClaimSources;
use self::distributed::DistributedClaimError;
pub(super) use self::expression::{TokenExpression, Variable};
pub(crate) use self::key_cache::{Fetch, KeySource};
pub(super) use self::key_cache::{KeyCache, KeysUnavailable};
pub(crate) use self::keys::Algorithm;
use super::jwt::decode_json;
use crate::client::User;
use crate::object::Value;
use crate::stdx::clock::SharedClock;

/// The settings of one issuer, from the `--oidc-*` flags or the authentication file.
#[derive(Debug)]
pub(crate) struct OidcConfig {
    pub(crate) source: KeySource,
    pub(crate) algorithms: Vec<Algorithm>,
    pub(crate) rules: ClaimRules,
}

/// Authenticates the ID tokens of one issuer.
pub(super) struct OidcAuthenticator {
    pub(super) keys: Arc<KeyCache>,
    pub(super) algorithms: Vec<Algorithm>,
    pub(super) rules: ClaimRules,
    pub(super) clock: SharedClock,
    pub(super) sources: ClaimSources,
}

/// Why an ID token is refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum IdTokenError {
    #[error("verify token: {0}")]
    Unverified(#[from] VerifyError),
    #[error(transparent)]
    Claims(#[from] ClaimError),
    #[error("could not resolve the distributed groups claim: {0}")]
    Distributed(#[from] DistributedClaimError),
}

/// Why an ID token cannot be shown to come from the issuer.
#[derive(Debug, thiserror::Error)]
pub(super) enum VerifyError {
    #[error("malformed token")]
    Malformed,
    #[error("the token has unsupported critical header fields")]
    CriticalHeader,
    #[error("the algorithm {:.16} is unsupported or not in --oidc-signing-algs", .0.escape_debug().to_string())]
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
    /// Verifies an ID token that names this issuer, and returns its user. Errors never quote the token.
    pub(super) async fn authenticate(&self, token: &str) -> Result<User, IdTokenError> {
        let mut claims = self.verify_signature(&self.keys, token).await?;

        // A token that is refused anyway causes no request to a claim's endpoint.
        self.rules.check_validity(&claims, self.clock.now())?;
        self.resolve_groups(&mut claims).await?;

        Ok(self.rules.user(claims, self.clock.now())?)
    }

    /// Verifies the token's signature and returns its claims.
    async fn verify_signature(
        &self,
        keys: &Arc<KeyCache>,
        token: &str,
    ) -> Result<Value, VerifyError> {
        let (signed, signature) = token.rsplit_once('.').ok_or(VerifyError::Malformed)?;
        let (header, payload) = signed.split_once('.').ok_or(VerifyError::Malformed)?;

        let header: Header = decode_json(header).ok_or(VerifyError::Malformed)?;
        if !header.crit.is_empty() {
            return Err(VerifyError::CriticalHeader);
        }
        let allowed = self.algorithms.iter().find(|it| it.name() == header.alg);
        let Some(&algorithm) = allowed else {
            return Err(VerifyError::AlgorithmNotAllowed(header.alg));
        };

        let signature = BASE64.decode(signature).map_err(|_| VerifyError::Malformed)?;
        let verifies = |key: &keys::PublicKey| {
            key.verifies(&header.kid, algorithm, signed.as_bytes(), &signature)
        };
        // If no cached key verifies the signature, the issuer may have rotated its keys.
        if !keys.cached().iter().any(verifies) && !keys.refreshed().await?.iter().any(verifies) {
            return Err(VerifyError::Signature);
        }

        decode_json(payload).ok_or(VerifyError::Malformed)
    }
}

#[cfg(test)]
mod tests;
