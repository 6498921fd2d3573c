//! Credentials that change while a client runs: those of exec plugins, and token files.

mod exec;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use http::HeaderValue;
use jiff::{SignedDuration, Timestamp};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsConnector;

use super::connections::{Connections, Credentials};
use crate::stdx::net::tls::TrustedCertificates;

pub(crate) use exec::ExecPlugin;

/// How long the content of a token file is used, as in client-go.
const TOKEN_FILE_LIFETIME: SignedDuration = SignedDuration::from_mins(1);

/// Where a client gets new credentials.
#[derive(Clone)]
pub(crate) enum CredentialSource {
    Exec(ExecPlugin),
    TokenFile(PathBuf),
}

/// A token, a client certificate or both. It has no `Debug`, because it holds secrets.
#[derive(PartialEq, Eq)]
pub(super) struct Credential {
    token: Option<String>,
    /// The PEM certificate chain and key.
    identity: Option<(Vec<u8>, Vec<u8>)>,
    expires_at: Option<Timestamp>,
}

impl Credential {
    /// Returns whether a server sees the same user in both credentials.
    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        self.token == other.token && self.identity == other.identity
    }
}

impl CredentialSource {
    async fn fetch(&self) -> anyhow::Result<Credential> {
        let path = match self {
            Self::Exec(plugin) => return plugin.run().await,
            Self::TokenFile(path) => path,
        };

        let context = || format!("cannot read the token file {}", path.display());
        let bytes = tokio::fs::read(path).await.with_context(context)?;
        let token = crate::stdx::encoding::text::read_utf8_or_utf16(bytes.as_slice())
            .with_context(context)?;

        let expires_at = Some(Timestamp::now() + TOKEN_FILE_LIFETIME);
        Ok(Credential { token: Some(token.trim().to_owned()), identity: None, expires_at })
    }
}

/// Keeps the credentials of a connection pool valid.
pub(super) struct CredentialRefresher {
    source: CredentialSource,
    roots: TrustedCertificates,
    /// The cached credential. Its lock is held while an exec plugin runs, so that concurrent requests
    /// start the plugin only once.
    current: tokio::sync::Mutex<Option<Arc<Credential>>>,
}

impl CredentialRefresher {
    pub(super) fn new(source: CredentialSource, roots: TrustedCertificates) -> Self {
        Self { source, roots, current: tokio::sync::Mutex::default() }
    }

    /// Gives `connections` new credentials if the current ones are missing, expired or `rejected`. Returns
    /// the credentials in use.
    pub(super) async fn refresh(
        &self,
        connections: &Connections,
        rejected: Option<&Arc<Credential>>,
    ) -> anyhow::Result<Arc<Credential>> {
        let mut current = self.current.lock().await;
        if let Some(credential) = &*current
            && credential.expires_at.is_none_or(|end| Timestamp::now() < end)
            && !rejected.is_some_and(|rejected| Arc::ptr_eq(rejected, credential))
        {
            return Ok(credential.clone());
        }

        let fresh = Arc::new(self.source.fetch().await?);
        let old = current.as_deref();
        if !old.is_some_and(|old| old.is_same_as(&fresh)) {
            let authorization = fresh.token.as_deref().map(bearer_header).transpose()?;
            let mut tls = connections.credentials().tls.clone();
            if fresh.identity.as_ref() != old.and_then(|old| old.identity.as_ref()) {
                let config = tls_config_with_roots(self.roots.clone(), fresh.identity.as_ref())?;
                tls = TlsConnector::from(Arc::new(config));
            }
            connections.set_credentials(Credentials { tls, authorization });
        }

        *current = Some(fresh.clone());
        Ok(fresh)
    }
}

/// Returns the value of the `Authorization` header for a token.
pub(crate) fn bearer_header(token: &str) -> anyhow::Result<HeaderValue> {
    let header = HeaderValue::from_str(&format!("Bearer {token}"));
    let mut header = header.context("the token has a line break or another control character")?;
    header.set_sensitive(true);
    Ok(header)
}

/// `identity` is the client's certificate chain and key in PEM.
pub(super) fn tls_config_with_roots(
    roots: TrustedCertificates,
    identity: Option<&(Vec<u8>, Vec<u8>)>,
) -> anyhow::Result<rustls::ClientConfig> {
    tls_config_with_identity(roots.client_builder()?, identity)
}

pub(crate) fn tls_config_with_identity(
    builder: rustls::ConfigBuilder<rustls::ClientConfig, rustls::client::WantsClientCert>,
    identity: Option<&(Vec<u8>, Vec<u8>)>,
) -> anyhow::Result<rustls::ClientConfig> {
    let mut config = match identity {
        Some((chain, key)) => {
            let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>();

            // Discard the PEM parser's error, which could quote the private key.
            let key = PrivateKeyDer::from_pem_slice(key).ok();
            let key = key.context("the client key is not an unencrypted key in PEM format")?;

            builder.with_client_auth_cert(chain?, key).context("invalid client certificate")?
        }
        None => builder.with_no_client_auth(),
    };

    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}
