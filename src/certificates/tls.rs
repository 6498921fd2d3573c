//! TLS configuration. As in Kubernetes, client certificates are requested but not required.
//!
//! The server verifies only the handshake signature, which proves that the client holds the key.
//! Authentication verifies the chain later, so that an untrusted or expired certificate gets a 401 Status
//! instead of a broken connection. The crypto provider is always passed explicitly, so that no dependency
//! can select another.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DistinguishedName, RootCertStore, ServerConfig};

use super::{Authority, Identity, Result};
use crate::stdx::net::tls::verify_signatures_with;

/// Returns the crypto provider (ring) for all TLS configurations.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// A serving certificate that can be replaced while the server runs.
#[derive(Debug, Default)]
pub struct SwapCertificate {
    current: ArcSwapOption<CertifiedKey>,
}

impl SwapCertificate {
    /// Replaces the certificate for future handshakes.
    pub fn set(&self, identity: &Identity) -> Result<()> {
        let (chain, key) = decode(identity)?;
        let key = CertifiedKey::from_der(chain, key, &provider())?;
        self.current.store(Some(Arc::new(key)));
        Ok(())
    }

    /// Returns the current certificate, if one has been set.
    pub fn current(&self) -> Option<Arc<CertifiedKey>> {
        self.current.load_full()
    }
}

impl ResolvesServerCert for SwapCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.current()
    }
}

/// Selects the serving certificate by the ALPN protocols that the client offers.
#[derive(Debug)]
pub struct ByProtocol {
    /// The ALPN name that selects `certificate`.
    pub protocol: &'static [u8],
    /// The certificate for clients that offer `protocol`.
    pub certificate: Arc<SwapCertificate>,
    /// The certificate for all other clients.
    pub otherwise: Arc<SwapCertificate>,
}

impl ResolvesServerCert for ByProtocol {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let requested =
            hello.alpn().is_some_and(|mut names| names.any(|name| name == self.protocol));
        if requested { self.certificate.current() } else { self.otherwise.current() }
    }
}

fn decode(
    identity: &Identity,
) -> std::result::Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), rustls::Error> {
    let bad = |error: rustls::pki_types::pem::Error| rustls::Error::General(error.to_string());
    let chain = CertificateDer::pem_slice_iter(identity.certificate_pem.as_bytes())
        .collect::<std::result::Result<Vec<_>, _>>()
        .map_err(bad)?;
    let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes()).map_err(bad)?;
    Ok((chain, key))
}

/// Requests a client certificate, and checks only that the client holds its key.
#[derive(Debug)]
struct KeyPossessionVerifier {
    hints: Vec<DistinguishedName>,
    provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for KeyPossessionVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> std::result::Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures_with!(provider.signature_verification_algorithms);
}

/// Builds a server configuration that presents `certificate` and advertises `authorities` as acceptable
/// client CAs. `alpn` is a list such as `[b"h2", b"http/1.1"]`.
pub fn server_config(
    certificate: Arc<dyn ResolvesServerCert>,
    authorities: &[&Authority],
    alpn: &[&[u8]],
) -> Result<ServerConfig> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.roots.extend(authority.roots()?.roots);
    }
    let verifier = KeyPossessionVerifier { hints: roots.subjects(), provider: provider() };

    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(certificate);
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    Ok(config)
}

/// A TLS client's trusted CA and its own certificate.
#[derive(Clone, Debug)]
pub struct ClientTlsOptions {
    /// The only trusted CA, in PEM.
    pub ca_pem: String,
    /// The client certificate and key, if any.
    pub identity: Option<Identity>,
}

/// Builds a client configuration that trusts only the given CA.
pub fn client_config(options: &ClientTlsOptions, alpn: &[&[u8]]) -> Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(options.ca_pem.as_bytes()) {
        let certificate = certificate.map_err(|error| rustls::Error::General(error.to_string()))?;
        roots.add(certificate)?;
    }

    let builder = crate::stdx::net::tls::client_builder()?.with_root_certificates(roots);
    let mut config = match &options.identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            let (chain, key) = decode(identity)?;
            builder.with_client_auth_cert(chain, key)?
        }
    };

    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::tests::pki_valid_now;
    use crate::certificates::{Leaf, Pki};
    use rustls::pki_types::ServerName;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    /// Performs a handshake and returns the length of the client chain that the server received.
    async fn handshake(server: &Pki, options: &ClientTlsOptions) -> std::io::Result<usize> {
        let config = server_config(server.serving(), &[server.ca()], &[b"h2"]).unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let connector = TlsConnector::from(Arc::new(client_config(options, &[b"h2"]).unwrap()));
        let (ours, theirs) = tokio::io::duplex(16 * 1024);
        let name = ServerName::try_from("localhost").unwrap();
        let (server, client) = tokio::join!(acceptor.accept(theirs), connector.connect(name, ours));
        client?;
        Ok(server?.get_ref().1.peer_certificates().map_or(0, <[_]>::len))
    }

    #[tokio::test]
    async fn client_certificate_is_optional_and_not_verified() {
        let (_dir, ours) = pki_valid_now();
        let (_dir, foreign) = pki_valid_now();
        let identity = |pki: &Pki| Some(pki.identity(Leaf::Admin).unwrap());
        let ca_pem = ours.ca().pem().to_owned();
        for (identity, seen) in [(None, 0), (identity(&ours), 1), (identity(&foreign), 1)] {
            let options = ClientTlsOptions { ca_pem: ca_pem.clone(), identity };
            assert_eq!(handshake(&ours, &options).await.unwrap(), seen);
        }
    }

    #[tokio::test]
    async fn client_trusts_only_the_given_ca() {
        let (_dir, ours) = pki_valid_now();
        let (_dir, foreign) = pki_valid_now();
        let options = ClientTlsOptions { ca_pem: foreign.ca().pem().to_owned(), identity: None };
        assert!(handshake(&ours, &options).await.is_err());
    }
}
