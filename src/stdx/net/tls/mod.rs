//! How outbound TLS clients judge a server: by trusted certificates, or not at all, as for pods, whose
//! certificates nothing can vouch for.

mod signatures;
mod trust;

use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, SignatureScheme, WantsVerifier,
};

pub(crate) use self::signatures::verify_signatures_with;
pub(crate) use self::trust::TrustedCertificates;

/// How much a connection with HTTP/1.1 may encrypt before it writes to its socket. Such connections carry
/// `exec` and `cp`, whose messages rustls's default of 64 KiB would split into several system calls.
pub(crate) const HTTP1_SEND_BUFFER_BYTES: usize = 320 << 10;

/// The provider cannot verify these signatures, which does not matter where none is verified.
const UNCHECKED_SCHEMES: [SignatureScheme; 4] = [
    SignatureScheme::ECDSA_NISTP521_SHA512,
    // RSASSA-PSS with a key of that type, and SHA-256, SHA-384 or SHA-512.
    SignatureScheme::Unknown(0x0809),
    SignatureScheme::Unknown(0x080a),
    SignatureScheme::Unknown(0x080b),
];

/// Reads the system's CAs, with blocking I/O. Files that cannot be read are logged and skipped.
pub(crate) fn system_roots() -> Vec<CertificateDer<'static>> {
    let loaded = rustls_native_certs::load_native_certs();
    for error in &loaded.errors {
        tracing::debug!(%error, "skipped a file of the system's CA certificates");
    }

    loaded.certs
}

/// Begins a client configuration with the algorithms and protocol versions of all our clients.
pub(crate) fn client_builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()
}

/// Returns a client configuration that encrypts, but does not authenticate the server.
pub(crate) fn unverified_client_config() -> Result<ClientConfig, Error> {
    Ok(unverified_client_builder()?.with_no_client_auth())
}

/// Like [`unverified_client_config`], for a client that may have a certificate.
pub(crate) fn unverified_client_builder()
-> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    builder_with_verifier(Arc::new(AcceptAnyCertificate { provider }))
}

/// Like [`unverified_client_config`], for TLS 1.2 alone and with the algorithms of `provider`.
pub(crate) fn unverified_tls12_client_config(
    provider: CryptoProvider,
) -> Result<ClientConfig, Error> {
    let provider = Arc::new(provider);
    let verifier = Arc::new(AcceptAnyCertificate { provider: provider.clone() });

    Ok(ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS12])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth())
}

/// Begins a client configuration in which `verifier` judges the server.
pub(crate) fn builder_with_verifier(
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
    Ok(client_builder()?.dangerous().with_custom_certificate_verifier(verifier))
}

/// Signatures are not checked either: that would prove nothing, and would refuse X.509 v1 certificates.
#[derive(Debug)]
struct AcceptAnyCertificate {
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = self.provider.signature_verification_algorithms.supported_schemes();
        schemes.extend(UNCHECKED_SCHEMES);
        schemes
    }
}
