//! The leaf certificates of a master: their subjects, SANs and renewal rules.

use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose,
    SanType,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::{BACKDATE, Options, Result, member};

/// The validity period of a leaf certificate.
pub(super) const LEAF_LIFETIME: Duration = Duration::from_secs(365 * 86_400);
/// A leaf certificate is renewed when its remaining validity falls below its lifetime divided by this
/// number.
const RENEW_BELOW_FRACTION: i64 = 3;

/// A certificate and its key, both in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The certificate.
    pub certificate_pem: String,
    /// The private key, in PEM.
    pub key_pem: String,
}

impl Identity {
    /// Returns this identity with the issuer's certificate appended to the chain.
    pub(crate) fn with_issuer(&self, issuer_pem: &str) -> Self {
        let certificate_pem = format!("{}{issuer_pem}", self.certificate_pem);
        Self { certificate_pem, key_pem: self.key_pem.clone() }
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Identity(elided)")
    }
}

/// The leaf certificates of a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leaf {
    /// The API server's serving certificate.
    Server,
    /// The API server's client certificate for kubelets.
    KubeletClient,
    /// The administrator's client certificate.
    Admin,
    /// The local kubelet's client certificate, for `system:node:NAME`.
    Node,
    /// The local kubelet's serving certificate.
    KubeletServer,
    /// The API server's client certificate for aggregated API servers.
    FrontProxy,
    /// The peer certificate, used as both client and server between masters.
    Member,
}

impl Leaf {
    /// Every leaf certificate.
    pub const ALL: [Self; 7] = [
        Self::Server,
        Self::KubeletClient,
        Self::Admin,
        Self::Node,
        Self::KubeletServer,
        Self::FrontProxy,
        Self::Member,
    ];

