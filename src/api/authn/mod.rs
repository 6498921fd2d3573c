//! Authentication: maps credentials to a [`User`], or fails with 401.
//!
//! Client certificates are tried first, then bearer tokens (service account, bootstrap and OIDC). As
//! upstream, one failure does not end the search, so a valid token overrides an invalid certificate. The
//! result is 401 only if credentials were presented and none was accepted. A request without credentials
//! is anonymous, and may only read health and version.

pub(crate) mod anonymous_access;
pub(crate) mod bootstrap_token;
pub(crate) mod config;
pub(crate) mod issuers;
pub(crate) mod jwt;
pub(crate) mod oidc;
pub(crate) mod review;
mod secret_token;
pub(crate) mod service_account;
pub(crate) mod token_extension;
pub(crate) mod token_use;
pub(crate) mod x509;

use std::sync::Arc;

use async_trait::async_trait;
use rustls::pki_types::CertificateDer;

use self::bootstrap_token::BootstrapTokens;
use self::issuers::Issuers;
use self::service_account::ServiceAccounts;
use self::x509::Certificates;
use super::objects::SharedObjects;
use crate::certificates::Pki;
use crate::client::User;
use crate::object::Status;
use crate::object::status::Result;
use crate::object::well_known;
use crate::stdx::clock::SharedClock;

/// The key in a user's `extra` that identifies the credential.
pub(crate) const CREDENTIAL_ID: &str = well_known::user_extra::CREDENTIAL_ID;
/// The group of all authenticated users.
pub(crate) const AUTHENTICATED: &str = "system:authenticated";
/// The group of anonymous requests.
pub(crate) const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The user name of anonymous requests.
pub(crate) const ANONYMOUS: &str = "system:anonymous";
/// The superuser group, which is authorized for everything.
pub const MASTERS: &str = "system:masters";

/// The credentials presented by a connection and its request.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The client's certificate chain, leaf first. The TLS handshake has verified possession of the key,
    /// but not the issuer.
    pub certificates: Vec<CertificateDer<'static>>,
    /// The bearer token.
    pub bearer: Option<String>,
}

/// Maps credentials to a user.
#[async_trait]
pub trait Authenticator: Send + Sync {
    /// Returns the authenticated user, `Ok(None)` if no credential is of a supported type, or `Err` if a
    /// credential is invalid.
    async fn authenticate(&self, credentials: &Credentials) -> Result<Option<User>>;
}

/// The reason why a credential was rejected, for logs and TokenReviews. The client only gets a 401.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AuthnError(pub String);

impl From<String> for AuthnError {
    fn from(text: String) -> Self {
        Self(text)
    }
}

/// The result of authenticating a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Accepted {
    /// The token's user, before the group `system:authenticated` is added.
    pub user: User,
    /// The requested audiences that the token is valid for. Empty for token types without audiences.
    pub audiences: Vec<String>,
}

/// Authenticates one type of bearer token.
pub(crate) trait TokenAuthenticator: Send + Sync {
    /// Authenticates a token, or returns `Ok(None)` if it is of another type. An empty audience list
    /// means the API server's own audience.
    fn authenticate_token(
        &self,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<Option<Accepted>, AuthnError>;
}

/// The union of all authenticators.
pub(crate) struct Authentication {
    certificates: Certificates,
    service_accounts: Arc<ServiceAccounts>,
    bootstrap_tokens: BootstrapTokens,
    issuers: Option<Arc<Issuers>>,
}

impl Authentication {
    /// Creates the authenticators from the keys in `pki`. `domain` is the cluster domain.
    pub fn new(
        pki: &Pki,
        domain: &str,
        objects: SharedObjects,
        clock: SharedClock,
    ) -> std::result::Result<Self, String> {
        let service_accounts = ServiceAccounts::new(pki, domain, objects.clone(), clock.clone())?;
        Ok(Self {
            certificates: Certificates::new(pki.ca(), clock.clone())?,
            service_accounts: Arc::new(service_accounts),
            bootstrap_tokens: BootstrapTokens::new(objects, clock),
            issuers: None,
        })
    }

    pub(crate) fn with_service_accounts(self, accounts: ServiceAccounts) -> Self {
        Self { service_accounts: Arc::new(accounts), ..self }
    }

    /// Also accepts the ID tokens of OpenID Connect issuers.
    pub(crate) fn with_issuers(self, issuers: Arc<Issuers>) -> Self {
        Self { issuers: Some(issuers), ..self }
    }

