//! Authenticates the long-lived tokens that `controllers::token_secrets` writes into Secrets.
//!
//! Such a token never expires. It is valid only while its Secret holds it and its account exists, and both
//! are looked up on every request.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::bootstrap_token::constant_time_eq;
use super::token_use::TokenUse;
use crate::api::objects::Objects;
use crate::object::meta;
use crate::object::secret_token::{INVALID_SINCE_LABEL, SecretTokenClaims};

/// Why a token with a valid signature is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Revoked {
    #[error("Token has been invalidated")]
    SecretDeleted,
    #[error("Token does not match server's copy")]
    Replaced,
    #[error(
        "the token has been marked invalid; remove the label {INVALID_SINCE_LABEL} from its Secret"
    )]
    MarkedInvalid,
    #[error("the token's ServiceAccount has been deleted")]
    AccountDeleted,
}

/// Checks that a token, whose signature has been verified, is still in force, and records its use.
pub(super) fn check_in_force(
    objects: &dyn Objects,
    token: &str,
    claims: &SecretTokenClaims,
    token_use: Option<&TokenUse>,
) -> Result<(), Revoked> {
    let paths = [
        "data.token",
        "metadata.deletionTimestamp",
        "metadata.labels",
        "metadata.resourceVersion",
        "metadata.uid",
    ];
    let secret = objects
        .get_fields("secrets", &claims.namespace, &claims.secret, &paths)
        .filter(|secret| !meta::is_deleting(secret))
        .ok_or(Revoked::SecretDeleted)?;

    let stored = STANDARD.decode(meta::text(&secret, &["data", "token"])).unwrap_or_default();
    if !constant_time_eq(&stored, token.as_bytes()) {
        return Err(Revoked::Replaced);
    }

    // An account that was created again under the same name is another account.
    let account = objects.get("serviceaccounts", "", &claims.namespace, &claims.account);
    if account.is_none_or(|it| meta::uid(&it) != claims.account_uid || meta::is_deleting(&it)) {
        return Err(Revoked::AccountDeleted);
    }

    // A suspended token counts as used too, which keeps the cleaner from deleting it.
    if let Some(token_use) = token_use {
        token_use.record(&claims.namespace, &claims.secret, &secret);
    }
    if !meta::text(&secret, &["metadata", "labels", INVALID_SINCE_LABEL]).is_empty() {
        return Err(Revoked::MarkedInvalid);
    }
    Ok(())
}
