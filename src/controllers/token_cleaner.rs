//! Deletes expired bootstrap tokens (upstream's `tokencleaner`).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;

use super::common::handlers;
use crate::object::status::Result;
use crate::object::time;
use crate::object::well_known::{SYSTEM_NAMESPACE, secret_type};
use crate::reconcile::change::Pass;
use crate::reconcile::driver::{Action, Controller};
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Change, Informer, Informers, Object, ObjectKey, Queue};
use crate::stdx::clock::SharedClock;

pub(super) const TYPE: &str = secret_type::BOOTSTRAP_TOKEN;

/// The token cleaner controller.
pub struct TokenCleaner {
    tokens: Informer<Secret>,
    clock: SharedClock,
}

impl TokenCleaner {
    pub fn new(informers: &Informers, clock: SharedClock) -> Self {
        Self { tokens: informers.selected("", &format!("type={TYPE}")), clock }
    }
}

/// A token's expiration time, if it has one. As upstream, an invalid time counts as expired.
pub(super) fn expiration(secret: &Secret) -> Option<Timestamp> {
    let text = &secret.data.as_ref()?.get("expiration")?.0;
    if text.is_empty() {
        return None;
    }
    let parsed = std::str::from_utf8(text).ok().and_then(time::parse);
    Some(parsed.unwrap_or(Timestamp::UNIX_EPOCH))
}

#[async_trait]
impl Controller for TokenCleaner {
    fn name(&self) -> &'static str {
        "tokencleaner"
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.tokens.clone())]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.tokens.keys()
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        vec![handlers::enqueue_self(&self.tokens, queue)]
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let Some(token) = self.tokens.get_by_key(key).filter(|_| key.namespace == SYSTEM_NAMESPACE)
        else {
            return Ok(Action::Await);
        };
        let Some(expiration) = expiration(&token).filter(|_| !token.is_deleting()) else {
            return Ok(Action::Await);
        };

        let left = expiration.duration_since(self.clock.now());
        if left.is_positive() {
            let left = Duration::from_secs(left.as_secs().unsigned_abs() + 1);
            return Ok(Action::After(left));
        }

        pass.apply(Change::delete(&*token)).await?;
        Ok(Action::Await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    #[test]
    fn an_invalid_expiration_counts_as_expired() {
        let secret = |text: &str| {
            let data = [("expiration".to_owned(), ByteString(text.as_bytes().to_vec()))];
            Secret { data: Some(data.into()), ..Secret::default() }
        };
        assert_eq!(expiration(&Secret::default()), None);
        assert_eq!(expiration(&secret("")), None);
        assert_eq!(
            expiration(&secret("2026-01-01T00:00:00Z")),
            "2026-01-01T00:00:00Z".parse().ok()
        );
        assert_eq!(expiration(&secret("soon")), Some(Timestamp::UNIX_EPOCH));
    }
}