    /// Returns the file name of the certificate and key, without the extension.
    pub const fn stem(self) -> &'static str {
        match self {
            Self::Server => "apiserver",
            Self::KubeletClient => "apiserver-kubelet-client",
            Self::Admin => "admin",
            Self::Node => "kubelet",
            Self::KubeletServer => "kubelet-server",
            Self::FrontProxy => "front-proxy-client",
            Self::Member => "member",
        }
    }

    /// Returns whether the front-proxy CA, rather than the cluster CA, signs this certificate.
    pub(super) const fn is_front_proxy(self) -> bool {
        matches!(self, Self::FrontProxy)
    }

    /// Returns the file name of the CA that signs this certificate, without the extension.
    pub(super) const fn issuer_stem(self) -> &'static str {
        if self.is_front_proxy() { "front-proxy-ca" } else { "ca" }
    }

    fn usages(self) -> Vec<ExtendedKeyUsagePurpose> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        match self {
            Self::Server | Self::KubeletServer => vec![ServerAuth],
            Self::Member => vec![ServerAuth, ClientAuth],
            _ => vec![ClientAuth],
        }
    }

    /// Returns the certificate's subject as (common name, organization).
    fn subject(self, options: &Options) -> (String, &'static str) {
        let node = || format!("system:node:{}", options.node_name);
        match self {
            Self::Server => ("kube-apiserver".to_owned(), ""),
            Self::KubeletClient => ("kube-apiserver-kubelet-client".to_owned(), "system:masters"),
            Self::Admin => ("kubernetes-admin".to_owned(), "system:masters"),
            Self::Node | Self::KubeletServer => (node(), "system:nodes"),
            Self::FrontProxy => ("front-proxy-client".to_owned(), ""),
            Self::Member => (member::user(options.member), member::GROUP),
        }
    }

    /// Returns the subject alternative names: DNS names and IP addresses.
    fn names(self, options: &Options) -> Vec<String> {
        let mut names = vec![options.hostname.clone(), "localhost".to_owned()];
        names.extend(["127.0.0.1".to_owned(), "::1".to_owned()]);
        names.extend(options.addresses.iter().map(ToString::to_string));

        match self {
            Self::Server => {
                names.push(options.service_ip.to_string());
                names.extend(
                    ["kubernetes", "kubernetes.default", "kubernetes.default.svc"]
                        .map(str::to_owned),
                );
                names.push(format!("kubernetes.default.svc.{}", options.domain));
                names.extend(options.sans.iter().cloned());
            }
            Self::KubeletServer => names.push(options.node_name.clone()),
            // A peer certificate has no IP SANs, because a master's address may change.
            Self::Member => names = vec![member::host(options.member), member::ANY.to_owned()],
            _ => names.clear(),
        }

        let mut unique: Vec<String> = Vec::new();
        for name in names {
            // In another spelling, an address would seem to be missing from the certificate.
            let name = name.parse::<IpAddr>().map_or(name, |ip| ip.to_canonical().to_string());
            if !name.is_empty() && !unique.contains(&name) {
                unique.push(name);
            }
        }
        unique
    }

    /// Returns the parameters for issuing this certificate.
    pub(super) fn certificate_params(
        self,
        options: &Options,
        now: Timestamp,
    ) -> Result<CertificateParams> {
        let (common_name, organization) = self.subject(options);
        self.params_for_names(&common_name, organization, self.names(options), now)
    }

    /// Returns the parameters for reissuing a certificate with the same names, or `None` if it is corrupt.
    pub(super) fn params_from_certificate(
        self,
        pem: &str,
        now: Timestamp,
    ) -> Option<CertificateParams> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let (_, old) = x509_parser::parse_x509_certificate(&der).ok()?;

        let organization = old.subject().iter_organization().find_map(|name| name.as_str().ok());
        let common_name = super::common_name(old.subject())?;
        let sans = certificate_sans(&old);
        self.params_for_names(common_name, organization.unwrap_or_default(), sans, now).ok()
    }

    fn params_for_names(
        self,
        common_name: &str,
        organization: &str,
        sans: Vec<String>,
        now: Timestamp,
    ) -> Result<CertificateParams> {
        let mut params = CertificateParams::default();
        for name in sans {
            params.subject_alt_names.push(match name.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(name.as_str().try_into()?),
            });
        }
        set_validity(&mut params, now, LEAF_LIFETIME);

        params.distinguished_name = DistinguishedName::new();
        if !organization.is_empty() {
            params.distinguished_name.push(DnType::OrganizationName, organization);
        }
        params.distinguished_name.push(DnType::CommonName, common_name);

        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = self.usages();
        params.use_authority_key_identifier_extension = true;
        Ok(params)
    }

    /// Returns the reason why the certificate must be reissued, or `None` if it is still good.
    pub(super) fn renewal_reason(
        self,
        identity: &Identity,
        options: &Options,
        authority: &CertificateDer<'_>,
        now: Timestamp,
    ) -> Option<String> {
        let Ok(der) = CertificateDer::from_pem_slice(identity.certificate_pem.as_bytes()) else {
            return Some("it is not a certificate".to_owned());
        };
        let parsed = x509_parser::parse_x509_certificate(&der);
        let issuer = x509_parser::parse_x509_certificate(authority);
        let (Ok((_, certificate)), Ok((_, issuer))) = (parsed, issuer) else {
            return Some("it is not a certificate".to_owned());
        };

        if certificate.verify_signature(Some(issuer.public_key())).is_err() {
            return Some("it was signed by another CA".to_owned());
        }

        let key = super::read_key_pair(&identity.key_pem);
        let spki = key.map(|key| rcgen::PublicKeyData::subject_public_key_info(&key));
        if spki.ok().as_deref() != Some(certificate.public_key().raw) {
            return Some("it does not match its private key".to_owned());
        }

        let validity = certificate.validity();
        let start = validity.not_before.timestamp();
        let end = validity.not_after.timestamp();
        if now.as_second() < start {
            return Some("it is not valid yet".to_owned());
        }
        if end - now.as_second() < (end - start) / RENEW_BELOW_FRACTION {
            return Some("it expires soon".to_owned());
        }

        let (common_name, _) = self.subject(options);
        if super::common_name(certificate.subject()) != Some(common_name.as_str()) {
            return Some(format!("its common name is not {common_name}"));
        }
        let covered = certificate_sans(&certificate);
        let missing = self.names(options).into_iter().find(|name| !covered.contains(name));
        missing.map(|name| format!("its SANs do not include {name}"))
    }
}

fn certificate_sans(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    names.value.general_names.iter().filter_map(san_text).collect()
}

/// Formats a DNS name or an IP address. Other types of names give `None`.
fn san_text(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes).ok().map(|octets| IpAddr::from(octets).to_string()),
            _ => <[u8; 16]>::try_from(*bytes).ok().map(|octets| IpAddr::from(octets).to_string()),
        },
        _ => None,
    }
}

/// Sets how long a certificate is valid.
pub(super) fn set_validity(params: &mut CertificateParams, now: Timestamp, life: Duration) {
    let start = now.as_second() - BACKDATE.as_secs() as i64;
    let at = |second: i64| OffsetDateTime::from_unix_timestamp(second).ok();
    if let (Some(start), Some(end)) = (at(start), at(start + life.as_secs() as i64)) {
        params.not_before = start;
        params.not_after = end;
    }
}

/// Why a stored certificate and key cannot serve as a CA.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidAuthority {
    #[error("not a certificate: {0}")]
    Unparsable(#[from] x509_parser::nom::Err<x509_parser::error::X509Error>),
    #[error("not a certificate authority")]
    NotAuthority,
    #[error("the key does not belong to the certificate")]
    WrongKey,
}

/// Checks that the certificate is a CA and matches the public key `spki`.
pub(super) fn check_ca_matches_key(
    certificate: &CertificateDer<'_>,
    spki: &[u8],
) -> std::result::Result<(), InvalidAuthority> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)?;
    if !parsed.is_ca() {
        return Err(InvalidAuthority::NotAuthority);
    }
    if parsed.public_key().raw != spki {
        return Err(InvalidAuthority::WrongKey);
    }
    Ok(())
}
