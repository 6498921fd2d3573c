//! Verifies a master by the hash of the cluster CA, during the TLS handshake.
//!
//! A joining node knows only an address and that hash. The master sends the CA certificate after its own.
//! If no certificate with that hash has signed the master's, the handshake fails before any application
//! data, such as the token, is sent.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, Error, RootCertStore};
use sha2::{Digest, Sha256};

use super::tls::provider;
use crate::stdx::ids::hex;
use crate::stdx::net::tls::{builder_with_verifier, verify_signatures_with};

/// Returns the CA hash for a join token: the SHA-256 of the certificate's DER, in hex.
pub fn ca_cert_hash(certificate: &CertificateDer<'_>) -> String {
    hex(&Sha256::digest(certificate))
}

/// A server certificate verifier that trusts only the CA with a given hash.
#[derive(Debug)]
pub struct PinnedAuthority {
    pin: String,
    found: Mutex<Option<CertificateDer<'static>>>,
    provider: Arc<CryptoProvider>,
}

impl PinnedAuthority {
    /// Creates a verifier that trusts only the CA with the given [`ca_cert_hash`].
    pub fn new(pin: &str) -> Arc<Self> {
        let pin = pin.to_ascii_lowercase();
        Arc::new(Self { pin, found: Mutex::default(), provider: provider() })
    }

    /// Returns the CA certificate, once a handshake has succeeded.
    pub fn found(&self) -> Option<CertificateDer<'static>> {
        self.found.lock().clone()
    }

    /// Returns a TLS client configuration with this verifier and no client certificate.
    pub fn client_config(self: &Arc<Self>) -> Result<rustls::ClientConfig, Error> {
        let builder = builder_with_verifier(self.clone())?;
        let mut config = builder.with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }
}

impl ServerCertVerifier for PinnedAuthority {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let authority = intermediates.iter().find(|one| ca_cert_hash(one) == self.pin);
        let authority = authority.ok_or(CertificateError::UnknownIssuer)?.clone().into_owned();

        let mut roots = RootCertStore::empty();
        roots.add(authority.clone())?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(roots.into(), self.provider.clone());
        let verifier = verifier.build().map_err(|error| Error::General(error.to_string()))?;
        let verified =
            verifier.verify_server_cert(end_entity, &[], server_name, ocsp_response, now)?;

        *self.found.lock() = Some(authority);
        Ok(verified)
    }

    verify_signatures_with!(provider.signature_verification_algorithms);
}