    /// Like [`Self::token`], but also for ID tokens, which may have to wait for their issuer's keys.
    pub(crate) async fn authenticate_bearer(
        &self,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<Accepted, AuthnError> {
        let result = self.token(token, audiences);
        let token = token.trim();
        let issuers = self.issuers.as_ref().filter(|_| result.is_err());
        let Some(oidc) = issuers.and_then(|issuers| issuers.of_token(token)) else { return result };

        // An ID token is valid for the API server only.
        if !audiences.is_empty() && !audiences.iter().any(|it| it == self.service_accounts.issuer())
        {
            return result;
        }

        let user =
            Box::pin(oidc.authenticate(token)).await.map_err(|error| format!("oidc: {error}"))?;
        Ok(Accepted { user: mark_authenticated(user), audiences: Vec::new() })
    }

    /// Returns the issuer of service account tokens.
    pub(crate) fn service_accounts(&self) -> Arc<ServiceAccounts> {
        self.service_accounts.clone()
    }

    /// Authenticates a service account or bootstrap token, and adds the group `system:authenticated`.
    pub fn token(
        &self,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<Accepted, AuthnError> {
        let kinds: [&dyn TokenAuthenticator; 2] = [&*self.service_accounts, &self.bootstrap_tokens];
        let mut errors = Vec::new();
        for kind in kinds {
            match kind.authenticate_token(token.trim(), audiences) {
                Ok(Some(mut accepted)) => {
                    accepted.user = mark_authenticated(accepted.user);
                    return Ok(accepted);
                }
                Ok(None) => {}
                Err(refusal) => errors.push(refusal.0),
            }
        }

        let text =
            if errors.is_empty() { "invalid bearer token".into() } else { errors.join(", ") };
        Err(AuthnError(text))
    }
}

#[async_trait]
impl Authenticator for Authentication {
    async fn authenticate(&self, credentials: &Credentials) -> Result<Option<User>> {
        let mut failure = None;
        match self.certificates.authenticate(&credentials.certificates) {
            Ok(Some(user)) => return Ok(Some(mark_authenticated(user))),
            Ok(None) => {}
            Err(refusal) => failure = Some(refusal.0),
        }

        // An invalid certificate does not end the search: a valid token overrides it.
        if let Some(token) = credentials.bearer.as_deref().filter(|token| !token.trim().is_empty())
        {
            match self.authenticate_bearer(token, &[]).await {
                Ok(accepted) => return Ok(Some(accepted.user)),
                Err(refusal) => failure = Some(refusal.0),
            }
        }

        match failure {
            None => Ok(None),
            Some(reason) => {
                tracing::debug!(reason, "unable to authenticate the request");
                Err(Status::unauthorized())
            }
        }
    }
}

/// Adds `system:authenticated`, unless the user is anonymous.
fn mark_authenticated(mut user: User) -> User {
    let has = |name: &str| user.groups.iter().any(|group| group == name);
    if !has(AUTHENTICATED) && !has(UNAUTHENTICATED) && user.name != ANONYMOUS {
        user.groups.push(AUTHENTICATED.to_owned());
    }
    user
}

/// Adds a group unless the user has it.
pub(crate) fn add_group(user: &mut User, group: &str) {
    if !user.groups.iter().any(|have| have == group) {
        user.groups.push(group.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::MemoryObjects;
    use crate::certificates::Leaf;
    use crate::certificates::tests::temporary_pki;
    use rustls::pki_types::pem::PemObject;
    use serde_json::json;

    #[tokio::test]
    async fn any_valid_credential_wins_and_only_invalid_ones_give_401() {
        let (_dir, clock, pki) = temporary_pki();
        let (_dir, _, foreign) = temporary_pki();
        let objects = MemoryObjects::with([(
            "serviceaccounts",
            "",
            json!({"metadata": {"namespace": "ns", "name": "sa", "uid": "u"}}),
        )]);
        let all = Authentication::new(&pki, "cluster.local", Arc::new(objects), clock).unwrap();
        let der = |pki: &Pki| {
            let identity = pki.identity(Leaf::Admin).unwrap();
            CertificateDer::from_pem_slice(identity.certificate_pem.as_bytes()).unwrap()
        };
        let made = all.service_accounts().request_token("ns", "sa", json!({})).unwrap();
        let good = made["status"]["token"].as_str().map(str::to_owned);
        let bad = Some("nonsense".to_owned());
        for (certificate, bearer, expected) in [
            (None, None, Ok(None)),
            (Some(der(&pki)), None, Ok(Some("kubernetes-admin"))),
            (Some(der(&foreign)), None, Err(401)),
            (Some(der(&foreign)), good.clone(), Ok(Some("system:serviceaccount:ns:sa"))),
            (None, good, Ok(Some("system:serviceaccount:ns:sa"))),
            (None, bad, Err(401)),
        ] {
            let certificates = certificate.into_iter().collect();
            let user = all.authenticate(&Credentials { certificates, bearer }).await;
            if let Ok(Some(user)) = &user {
                assert!(user.groups.contains(&AUTHENTICATED.to_owned()));
            }
            let got = user.as_ref().map(|user| user.as_ref().map(|user| user.name.as_str()));
            assert_eq!(got.map_err(|status| status.code), expected);
        }
    }
}
