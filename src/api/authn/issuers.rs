//! The set of OpenID Connect issuers, which is replaced as a whole when its configuration changes.

use std::sync::Arc;

use parking_lot::RwLock;

use super::jwt::Signer;
use super::oidc::{
    ClaimSources, Fetch, KeyCache, KeySource, KeysUnavailable, OidcAuthenticator, OidcConfig,
};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

pub(super) type IssuerList = Vec<Arc<OidcAuthenticator>>;

pub(crate) struct Issuers {
    current: RwLock<IssuerList>,
    fetch: Fetch,
    clock: SharedClock,
    tasks: Tasks,
}

#[derive(Debug, thiserror::Error)]
#[error("issuer {issuer}: {cause}")]
pub(super) struct UnusableIssuer {
    issuer: String,
    cause: KeysUnavailable,
}

impl Issuers {
    /// Contacts no issuer.
    pub(crate) fn new(
        configs: Vec<OidcConfig>,
        fetch: Fetch,
        clock: SharedClock,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let issuers = Self { current: RwLock::default(), fetch, clock, tasks: tasks.clone() };
        let list = issuers.prepare(configs);
        *issuers.current.write() = list;
        Arc::new(issuers)
    }

    /// Returns the issuer that a token claims to be from.
    pub(super) fn of_token(&self, token: &str) -> Option<Arc<OidcAuthenticator>> {
        let claimed = Signer::issuer_of(token)?;
        self.current.read().iter().find(|it| it.keys.source.is_issuer(&claimed)).cloned()
    }

    /// Builds a list for [`Self::replace`]. Known keys are kept, since their issuer may be down.
    pub(super) fn prepare(&self, configs: Vec<OidcConfig>) -> IssuerList {
        let mut list = Vec::new();
        for OidcConfig { source, algorithms, rules } in configs {
            let keys = self.known_keys(&source).unwrap_or_else(|| {
                KeyCache::new(source, self.fetch.clone(), self.clock.clone(), self.tasks.clone())
            });

            let clock = self.clock.clone();
            let sources = ClaimSources::default();
            list.push(Arc::new(OidcAuthenticator { keys, algorithms, rules, clock, sources }));
        }
        list
    }

    /// Switches to `list` if all its new issuers give their keys, so that a mistyped URL or CA locks
    /// nobody out.
    pub(super) async fn replace(
        &self,
        list: &[Arc<OidcAuthenticator>],
    ) -> Result<(), UnusableIssuer> {
        for authenticator in list {
            let keys = &authenticator.keys;
            if self.known_keys(&keys.source).is_none()
                && let Err(cause) = keys.check_available().await
            {
                return Err(UnusableIssuer { issuer: keys.source.issuer.clone(), cause });
            }
        }

        *self.current.write() = list.to_vec();
        Ok(())
    }

    fn known_keys(&self, source: &KeySource) -> Option<Arc<KeyCache>> {
        self.current.read().iter().map(|it| &it.keys).find(|keys| keys.source == *source).cloned()
    }
}
