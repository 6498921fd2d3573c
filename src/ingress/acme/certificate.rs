//! The TLS Secrets that hold ACME certificates: which are ours, and what they are valid for.

use std::collections::BTreeSet;

use instant_acme::CertificateIdentifier;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;

use crate::object::well_known::secret_type;
use crate::reconcile::{Object, ObjectKey};
use crate::stdx::crypto::sha256_hex;

/// The annotation with the SHA-256 digest of the `tls.crt` that we wrote.
const DIGEST: &str = "clusterd.io/acme-certificate-sha256";
/// The annotation with the directory URL of the server that issued the certificate.
const SERVER: &str = "clusterd.io/acme-server";
const CERT_MANAGER_OWNER: &str = "cert-manager.io/certificate-name";
const CHAIN_KEY: &str = "tls.crt";

/// The fields of the first certificate of a chain.
pub(crate) struct Certificate {
    /// What its ACME server knows it by.
    pub(super) id: Option<CertificateIdentifier<'static>>,
    pub(super) hosts: BTreeSet<String>,
    not_before: Timestamp,
    pub(crate) not_after: Timestamp,
}

impl Certificate {
    pub(crate) fn parse(chain_pem: &[u8]) -> Option<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(chain_pem).ok()?;
        let certificate = pem.parse_x509().ok()?;

        let extension = certificate.subject_alternative_name().ok()?;
        let names = extension.iter().flat_map(|extension| &extension.value.general_names);
        let hosts = names.filter_map(|name| match name {
            GeneralName::DNSName(host) => Some(host.to_lowercase()),
            _ => None,
        });

        Some(Self {
            id: CertificateIdentifier::try_from(&CertificateDer::from(&pem.contents[..])).ok(),
            hosts: hosts.collect(),
            not_before: Timestamp::from_second(certificate.validity().not_before.timestamp())
                .ok()?,
            not_after: Timestamp::from_second(certificate.validity().not_after.timestamp()).ok()?,
        })
    }

    pub(super) fn lifetime(&self) -> SignedDuration {
        self.not_after.duration_since(self.not_before)
    }

    /// Returns the time at which two thirds of the lifetime have passed.
    pub(super) fn default_renewal_time(&self) -> Timestamp {
        self.not_after - self.lifetime() / 3
    }
}

/// A certificate chain and its private key, in PEM.
#[derive(Clone, Default)]
pub(super) struct IssuedCertificate {
    pub(super) chain: String,
    pub(super) key: String,
}

fn chain(secret: &Secret) -> Option<&[u8]> {
    Some(&secret.data.as_ref()?.get(CHAIN_KEY)?.0)
}

/// Whether a Secret still holds the certificate that we wrote. No other Secret is ever changed.
pub(crate) fn is_managed(secret: &Secret) -> bool {
    let digest = chain(secret).map(sha256_hex);
    digest.is_some()
        && secret.annotation(DIGEST) == digest.as_deref()
        && secret.annotation(CERT_MANAGER_OWNER).is_none()
}

/// Returns the certificate of a managed Secret, if it is from `server`.
pub(super) fn issued_by(secret: &Secret, server: &str) -> Option<Certificate> {
    Certificate::parse(chain(secret)?).filter(|_| secret.annotation(SERVER) == Some(server))
}

/// Returns the Secret with a new certificate. Other keys, labels and annotations of `old` are kept.
pub(super) fn updated_secret(
    key: &ObjectKey,
    old: Option<&Secret>,
    server: &str,
    issued: IssuedCertificate,
) -> Secret {
    let mut secret = old.cloned().unwrap_or_default();
    secret.metadata.name = Some(key.name.clone());
    secret.metadata.namespace = Some(key.namespace.clone());
    secret.type_.get_or_insert_with(|| secret_type::TLS.to_owned());

    secret.metadata.annotations.get_or_insert_default().extend([
        (DIGEST.to_owned(), sha256_hex(&issued.chain)),
        (SERVER.to_owned(), server.to_owned()),
    ]);
    secret.data.get_or_insert_default().extend([
        (CHAIN_KEY.to_owned(), ByteString(issued.chain.into_bytes())),
        ("tls.key".to_owned(), ByteString(issued.key.into_bytes())),
    ]);
    secret
}
