//! Browser sessions, which the dashboard creates and the API server authenticates.

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use crate::client::User;
use crate::object::status::Result;

/// The prefix that distinguishes a session token from other bearer tokens.
pub(crate) const SESSION_TOKEN_PREFIX: &str = "clusterd-session.";

/// The header with which the ingress marks the requests for the published dashboard. The masters accept only
/// sessions in such a request. A client that sends the header itself only restricts itself.
pub(crate) const PUBLISHED_HEADER: &str = "clusterd-published-dashboard";

/// What a request authenticated with. It is secret, so it does not implement `Debug`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Credential {
    /// The client's certificate chain in DER, leaf first.
    pub certificates: Vec<Vec<u8>>,
    pub bearer: Option<String>,
}

/// A session, which is valid only as long as the credential that created it.
#[derive(Clone)]
pub(crate) struct Session {
    pub user: User,
    pub credential: Credential,
}

/// Looks up sessions by their token.
#[async_trait]
pub(crate) trait Sessions: Send + Sync + 'static {
    /// Returns `None` for an unknown or expired token, and an error if the lookup failed.
    async fn find(&self, token: &str) -> Result<Option<Session>>;
}
