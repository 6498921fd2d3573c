//! Verifies a backend's certificate by a policy's CAs, and by its hostname or its subjectAltNames.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, DnsName, ServerName, UnixTime};
use rustls::{CertificateError, Error};
use x509_parser::prelude::{GeneralName, parse_x509_certificate};

use crate::ingress::gateway::resources::{SubjectAltName, Validation};
use crate::ingress::table::{BackendTls, HostMatch};
use crate::stdx::net::tls::{TrustedCertificates, builder_with_verifier, verify_signatures_with};

#[derive(Debug, thiserror::Error)]
pub(super) enum ValidationError {
    #[error("validation.hostname must be a DNS name, not {0:?}")]
    Hostname(String),
    #[error("each of subjectAltNames needs the type Hostname and a hostname, or URI and a uri")]
    SubjectAltName,
    #[error(transparent)]
    Tls(#[from] Error),
}

pub(super) fn backend_tls(
    validation: &Validation,
    trusted: Vec<TrustedCertificates>,
) -> Result<BackendTls, ValidationError> {
    let hostname = DnsName::try_from(validation.hostname.clone())
        .map_err(|_| ValidationError::Hostname(validation.hostname.clone()))?;
    let names = validation.subject_alt_names.iter().map(AllowedName::new);
    let names = names.collect::<Result<_, _>>()?;

    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    let verifier = Arc::new(PolicyVerifier { trusted, names, algorithms });
    let mut config = builder_with_verifier(verifier)?.with_no_client_auth();

    // A resumed session would skip the verification, also at another endpoint.
    config.resumption = Resumption::disabled();
    Ok(BackendTls::new(ServerName::DnsName(hostname), config))
}

#[derive(Debug)]
enum AllowedName {
    /// In lower case. It may be a wildcard.
    Hostname(String),
    Uri(String),
}

impl AllowedName {
    fn new(spec: &SubjectAltName) -> Result<Self, ValidationError> {
        match spec.type_.as_str() {
            "Hostname" if !spec.hostname.is_empty() => {
                Ok(Self::Hostname(spec.hostname.to_ascii_lowercase()))
            }
            "URI" if !spec.uri.is_empty() => Ok(Self::Uri(spec.uri.clone())),
            _ => Err(ValidationError::SubjectAltName),
        }
    }

    fn matches(&self, presented: &GeneralName<'_>) -> bool {
        match (self, presented) {
            // A certificate's wildcard stands for one label, as that of an Ingress does.
            (Self::Hostname(allowed), GeneralName::DNSName(name)) if !name.is_empty() => {
                HostMatch::gateway(allowed).matches(&name.to_ascii_lowercase())
                    || HostMatch::ingress(name).matches(allowed)
            }
            (Self::Uri(allowed), GeneralName::URI(uri)) => allowed == uri,
            _ => false,
        }
    }
}

#[derive(Debug)]
struct PolicyVerifier {
    trusted: Vec<TrustedCertificates>,
    /// If there are any, they replace the server name.
    names: Vec<AllowedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PolicyVerifier {
    fn check_alternative_names(&self, der: &[u8]) -> Result<ServerCertVerified, Error> {
        let (_, leaf) = parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
        let extension = leaf.subject_alternative_name().ok().flatten();
        let mut presented = extension.iter().flat_map(|it| &it.value.general_names);

        if presented.any(|name| self.names.iter().any(|allowed| allowed.matches(name))) {
            return Ok(ServerCertVerified::assertion());
        }
        Err(CertificateError::NotValidForName.into())
    }
}

/// [`TrustedCertificates`] checks the name last, so this error means that all else is in order.
fn is_only_wrong_name(error: &Error) -> bool {
    matches!(
        error,
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        )
    )
}

impl ServerCertVerifier for PolicyVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut verdict = Err(CertificateError::UnknownIssuer.into());
        for trusted in &self.trusted {
            verdict = trusted.verify_server_cert(leaf, intermediates, name, ocsp, now);

            let is_trusted = verdict.as_ref().err().is_none_or(is_only_wrong_name);
            if is_trusted && !self.names.is_empty() {
                return self.check_alternative_names(leaf);
            }
            if is_trusted {
                break;
            }
        }

        verdict
    }

    verify_signatures_with!(algorithms);
}
