//! Parses certificate signing requests (PKCS#10). `certificates::request` signs them.

use std::net::IpAddr;

use sha2::{Digest, Sha256};
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509CertificationRequest};
use x509_parser::x509::X509Name;

use crate::stdx::crypto::p521;
use crate::stdx::ids::hex;
use crate::stdx::net::ip;

/// A parsed certificate signing request whose self-signature has been verified.
#[derive(Clone, Debug, Default)]
pub struct SigningRequest {
    /// The subject's common name.
    pub common_name: String,
    /// The subject's organizations.
    pub organizations: Vec<String>,
    /// The number of requested DNS subject alternative names (SANs).
    pub dns_names: usize,
    /// The number of requested IP address SANs.
    pub ip_addresses: usize,
    /// The number of requested email SANs.
    pub email_addresses: usize,
    /// The number of requested URI SANs.
    pub uris: usize,
    pub(crate) subject: Vec<u8>,
    pub(crate) public_key: Vec<u8>,
    pub(crate) alternative_names: Option<Vec<u8>>,
}

impl SigningRequest {
    /// Parses a PEM-encoded request and verifies its signature.
    pub fn parse(pem: &[u8]) -> Result<Self, String> {
        let malformed = || "PEM block type must be CERTIFICATE REQUEST".to_owned();
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem).map_err(|_| malformed())?;
        if pem.label != "CERTIFICATE REQUEST" {
            return Err(malformed());
        }

        let (_, parsed) =
            X509CertificationRequest::from_der(&pem.contents).map_err(|error| error.to_string())?;
        p521::verify_request(&parsed).map_err(|error| error.to_string())?;

        let info = &parsed.certification_request_info;
        // With two common names, consumers of the certificate could disagree on its identity.
        if info.subject.iter_common_name().count() > 1 {
            return Err("the subject has more than one common name; ask for one".to_owned());
        }

        let text = |name: &x509_parser::x509::AttributeTypeAndValue<'_>| {
            name.as_str().ok().map(str::to_owned)
        };
        let mut request = Self {
            common_name: common_name(&info.subject).unwrap_or_default().to_owned(),
            organizations: info.subject.iter_organization().filter_map(text).collect(),
            subject: info.subject.as_raw().to_vec(),
            public_key: info.subject_pki.raw.to_vec(),
            ..Self::default()
        };

        for attribute in info.iter_attributes() {
            let ParsedCriAttribute::ExtensionRequest(requested) = attribute.parsed_attribute()
            else {
                continue;
            };
            for extension in &requested.extensions {
                if let ParsedExtension::SubjectAlternativeName(names) = extension.parsed_extension()
                {
                    request.alternative_names = Some(extension.value.to_vec());
                    names
                        .general_names
                        .iter()
                        .for_each(|name| request.count_subject_alt_name(name));
                }
            }
        }
        Ok(request)
    }

    fn count_subject_alt_name(&mut self, name: &GeneralName<'_>) {
        match name {
            GeneralName::DNSName(_) => self.dns_names += 1,
            GeneralName::IPAddress(_) => self.ip_addresses += 1,
            GeneralName::RFC822Name(_) => self.email_addresses += 1,
            GeneralName::URI(_) => self.uris += 1,
            _ => {}
        }
    }

    /// Returns the requested subject alternative names if they are a few IP addresses and nothing else.
    pub(crate) fn only_ip_alt_names(&self) -> Option<Vec<IpAddr>> {
        const SEQUENCE: u8 = 0x30;
        const IP_ADDRESS: u8 = 0x87;

        // Read the raw DER of the extension, which is what gets signed. Lengths below 128 take one byte.
        let [SEQUENCE, length @ 1..128, names @ ..] = self.alternative_names.as_deref()? else {
            return None;
        };
        if names.len() != usize::from(*length) {
            return None;
        }

        let mut addresses = Vec::new();
        let mut unread = names;
        while let [IP_ADDRESS, length, rest @ ..] = unread {
            let (octets, rest) = rest.split_at_checked(usize::from(*length))?;
            addresses.push(ip::from_octets(octets)?);
            unread = rest;
        }

        unread.is_empty().then_some(addresses)
    }

    /// Returns the [`key_id`] of the request's public key.
    pub(crate) fn key_id(&self) -> String {
        key_id(&self.public_key)
    }
}

/// Identifies a public key by the SHA-256 hash of its SubjectPublicKeyInfo.
pub fn key_id(public_key: &[u8]) -> String {
    format!("sha256:{}", hex(&Sha256::digest(public_key)))
}

/// Returns the subject's last common name, as Go does.
///
/// CSR approval and authentication must both use this function. If they read different names, a client
/// approved for one identity could authenticate as another.
pub fn common_name<'a>(subject: &X509Name<'a>) -> Option<&'a str> {
    subject.iter_common_name().filter_map(|name| name.as_str().ok()).last()
}
