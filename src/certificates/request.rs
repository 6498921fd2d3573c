//! Signs certificate requests (PKCS#10) with the cluster CA.
//!
//! The certificate is DER-encoded here instead of by rcgen. A signer must copy the subject, SANs and
//! public key byte for byte, for any key type, and rcgen's model loses data such as a second
//! organization, which is a second group.

use std::time::Duration;

use jiff::Timestamp;
use rcgen::SigningKey;
use x509_parser::extensions::ParsedExtension;

use super::keys::{INTEGER, OCTET_STRING, SEQUENCE};
use super::{Authority, BACKDATE};
pub(crate) use crate::object::csr::{SigningRequest, key_id};

/// As upstream, `notAfter` is not backdated for certificates whose lifetime is shorter than this.
const SHORT_LIFETIME: Duration = Duration::from_secs(8 * 3600);
/// The number of random bytes in a certificate's serial number.
const SERIAL_BYTES: usize = 16;

/// Why a request could not be signed.
#[derive(Debug, thiserror::Error)]
enum SignError {
    #[error(transparent)]
    InvalidAuthority(#[from] x509_parser::nom::Err<x509_parser::error::X509Error>),
    #[error("the signer has expired")]
    AuthorityExpired,
    #[error("the CA's key type is not supported")]
    UnsupportedKey,
    #[error(transparent)]
    InvalidTime(#[from] jiff::Error),
    #[error("unrecognized usage value: {0}")]
    UnknownUsage(String),
    #[error(transparent)]
    Signature(#[from] rcgen::Error),
}

impl Authority {
    /// Issues the requested certificate in PEM. `usages` are from the CertificateSigningRequest's spec.
    /// `life` is capped at the CA's expiry.
    pub fn sign(
        &self,
        request: &SigningRequest,
        usages: &[String],
        life: Duration,
        now: Timestamp,
    ) -> Result<String, String> {
        let der = self.issue(request, usages, life, now).map_err(|error| error.to_string())?;
        Ok(pem("CERTIFICATE", &der))
    }

    /// Returns the requested certificate in DER.
    fn issue(
        &self,
        request: &SigningRequest,
        usages: &[String],
        life: Duration,
        now: Timestamp,
    ) -> Result<Vec<u8>, SignError> {
        let (_, own) = x509_parser::parse_x509_certificate(&self.certificate)?;
        let ca_not_after = own.validity().not_after.timestamp();
        let now = now.as_second();
        if now >= ca_not_after {
            return Err(SignError::AuthorityExpired);
        }

        let backdate = BACKDATE.as_secs() as i64;
        let start = now - backdate;
        let end = now + life.as_secs() as i64 - if life < SHORT_LIFETIME { 0 } else { backdate };

        let key = self.issuer.key();
        let algorithm = der_signature_algorithm(key)?;
        let issuer_key_id = own.iter_extensions().find_map(|one| match one.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
            _ => None,
        });

        let mut serial = rand::random::<[u8; SERIAL_BYTES]>();
        // Make the serial positive and without a leading zero byte, as DER requires.
        serial[0] = (serial[0] & 0x7f) | 0x40;

        let body = der_element(
            SEQUENCE,
            &[
                &der_element(0xa0, &[&der_element(INTEGER, &[&[2]])]),
                &der_element(INTEGER, &[&serial]),
                algorithm,
                own.subject().as_raw(),
                &der_element(SEQUENCE, &[&der_time(start)?, &der_time(end.min(ca_not_after))?]),
                &request.subject,
                &request.public_key,
                &der_element(0xa3, &[&der_extensions(request, usages, issuer_key_id)?]),
            ],
        );

        // A BIT STRING starts with its number of unused bits.
        let mut signature = vec![0];
        signature.extend(key.sign(&body)?);
        Ok(der_element(SEQUENCE, &[&body, algorithm, &der_element(BIT_STRING, &[&signature])]))
    }
}

const BOOLEAN: u8 = 0x01;
const BIT_STRING: u8 = 0x03;
const OBJECT_IDENTIFIER: u8 = 0x06;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

// The object identifiers of certificate extensions, in DER.
const KEY_USAGE: &[u8] = b"\x55\x1d\x0f";
const EXTENDED_KEY_USAGE: &[u8] = b"\x55\x1d\x25";
const BASIC_CONSTRAINTS: &[u8] = b"\x55\x1d\x13";
const AUTHORITY_KEY_ID: &[u8] = b"\x55\x1d\x23";
const SUBJECT_ALT_NAME: &[u8] = b"\x55\x1d\x11";

/// Encodes one DER element as tag, length and content.
fn der_element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut out = vec![tag];
    match u8::try_from(length) {
        Ok(short @ 0..0x80) => out.push(short),
        _ => {
            let bytes = length.to_be_bytes();
            let first = bytes.iter().position(|byte| *byte != 0).unwrap_or(bytes.len() - 1);
            out.push(0x80 | (bytes.len() - first) as u8);
            out.extend_from_slice(&bytes[first..]);
        }
    }

    parts.iter().for_each(|part| out.extend_from_slice(part));
    out
}

/// Returns the DER AlgorithmIdentifier of the signatures that `key` makes.
fn der_signature_algorithm(key: &rcgen::KeyPair) -> Result<&'static [u8], SignError> {
    const ECDSA_SHA256: &[u8] = b"\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02";
    const ECDSA_SHA384: &[u8] = b"\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x03";
    const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";
    const RSA_SHA256: &[u8] = b"\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0b\x05\x00";

