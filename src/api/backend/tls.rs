//! Verifies backend certificates as Go's crypto/x509 does.
//!
//! Go accepts a server certificate that is itself in the CA bundle, and one that is marked as a CA.
//! `openssl req -x509` and many charts make such certificates; webpki rejects them.

use std::sync::{Arc, LazyLock};

use base64::Engine;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{X509Certificate, X509Version, parse_x509_certificate};

use crate::api::pki::{self, Leaf, Pki};

/// The host's trusted CAs, read when the first backend without a `caBundle` is called.
static SYSTEM_ROOTS: LazyLock<Arc<[CertificateDer<'static>]>> =
    LazyLock::new(|| rustls_native_certs::load_native_certs().certs.into());

/// The TLS settings of a backend.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Settings {
    /// The name that the server's certificate must be valid for.
    pub(super) server_name: String,
    /// The trusted CAs as base64-encoded PEM. If empty, the host's CAs are trusted.
    pub(super) ca_bundle: String,
    /// Whether to skip verification of the server certificate (`insecureSkipTLSVerify`).
    pub(super) insecure: bool,
    /// Whether to present the front-proxy client certificate.
    pub(super) front_proxy: bool,
}

impl Settings {
    /// Builds a TLS connector. It is built per connection, so that a renewed client certificate takes
    /// effect immediately.
    pub(super) fn connector(
        &self,
        pki: Option<&Pki>,
    ) -> Result<(TlsConnector, ServerName<'static>), String> {
        let name = ServerName::try_from(self.server_name.clone())
            .map_err(|_| format!("{:?} is not a valid host name", self.server_name))?;
        let config = self.client_config(pki).map_err(|error| error.to_string())?;
        Ok((TlsConnector::from(Arc::new(config)), name))
    }

    fn client_config(&self, pki: Option<&Pki>) -> anyhow::Result<rustls::ClientConfig> {
        let builder = rustls::ClientConfig::builder_with_provider(pki::provider())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.verifier()?));
        let mut config = match pki.filter(|_| self.front_proxy) {
            Some(pki) => {
                let identity = pki.identity(Leaf::FrontProxy)?;
                let leaf = CertificateDer::from_pem_slice(identity.certificate_pem.as_bytes())?;
                let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes())?;
                builder.with_client_auth_cert(vec![leaf], key)?
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }

    fn verifier(&self) -> anyhow::Result<CaBundleVerifier> {
        let trusted = if self.insecure {
            None
        } else if self.ca_bundle.is_empty() {
            Some(SYSTEM_ROOTS.clone())
        } else {
            let encoded = self.ca_bundle.replace(['\r', '\n'], "");
            let pem = base64::engine::general_purpose::STANDARD.decode(encoded).unwrap_or_default();
            let bundle: Arc<[_]> =
                CertificateDer::pem_slice_iter(&pem).map_while(Result::ok).collect();
            anyhow::ensure!(
                !bundle.is_empty(),
                "unable to load root certificates: unable to parse caBundle as PEM block"
            );
            Some(bundle)
        };
        Ok(CaBundleVerifier {
            trusted,
            algorithms: pki::provider().signature_verification_algorithms,
        })
    }
}

/// Describes a handshake error, with Go's familiar message where there is one.
pub(super) fn describe_handshake_error(error: &std::io::Error) -> String {
    const PREFIX: &str = "tls: failed to verify certificate: x509:";
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => format!("{PREFIX} certificate signed by unknown authority"),
        Some(Error::InvalidCertificate(CertificateError::Expired)) => {
            format!("{PREFIX} certificate has expired or is not yet valid")
        }
        Some(Error::InvalidCertificate(reason)) => format!("{PREFIX} {reason}"),
        _ => format!("tls: {error}"),
    }
}

