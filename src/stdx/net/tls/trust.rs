//! Verifies server certificates against a CA file or the system's CAs, as Go's crypto/x509 and curl do.
//!
//! They accept a server certificate that is itself in the CA file, and one that is marked as a CA.
//! `openssl req -x509` and many charts make such certificates, and webpki rejects them. Their name, dates and
//! purpose are checked here. All other certificates are left to webpki.

use std::sync::Arc;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, ConfigBuilder, Error, RootCertStore};
use x509_parser::prelude::{X509Certificate, X509Version, parse_x509_certificate};

use super::verify_signatures_with;

/// The certificates that a client trusts. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct TrustedCertificates {
    /// The certificates that a server may present as its own.
    listed: Arc<[CertificateDer<'static>]>,
    /// Those that may begin a chain.
    anchors: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustedCertificates {
    /// Trusts the contents of a CA file. Certificates that cannot be parsed are skipped.
    pub(crate) fn new(listed: impl Into<Arc<[CertificateDer<'static>]>>) -> Self {
        let listed = listed.into();
        Self::with_anchors(listed.clone(), listed.iter().cloned())
    }

    /// Like [`Self::new`], but a chain must begin at a CA that is valid now, as in Go. It suits a client
    /// that is built for each connection.
    pub(crate) fn with_current_cas(listed: Arc<[CertificateDer<'static>]>) -> Self {
        let now = UnixTime::now();
        let cas = listed.iter().filter(|der| parse(der).is_some_and(|it| is_current_ca(&it, now)));
        Self::with_anchors(listed.clone(), cas.cloned())
    }

    /// Reads the system's CAs, with blocking I/O.
    pub(crate) fn of_system() -> Self {
        Self::new(super::system_roots())
    }

    fn with_anchors(
        listed: Arc<[CertificateDer<'static>]>,
        anchors: impl Iterator<Item = CertificateDer<'static>>,
    ) -> Self {
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(anchors);

        let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
        Self { listed, anchors: Arc::new(store), algorithms }
    }

    /// The number of usable CAs.
    pub(crate) fn len(&self) -> usize {
        self.anchors.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.anchors.is_empty()
    }

    /// Begins a client configuration that trusts only these certificates.
    pub(crate) fn client_builder(
        self,
    ) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
        super::builder_with_verifier(Arc::new(self))
    }

    fn has_issuer_of(&self, leaf: &X509Certificate<'_>, now: UnixTime) -> bool {
        let mut listed = self.listed.iter().filter_map(|der| parse(der));
        listed.any(|issuer| is_current_ca(&issuer, now) && is_issuer_of(&issuer, leaf))
    }
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    parse_x509_certificate(der).ok().map(|(_, certificate)| certificate)
}

fn check_dates(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let validity = certificate.validity();

    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

fn check_purpose(leaf: &X509Certificate<'_>) -> Result<(), CertificateError> {
    match leaf.extended_key_usage() {
        Ok(None) => Ok(()),
        Ok(Some(usage)) if usage.value.any || usage.value.server_auth => Ok(()),
        _ => Err(CertificateError::InvalidPurpose),
    }
}

/// webpki checks neither the CA flag nor the dates of a trust anchor.
fn is_current_ca(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let is_ca = certificate.is_ca() || certificate.version() == X509Version::V1;
    is_ca && check_dates(certificate, now).is_ok()
}

/// Name constraints are not evaluated here, so an issuer that has any does not count.
fn is_issuer_of(issuer: &X509Certificate<'_>, leaf: &X509Certificate<'_>) -> bool {
    issuer.subject().as_raw() == leaf.issuer().as_raw()
        && matches!(issuer.name_constraints(), Ok(None))
        && leaf.verify_signature(Some(issuer.public_key())).is_ok()
}

impl ServerCertVerifier for TrustedCertificates {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let is_listed = self.listed.iter().any(|listed| listed[..] == end_entity[..]);

        if let Some(leaf) = parse(end_entity).filter(|leaf| is_listed || leaf.is_ca()) {
            if !is_listed && !self.has_issuer_of(&leaf, now) {
                return Err(CertificateError::UnknownIssuer.into());
            }
            check_dates(&leaf, now)?;
            check_purpose(&leaf)?;
        } else {
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.anchors,
                intermediates,
                now,
                algorithms,
            )?;
        }

        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures_with!(algorithms);
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

    use super::*;

    const HOST: &str = "s.n.svc";
    const CURRENT: Range<i32> = 2000..3000;
    const PAST: Range<i32> = 2000..2001;
    const FUTURE: Range<i32> = 2999..3000;

    struct Issued {
        der: CertificateDer<'static>,
        issuer: Issuer<'static, KeyPair>,
    }

    fn issue(name: &str, is_ca: bool, years: Range<i32>, by: Option<&Issued>) -> Issued {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.not_before = rcgen::date_time_ymd(years.start, 1, 1);
        params.not_after = rcgen::date_time_ymd(years.end, 1, 1);
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }

        let key = KeyPair::generate().unwrap();
        let certificate = match by {
            Some(by) => params.signed_by(&key, &by.issuer),
            None => params.self_signed(&key),
        };
        Issued { der: certificate.unwrap().der().clone(), issuer: Issuer::new(params, key) }
    }

    fn verifies(trusted: &TrustedCertificates, leaf: &Issued) -> bool {
        let name = ServerName::try_from(HOST).unwrap();
        trusted.verify_server_cert(&leaf.der, &[], &name, &[], UnixTime::now()).is_ok()
    }

    /// Returns the verdict, which both constructors must share.
    fn accepts(file: &Issued, leaf: &Issued) -> bool {
        let listed: Arc<[_]> = Arc::new([file.der.clone()]);
        let verdict = verifies(&TrustedCertificates::new(listed.clone()), leaf);
        assert_eq!(verifies(&TrustedCertificates::with_current_cas(listed), leaf), verdict);
        verdict
    }

    #[test]
    fn a_listed_or_issued_certificate_is_trusted_even_if_it_is_a_ca() {
        let ca = issue("ca", true, CURRENT, None);
        for is_ca in [false, true] {
            let self_signed = issue(HOST, is_ca, CURRENT, None);
            let issued = issue(HOST, is_ca, CURRENT, Some(&ca));
            assert!(accepts(&self_signed, &self_signed));
            assert!(accepts(&ca, &issued));
            assert!(accepts(&issued, &issued));

            assert!(!accepts(&ca, &self_signed));
            assert!(!accepts(&issue(HOST, is_ca, CURRENT, None), &self_signed), "another key");
            assert!(!accepts(&issue("ca", true, CURRENT, None), &issued), "another key");
        }
    }

    #[test]
    fn name_and_dates_are_checked_on_every_path() {
        let ca = issue("ca", true, CURRENT, None);
        for is_ca in [false, true] {
            for (name, years) in [("other", CURRENT), (HOST, PAST), (HOST, FUTURE)] {
                let listed = issue(name, is_ca, years.clone(), None);
                assert!(!accepts(&listed, &listed), "{name} {years:?}");
                assert!(!accepts(&ca, &issue(name, is_ca, years, Some(&ca))), "{name}");
            }
        }
    }

    #[test]
    fn an_expired_issuer_or_one_without_the_ca_flag_is_not_current() {
        for bad in [issue("ca", false, CURRENT, None), issue("ca", true, PAST, None)] {
            let trusted = TrustedCertificates::with_current_cas(Arc::new([bad.der.clone()]));
            for is_ca in [false, true] {
                assert!(!verifies(&trusted, &issue(HOST, is_ca, CURRENT, Some(&bad))));
            }
        }
    }
}