    let known = [
        (&rcgen::PKCS_ECDSA_P256_SHA256, ECDSA_SHA256),
        (&rcgen::PKCS_ECDSA_P384_SHA384, ECDSA_SHA384),
        (&rcgen::PKCS_ED25519, ED25519),
        (&rcgen::PKCS_RSA_SHA256, RSA_SHA256),
    ];
    let found = known.into_iter().find(|(algorithm, _)| key.is_compatible(algorithm));
    found.map(|(_, encoded)| encoded).ok_or(SignError::UnsupportedKey)
}

fn der_time(second: i64) -> Result<Vec<u8>, SignError> {
    let at = Timestamp::from_second(second)?;
    let text = at.strftime("%Y%m%d%H%M%SZ").to_string();
    // X.509 requires UTCTime, with two-digit years, up to 2049.
    Ok(match text.as_str() < "2050" {
        true => der_element(UTC_TIME, &[&text.as_bytes()[2..]]),
        false => der_element(GENERALIZED_TIME, &[text.as_bytes()]),
    })
}

fn der_extension(id: &[u8], critical: bool, value: &[u8]) -> Vec<u8> {
    let id = der_element(OBJECT_IDENTIFIER, &[id]);
    let flag = if critical { der_element(BOOLEAN, &[&[0xff]]) } else { Vec::new() };
    der_element(SEQUENCE, &[&id, &flag, &der_element(OCTET_STRING, &[value])])
}

fn der_extensions(
    request: &SigningRequest,
    usages: &[String],
    issuer_key_id: Option<&[u8]>,
) -> Result<Vec<u8>, SignError> {
    let mut bits = 0_u16;
    let mut purposes = Vec::new();
    for usage in usages {
        match parse_key_usage(usage).ok_or_else(|| SignError::UnknownUsage(usage.clone()))? {
            X509KeyUsage::Bit(bit) => bits |= 0x8000 >> bit,
            X509KeyUsage::Purpose(id) => purposes.push(der_element(OBJECT_IDENTIFIER, &[id])),
        }
    }

    let mut all = Vec::new();
    if bits != 0 {
        let bytes = bits.to_be_bytes();
        let used = if bytes[1] == 0 { &bytes[..1] } else { &bytes[..] };
        let unused = used.last().map_or(0, |last| last.trailing_zeros() as u8);
        all.push(der_extension(KEY_USAGE, true, &der_element(BIT_STRING, &[&[unused], used])));
    }
    if !purposes.is_empty() {
        let purposes: Vec<&[u8]> = purposes.iter().map(Vec::as_slice).collect();
        all.push(der_extension(EXTENDED_KEY_USAGE, false, &der_element(SEQUENCE, &purposes)));
    }

    // Empty BasicConstraints: the certificate is not a CA.
    all.push(der_extension(BASIC_CONSTRAINTS, true, &der_element(SEQUENCE, &[])));
    if let Some(id) = issuer_key_id {
        all.push(der_extension(
            AUTHORITY_KEY_ID,
            false,
            &der_element(SEQUENCE, &[&der_element(0x80, &[id])]),
        ));
    }
    if let Some(names) = &request.alternative_names {
        all.push(der_extension(SUBJECT_ALT_NAME, false, names));
    }

    let all: Vec<&[u8]> = all.iter().map(Vec::as_slice).collect();
    Ok(der_element(SEQUENCE, &all))
}

