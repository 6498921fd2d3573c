//! Brings back an agent that a CA rotation has left behind, when it starts with a new join token.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;

use super::identity::{Files, Identity, read_token};
use super::join::USER_AGENT;
use super::masters::MasterList;
use super::{authorities, join, rotation};
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::client::{Client, Target};
use crate::cluster::membership::token::JoinToken;
use crate::object::Gvr;
use crate::stdx::tasks::Tasks;

/// How long a start waits to learn whether the masters still accept the node's certificate.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Rejoin<'a> {
    pub(super) servers: &'a [String],
    pub(super) files: &'a Files,
    pub(super) masters: &'a MasterList,
    pub(super) directory: &'a Path,
    pub(super) name: &'a str,
}

impl Rejoin<'_> {
    /// Sends no request unless the token is for a CA that is new to this agent.
    pub(super) async fn run_if_left_behind(&self, token_file: Option<&Path>) -> anyhow::Result<()> {
        let Some(token) = readable_token(token_file) else { return Ok(()) };
        let identity = Identity::load(self.files, self.name)?;
        if self.is_known(&identity, &token.pin)? || !self.is_refused(&identity).await? {
            return Ok(());
        }

        tracing::info!("the cluster's CA has been replaced, joining again");
        let urls = self.masters.all()?;
        let key = self.files.key()?;
        let joining =
            tokio::time::timeout(JOIN_TIMEOUT, join::join(&urls, &token, self.name, &key));
        let joined = joining.await.context("no master has issued a certificate")??;

        // In this order, a crash leaves a certificate that the next start does not take for current.
        authorities::store_bundle(self.directory, &joined.ca_pem)?;
        self.files.store(&joined.certificate_pem, &joined.ca_pem)?;

        // The old key has proved the node's name, but it may be the one that was stolen.
        rotation::rotate_keys(self.directory, self.servers).await
    }

    /// Returns whether the CA with this hash has issued the node's certificate, or an earlier one.
    fn is_known(&self, identity: &Identity, hash: &str) -> anyhow::Result<bool> {
        let bundle = identity.client_tls_options().ca_pem;
        let is_current = authorities::signing_ca_hash(&bundle).as_deref() == Some(hash)
            && authorities::is_from_signing_ca(&identity.certificate_pem(), &bundle);
        Ok(is_current || authorities::is_former(self.directory, hash)?)
    }

    /// Returns whether a master of this agent's cluster refuses its certificate. The API's cross-signed
    /// chain lets the agent verify that master with the old CA.
    async fn is_refused(&self, identity: &Identity) -> anyhow::Result<bool> {
        let mut urls = self.masters.all()?.into_iter();
        let server = urls.next().context("--join is empty")?;
        let access = Access { server, others: urls.collect(), ..identity.api_client_credentials() };

        let tasks = Tasks::new();
        let http = Http::new(&access, USER_AGENT, tasks.clone())?;
        let node = Target::object(&Gvr::new("", "v1", "nodes"), "", self.name);
        let response = tokio::time::timeout(PROBE_TIMEOUT, http.get(&node)).await;

        // Close the client's idle connection, which would otherwise delay the shutdown of its tasks.
        drop(http);
        tasks.shutdown().await;
        Ok(matches!(response, Ok(Err(status)) if status.code == 401))
    }
}

/// An agent that has joined needs no token, so a missing or invalid one is no error. Standard input is not
/// read, because it may never end.
fn readable_token(file: Option<&Path>) -> Option<JoinToken> {
    if file == Some(Path::new("-")) {
        return None;
    }
    JoinToken::parse(&read_token(file).ok()??).ok()
}
