//! Parses certificate signing requests (PKCS#10). `api::pki::request` signs them.

use sha2::{Digest, Sha256};
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509CertificationRequest};
use x509_parser::x509::X509Name;

use crate::stdx::ids::hex;

/// What a request asks for, and the proof that its author holds the key.
#[derive(Clone, Debug, Default)]
pub struct SigningRequest {
    /// The subject's common name.
    pub common_name: String,
    /// The subject's organizations.
    pub organizations: Vec<String>,
    /// How many DNS names it wants.
    pub dns_names: usize,
    /// How many addresses.
    pub ip_addresses: usize,
    /// How many mail addresses.
    pub email_addresses: usize,
    /// How many URIs.
    pub uris: usize,
    pub(crate) subject: Vec<u8>,
    pub(crate) public_key: Vec<u8>,
    pub(crate) alternative_names: Option<Vec<u8>>,
}

impl SigningRequest {
    /// Reads a request in PEM and checks its signature.
    pub fn parse(pem: &[u8]) -> Result<Self, String> {
        let malformed = || "PEM block type must be CERTIFICATE REQUEST".to_owned();
        let (_, pem) = x509_parser::pem::parse_x509_pem(pem).map_err(|_| malformed())?;
        if pem.label != "CERTIFICATE REQUEST" {
            return Err(malformed());
        }
        let (_, parsed) =
            X509CertificationRequest::from_der(&pem.contents).map_err(|error| error.to_string())?;
        parsed.verify_signature().map_err(|error| error.to_string())?;
        let info = &parsed.certification_request_info;
        // Whoever reads the certificate may take either.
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
            let ParsedCriAttribute::ExtensionRequest(wanted) = attribute.parsed_attribute() else {
                continue;
            };
            for extension in &wanted.extensions {
                if let ParsedExtension::SubjectAlternativeName(names) = extension.parsed_extension()
                {
                    request.alternative_names = Some(extension.value.to_vec());
                    names.general_names.iter().for_each(|name| request.count(name));
                }
            }
        }
        Ok(request)
    }

    fn count(&mut self, name: &GeneralName<'_>) {
        match name {
            GeneralName::DNSName(_) => self.dns_names += 1,
            GeneralName::IPAddress(_) => self.ip_addresses += 1,
            GeneralName::RFC822Name(_) => self.email_addresses += 1,
            GeneralName::URI(_) => self.uris += 1,
            _ => {}
        }
    }

    /// The IPv4 address that is requested, if it is the only alternative name.
    pub(crate) fn sole_address(&self) -> Option<std::net::Ipv4Addr> {
        // A sequence of one iPAddress: the bytes that would be signed.
        let address = self.alternative_names.as_ref()?.strip_prefix(&[0x30, 6, 0x87, 4])?;
        <[u8; 4]>::try_from(address).ok().map(Into::into)
    }

    /// Names the key that the request is signed with.
    pub fn key_id(&self) -> String {
        key_id(&self.public_key)
    }
}

/// The name of a public key: the hash of its SubjectPublicKeyInfo.
pub fn key_id(public_key: &[u8]) -> String {
    format!("sha256:{}", hex(&Sha256::digest(public_key)))
}

/// Whom a subject names: its last common name, as Go reads it. Why one function: were one name read
/// for approval and another for login, whoever may ask for the one would be the other.
pub fn common_name<'a>(subject: &X509Name<'a>) -> Option<&'a str> {
    subject.iter_common_name().filter_map(|name| name.as_str().ok()).last()
}