enum X509KeyUsage {
    /// A KeyUsage bit, numbered from the most significant.
    Bit(u8),
    /// An ExtendedKeyUsage OID.
    Purpose(&'static [u8]),
}

/// Maps a CertificateSigningRequest usage to its X.509 form.
fn parse_key_usage(name: &str) -> Option<X509KeyUsage> {
    use X509KeyUsage::{Bit, Purpose};
    Some(match name {
        "signing" | "digital signature" => Bit(0),
        "content commitment" => Bit(1),
        "key encipherment" => Bit(2),
        "data encipherment" => Bit(3),
        "key agreement" => Bit(4),
        "cert sign" => Bit(5),
        "crl sign" => Bit(6),
        "encipher only" => Bit(7),
        "decipher only" => Bit(8),
        "any" => Purpose(b"\x55\x1d\x25\x00"),
        "server auth" => Purpose(b"\x2b\x06\x01\x05\x05\x07\x03\x01"),
        "client auth" => Purpose(b"\x2b\x06\x01\x05\x05\x07\x03\x02"),
        "code signing" => Purpose(b"\x2b\x06\x01\x05\x05\x07\x03\x03"),
        "email protection" | "s/mime" => Purpose(b"\x2b\x06\x01\x05\x05\x07\x03\x04"),
        "ipsec end system" => Purpose(b"\x2b\x06\x01\x05\x05\x07\x03\x05"),
        "ipsec tunnel" => Purpose(b"\x2b\x06\x01\x05\x05\x07\x03\x06"),
        "ipsec user" => Purpose(b"\x2b\x06\x01\x05\x05\x07\x03\x07"),
        "timestamping" => Purpose(b"\x2b\x06\x01\x05\x05\x07\x03\x08"),
        "ocsp signing" => Purpose(b"\x2b\x06\x01\x05\x05\x07\x03\x09"),
        "microsoft sgc" => Purpose(b"\x2b\x06\x01\x04\x01\x82\x37\x0a\x03\x03"),
        "netscape sgc" => Purpose(b"\x60\x86\x48\x01\x86\xf8\x42\x04\x01"),
        _ => return None,
    })
}

/// The line length of PEM.
const PEM_COLUMNS: usize = 64;

/// Encodes DER as a PEM block with this label.
pub fn pem(label: &str, der: &[u8]) -> String {
    use base64::Engine;
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    let mut out = format!("-----BEGIN {label}-----\n");
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let (line, more) = rest.split_at(rest.len().min(PEM_COLUMNS));
        out.push_str(line);
        out.push('\n');
        rest = more;
    }
    out.push_str(&format!("-----END {label}-----\n"));
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::authn::x509::Certificates;
    use crate::certificates::tests::temporary_pki;
    use crate::stdx::clock::Clock;
    use rcgen::{CertificateParams, DnType, DnValue, KeyPair};
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    fn new_signing_request(names: &[&str]) -> (KeyPair, SigningRequest) {
        let key = KeyPair::generate().unwrap();
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let value = |text: &str| DnValue::Utf8String(text.to_owned());
        params.distinguished_name.push(DnType::OrganizationName, value("system:nodes"));
        // rcgen can only add a second organization to a subject by its numeric OID.
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 10]), value("more"));
        params.distinguished_name.push(DnType::CommonName, value("system:node:a"));
        let pem = params.serialize_request(&key).unwrap().pem().unwrap();
        (key, SigningRequest::parse(pem.as_bytes()).unwrap())
    }

    #[test]
    fn signed_certificate_matches_the_request_and_authenticates() {
        let (_dir, clock, pki) = temporary_pki();
        let (key, request) = new_signing_request(&["example.org", "192.0.2.7"]);
        assert_eq!((request.dns_names, request.ip_addresses), (1, 1));
        let spki = rcgen::PublicKeyData::subject_public_key_info(&key);
        assert_eq!(request.key_id(), key_id(&spki));
        let usages = ["digital signature", "decipher only", "client auth"].map(str::to_owned);
        let hour = Duration::from_secs(3600);
        let pem = pki.ca().sign(&request, &usages, hour, clock.now()).unwrap();
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let user = Certificates::new(pki.ca(), clock.clone()).unwrap();
        let user = user.authenticate(std::slice::from_ref(&der)).unwrap().unwrap();
        assert_eq!(user.name, "system:node:a");
        assert_eq!(user.groups, ["system:nodes", "more"]);
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).unwrap();
        let ends = clock.now().as_second() + 3600;
        assert_eq!(parsed.validity().not_after.timestamp(), ends);
        let usage = parsed.key_usage().unwrap().unwrap().value;
        assert!(usage.digital_signature() && usage.decipher_only() && !usage.key_agreement());
        assert!(!parsed.is_ca());
        let names = parsed.subject_alternative_name().unwrap().unwrap();
        assert_eq!(names.value.general_names.len(), 2);
    }

    #[test]
    fn a_subject_with_two_common_names_is_refused() {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "kubernetes-admin");
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "system:node:a");
        let pem = params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
        let refused = SigningRequest::parse(pem.as_bytes()).unwrap_err();
        assert!(refused.contains("more than one common name"), "{refused}");
    }

    #[test]
    fn lifetime_is_capped_by_the_ca_and_unknown_usages_are_rejected() {
        let (_dir, clock, pki) = temporary_pki();
        let (_, request) = new_signing_request(&[]);
        let long = Duration::from_secs(20 * 365 * 86_400);
        let pem = pki.ca().sign(&request, &[], long, clock.now()).unwrap();
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let end = |der: &CertificateDer<'_>| {
            let (_, parsed) = x509_parser::parse_x509_certificate(der).unwrap();
            parsed.validity().not_after.timestamp()
        };
        assert_eq!(end(&der), end(pki.ca().certificate()));
        let odd = ["dancing".to_owned()];
        let refused = pki.ca().sign(&request, &odd, long, clock.now()).unwrap_err();
        assert_eq!(refused, "unrecognized usage value: dancing");
    }
}
