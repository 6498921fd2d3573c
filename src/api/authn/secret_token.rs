//! Authenticates the long-lived tokens that `controllers::token_secrets` writes into Secrets.
//!
//! Such a token never expires. It is valid only while its Secret holds it and its account exists, and both
//! are looked up on every request.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::bootstrap_token::constant_time_eq;
use crate::api::objects::Objects;
use crate::object::meta;
use crate::object::secret_token::SecretTokenClaims;

/// A label that suspends a Secret's token.
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

/// Why a token with a valid signature is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Revoked {
    #[error("Token has been invalidated")]
    SecretDeleted,
    #[error("Token does not match server's copy")]
    Replaced,
    #[error("the token has been marked invalid; remove the label {INVALID_SINCE} from its Secret")]
    MarkedInvalid,
    #[error("the token's ServiceAccount has been deleted")]
    AccountDeleted,
}

/// Checks that a token, whose signature has been verified, is still in force.
pub(super) fn check_in_force(
    objects: &dyn Objects,
    token: &str,
    claims: &SecretTokenClaims,
) -> Result<(), Revoked> {
    let paths = ["data.token", "metadata.deletionTimestamp", "metadata.labels"];
    let secret = objects
        .get_fields("secrets", &claims.namespace, &claims.secret, &paths)
        .filter(|secret| !meta::is_deleting(secret))
        .ok_or(Revoked::SecretDeleted)?;

    let stored = STANDARD.decode(meta::text(&secret, &["data", "token"])).unwrap_or_default();
    if !constant_time_eq(&stored, token.as_bytes()) {
        return Err(Revoked::Replaced);
    }
    if !meta::text(&secret, &["metadata", "labels", INVALID_SINCE]).is_empty() {
        return Err(Revoked::MarkedInvalid);
    }

    // An account that was created again under the same name is another account.
    match objects.get("serviceaccounts", "", &claims.namespace, &claims.account) {
        Some(account)
            if meta::uid(&account) == claims.account_uid && !meta::is_deleting(&account) =>
        {
            Ok(())
        }
        _ => Err(Revoked::AccountDeleted),
    }
}