#[derive(Debug)]
struct CaBundleVerifier {
    /// The trusted CA certificates. `None` accepts any server certificate.
    trusted: Option<Arc<[CertificateDer<'static>]>>,
    algorithms: WebPkiSupportedAlgorithms,
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    parse_x509_certificate(der).ok().map(|(_, certificate)| certificate)
}

fn is_within_validity_period(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let validity = certificate.validity();
    let period = validity.not_before.timestamp()..=validity.not_after.timestamp();
    i64::try_from(now.as_secs()).is_ok_and(|now| period.contains(&now))
}

/// Returns whether the certificate is an unexpired CA. webpki checks neither the CA flag nor the validity
/// period of a trust anchor.
fn is_unexpired_ca(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let is_ca = certificate.is_ca() || certificate.version() == X509Version::V1;
    is_ca && is_within_validity_period(certificate, now)
}

fn is_issuer_of(issuer: &X509Certificate<'_>, leaf: &X509Certificate<'_>) -> bool {
    issuer.subject().as_raw() == leaf.issuer().as_raw()
        && matches!(issuer.name_constraints(), Ok(None))
        && leaf.verify_signature(Some(issuer.public_key())).is_ok()
}

fn check_leaf(leaf: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    if !is_within_validity_period(leaf, now) {
        return Err(CertificateError::Expired);
    }
    match leaf.extended_key_usage() {
        Ok(None) => Ok(()),
        Ok(Some(usage)) if usage.value.any || usage.value.server_auth => Ok(()),
        _ => Err(CertificateError::InvalidPurpose),
    }
}

impl ServerCertVerifier for CaBundleVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else { return Ok(ServerCertVerified::assertion()) };
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let leaf = parse(end_entity).ok_or(CertificateError::BadEncoding)?;
        check_leaf(&leaf, now)?;
        verify_server_name(&parsed, name)?;
        if trusted.iter().any(|one| one[..] == end_entity[..]) {
            return Ok(ServerCertVerified::assertion());
        }
        let issuers =
            trusted.iter().filter(|der| parse(der).is_some_and(|it| is_unexpired_ca(&it, now)));
        if !leaf.is_ca() {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(issuers.cloned());
            let all = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, all)?;
        } else if !issuers.filter_map(|der| parse(der)).any(|it| is_issuer_of(&it, &leaf)) {
            return Err(CertificateError::UnknownIssuer.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, Issuer, KeyPair};

    type TestCertificate = (Certificate, Issuer<'static, KeyPair>);

    fn generate_certificate(
        name: &str,
        is_ca: bool,
        until: i32,
        issuer: Option<&TestCertificate>,
    ) -> TestCertificate {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.not_after = rcgen::date_time_ymd(until, 1, 1);
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let key = KeyPair::generate().unwrap();
        let certificate = match issuer {
            Some((_, issuer)) => params.signed_by(&key, issuer),
            None => params.self_signed(&key),
        };
        (certificate.unwrap(), Issuer::new(params, key))
    }

    fn bundle_accepts_leaf(bundle: &TestCertificate, leaf: &TestCertificate) -> bool {
        let ca_bundle = base64::engine::general_purpose::STANDARD.encode(bundle.0.pem());
        let settings =
            Settings { server_name: String::new(), ca_bundle, insecure: false, front_proxy: false };
        let name = ServerName::try_from("s.n.svc").unwrap();
        let verifier = settings.verifier().unwrap();
        verifier.verify_server_cert(leaf.0.der(), &[], &name, &[], UnixTime::now()).is_ok()
    }

    #[test]
    fn certificates_are_verified_as_in_go() {
        let ca = generate_certificate("ca", true, 3000, None);
        for is_ca in [false, true] {
            let leaf = |issuer| generate_certificate("s.n.svc", is_ca, 3000, issuer);
            let (self_signed, issued) = (leaf(None), leaf(Some(&ca)));
            assert!(bundle_accepts_leaf(&self_signed, &self_signed));
            assert!(bundle_accepts_leaf(&ca, &issued));
            assert!(bundle_accepts_leaf(&issued, &issued));
            assert!(!bundle_accepts_leaf(&ca, &self_signed));
            assert!(!bundle_accepts_leaf(&leaf(None), &self_signed), "same name, other key");
            assert!(
                !bundle_accepts_leaf(&generate_certificate("ca", true, 3000, None), &issued),
                "same name, other key"
            );
            for bad in [
                generate_certificate("other", is_ca, 3000, None),
                generate_certificate("s.n.svc", is_ca, 2001, None),
            ] {
                assert!(!bundle_accepts_leaf(&bad, &bad));
            }
            for bad in [
                generate_certificate("ca", false, 3000, None),
                generate_certificate("ca", true, 2001, None),
            ] {
                assert!(!bundle_accepts_leaf(
                    &bad,
                    &generate_certificate("s.n.svc", is_ca, 3000, Some(&bad))
                ));
            }
        }
    }
}
