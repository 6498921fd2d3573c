//! Bootstrap tokens (`ID.SECRET`), which nodes use to join. They are stored as Secrets in kube-system.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::{Accepted, AuthnError, TokenAuthenticator};
use crate::api::objects::SharedObjects;
use crate::client::User;
use crate::object::well_known;
use crate::object::{Value, meta, time};
use crate::stdx::clock::SharedClock;

/// Authenticates bootstrap tokens.
pub struct BootstrapTokens {
    objects: SharedObjects,
    clock: SharedClock,
}

impl BootstrapTokens {
    /// Creates an authenticator that looks up bootstrap token Secrets in `objects`.
    pub fn new(objects: SharedObjects, clock: SharedClock) -> Self {
        Self { objects, clock }
    }

    fn groups_if_token_valid(&self, secret: &Value, id: &str, given: &str) -> Option<Vec<String>> {
        let data = |key: &str| secret_text(secret, key);
        let is_usable = !meta::is_deleting(secret)
            && meta::text(secret, &["type"]) == well_known::secret_type::BOOTSTRAP_TOKEN
            && data("token-id").as_deref() == Some(id)
            && data("usage-bootstrap-authentication").as_deref() == Some("true");
        let matches = data("token-secret")
            .is_some_and(|own| constant_time_eq(own.as_bytes(), given.as_bytes()));
        let has_expired = data("expiration").is_some_and(|text| {
            // An unparsable expiration counts as expired, as upstream.
            !text.is_empty() && time::parse(&text).is_none_or(|end| end < self.clock.now())
        });
        if !is_usable || !matches || has_expired {
            return None;
        }

        let mut groups = vec!["system:bootstrappers".to_owned()];
        for group in data("auth-extra-groups").unwrap_or_default().split(',') {
            if group.is_empty() {
                continue;
            }
            if !is_bootstrap_group(group) {
                return None;
            }
            groups.push(group.to_owned());
        }

        groups.sort();
        groups.dedup();
        Some(groups)
    }
}

/// Decodes one value of a Secret's `data`. A missing key gives an empty string.
fn secret_text(secret: &Value, key: &str) -> Option<String> {
    let bytes = STANDARD.decode(meta::text(secret, &["data", key])).ok()?;
    String::from_utf8(bytes).ok()
}

/// Compares two token secrets in constant time, to prevent timing attacks.
pub(super) fn constant_time_eq(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len()
        && left.iter().zip(right).fold(0, |seen, (left, right)| seen | (left ^ right)) == 0
}

/// Returns whether `group` matches `system:bootstrappers:[a-z0-9:-]{0,255}[a-z0-9]`.
fn is_bootstrap_group(group: &str) -> bool {
    let Some(rest) = group.strip_prefix("system:bootstrappers:") else { return false };
    let is_alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    rest.len() <= 256
        && rest.as_bytes().last().is_some_and(is_alphanumeric)
        && rest.bytes().all(|byte| is_alphanumeric(&byte) || byte == b':' || byte == b'-')
}

/// Splits a well-formed bootstrap token into its ID and secret.
fn split_token(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.split_once('.')?;
    let is_alphanumeric =
        |text: &str| text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    (id.len() == 6 && secret.len() == 16 && is_alphanumeric(id) && is_alphanumeric(secret))
        .then_some((id, secret))
}

impl TokenAuthenticator for BootstrapTokens {
    fn authenticate_token(
        &self,
        token: &str,
        _audiences: &[String],
    ) -> Result<Option<Accepted>, AuthnError> {
        let Some((id, given)) = split_token(token) else { return Ok(None) };

        let name = format!("bootstrap-token-{id}");
        let Some(secret) = self.objects.get("secrets", "", "kube-system", &name) else {
            return Ok(None);
        };
        let Some(groups) = self.groups_if_token_valid(&secret, id, given) else { return Ok(None) };

        let user = User { name: format!("system:bootstrap:{id}"), groups, ..User::default() };
        Ok(Some(Accepted { user, audiences: Vec::new() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::MemoryObjects;
    use crate::stdx::clock::ManualClock;
    use serde_json::json;
    use std::sync::Arc;
    use std::time::Duration;

    #[test]
    fn token_must_match_an_unexpired_secret() {
        let encode = |text: &str| STANDARD.encode(text);
        let objects = Arc::new(MemoryObjects::with([(
            "secrets",
            "",
            json!({"type": "bootstrap.kubernetes.io/token",
                "metadata": {"namespace": "kube-system", "name": "bootstrap-token-abcdef"},
                "data": {"token-id": encode("abcdef"), "token-secret": encode("0123456789abcdef"),
                    "usage-bootstrap-authentication": encode("true"),
                    "auth-extra-groups": encode("system:bootstrappers:clusterd"),
                    "expiration": encode("2026-01-01T01:00:00Z")}}),
        )]));
        let clock = ManualClock::at("2026-01-01T00:00:00Z".parse().unwrap());
        let tokens = BootstrapTokens::new(objects.clone(), clock.clone());
        let authenticate = |token: &str| tokens.authenticate_token(token, &[]).unwrap();
        let user = authenticate("abcdef.0123456789abcdef").unwrap().user;
        assert_eq!(user.name, "system:bootstrap:abcdef");
        assert_eq!(user.groups, ["system:bootstrappers", "system:bootstrappers:clusterd"]);
        assert_eq!(authenticate("abcdef.0123456789abcdee"), None);
        assert_eq!(authenticate("abcdeg.0123456789abcdef"), None);
        assert_eq!(authenticate("nonsense"), None);
        clock.advance(Duration::from_secs(3601));
        assert_eq!(authenticate("abcdef.0123456789abcdef"), None);
    }
}
