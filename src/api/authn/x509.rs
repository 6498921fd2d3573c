//! Client certificates: the common name is the user, the organizations are the groups.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use sha2::{Digest, Sha256};
use x509_parser::certificate::X509Certificate;

use super::AuthnError;
use crate::certificates::{Authority, common_name, provider};
use crate::client::User;
use crate::stdx::clock::SharedClock;

/// Upstream's attribute for a user's uid in a subject (1.3.6.1.4.1.57683.2).
const UID_OID: &str = "1.3.6.1.4.1.57683.2";
/// The capacity of the cache of verified certificates, which is cleared when full. It must exceed the
/// number of nodes, or their requests would each verify a signature.
const VERIFIED_CERTIFICATES_MAX: usize = 32_768;

/// A verified certificate's user and validity period, in Unix seconds.
struct VerifiedCertificate {
    user: User,
    not_before: i64,
    not_after: i64,
}

/// Authenticates client certificates.
pub struct Certificates {
    verifier: Arc<dyn ClientCertVerifier>,
    clock: SharedClock,
    verified: Mutex<HashMap<[u8; 32], Arc<VerifiedCertificate>>>,
}

impl Certificates {
    /// Creates an authenticator for client certificates signed by the given CA.
    pub fn new(authority: &Authority, clock: SharedClock) -> Result<Self, String> {
        let roots = authority.roots().map_err(|error| error.to_string())?;
        Self::with_roots(roots, clock).map_err(|error| error.to_string())
    }

    /// Creates an authenticator for client certificates signed by any of the given CAs.
    pub(crate) fn with_roots(
        roots: rustls::RootCertStore,
        clock: SharedClock,
    ) -> Result<Self, VerifierBuilderError> {
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build()?;
        Ok(Self { verifier, clock, verified: Mutex::default() })
    }

    /// Returns the user of `chain` (leaf first), or `None` if it is empty or has no common name.
    pub fn authenticate(&self, chain: &[CertificateDer<'_>]) -> Result<Option<User>, AuthnError> {
        let Some((leaf, intermediates)) = chain.split_first() else { return Ok(None) };

        let now = self.clock.now().as_second();
        let digest: [u8; 32] = Sha256::digest(leaf).into();
        if let Some(verified) = self.verified.lock().get(&digest).cloned()
            && (verified.not_before..=verified.not_after).contains(&now)
        {
            return Ok(Some(verified.user.clone()));
        }

        let seconds = u64::try_from(now).unwrap_or_default();
        let at = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        self.verifier
            .verify_client_cert(leaf, intermediates, at)
            .map_err(|error| AuthnError(format!("x509: {error}")))?;

        let (_, parsed) = x509_parser::parse_x509_certificate(leaf)
            .map_err(|error| AuthnError(format!("x509: {error}")))?;
        let Some(user) = user_from_certificate(&parsed, &digest)? else { return Ok(None) };

        let verified = VerifiedCertificate {
            user: user.clone(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
        };
        let mut all = self.verified.lock();
        if all.len() >= VERIFIED_CERTIFICATES_MAX {
            all.clear();
        }
        all.insert(digest, Arc::new(verified));
        Ok(Some(user))
    }

    /// Returns the user of a certificate whose only fault is that it has expired.
    pub(crate) fn authenticate_expired(&self, chain: &[CertificateDer<'_>]) -> Option<User> {
        let (leaf, intermediates) = chain.split_first()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(leaf).ok()?;
        let end = parsed.validity().not_after.timestamp();
        if self.clock.now().as_second() < end {
            return None;
        }

        let at = UnixTime::since_unix_epoch(Duration::from_secs(end.try_into().ok()?));
        self.verifier.verify_client_cert(leaf, intermediates, at).ok()?;
        user_from_certificate(&parsed, &Sha256::digest(leaf)).ok()?
    }
}

fn user_from_certificate(
    certificate: &X509Certificate<'_>,
    digest: &[u8],
) -> Result<Option<User>, AuthnError> {
    let subject = certificate.subject();
    let Some(name) = common_name(subject).filter(|name| !name.is_empty()) else { return Ok(None) };

    let uids: Vec<&str> = subject
        .iter_attributes()
        .filter(|attribute| attribute.attr_type().to_id_string() == UID_OID)
        .filter_map(|attribute| attribute.as_str().ok())
        .collect();
    let uid = match uids.as_slice() {
        [] => "",
        [""] => return Err(AuthnError("UID cannot be an empty string".to_owned())),
        [one] => one,
        many => return Err(AuthnError(format!("expected 1 UID, but found multiple: {many:?}"))),
    };

    let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    let groups =
        subject.iter_organization().filter_map(|name| name.as_str().ok()).map(str::to_owned);
    Ok(Some(User {
        name: name.to_owned(),
        uid: uid.to_owned(),
        groups: groups.collect(),
        extra: [(super::CREDENTIAL_ID.to_owned(), vec![format!("X509SHA256={hex}")])].into(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::tests::temporary_pki;
    use crate::certificates::{Identity, Leaf};
    use rustls::pki_types::pem::PemObject;

    fn certificate_der(identity: &Identity) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(identity.certificate_pem.as_bytes()).unwrap()
    }

    #[test]
    fn cluster_ca_certificates_authenticate_until_they_expire() {
        let (_dir, clock, pki) = temporary_pki();
        let authenticator = Certificates::new(pki.ca(), clock.clone()).unwrap();
        let admin = certificate_der(&pki.identity(Leaf::Admin).unwrap());
        let user = authenticator.authenticate(std::slice::from_ref(&admin)).unwrap().unwrap();
        assert_eq!(
            (user.name.as_str(), user.groups),
            ("kubernetes-admin", vec!["system:masters".to_owned()])
        );
        assert!(user.extra[crate::api::authn::CREDENTIAL_ID][0].starts_with("X509SHA256="));
        let node = certificate_der(&pki.identity(Leaf::Node).unwrap());
        let user = authenticator.authenticate(&[node]).unwrap().unwrap();
        assert_eq!(user.name, "system:node:node");
        clock.advance(Duration::from_secs(366 * 86_400));
        assert!(authenticator.authenticate(&[admin]).unwrap_err().0.contains("xpired"));
    }

    #[test]
    fn of_two_common_names_the_last_is_the_user() {
        use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "kubernetes-admin");
        // rcgen can only add a second common name to a subject by its numeric OID.
        let again = DnType::CustomDnType(vec![2, 5, 4, 3]);
        params.distinguished_name.push(again, "system:node:a");
        let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(made.der()).unwrap();
        assert_eq!(parsed.subject().iter_common_name().count(), 2);
        let user = user_from_certificate(&parsed, &[]).unwrap().unwrap();
        assert_eq!(user.name, "system:node:a");
    }

    #[test]
    fn untrusted_and_serving_certificates_are_rejected() {
        let (_dir, clock, pki) = temporary_pki();
        let (_dir, _, foreign) = temporary_pki();
        let authenticator = Certificates::new(pki.ca(), clock).unwrap();
        let untrusted = certificate_der(&foreign.identity(Leaf::Admin).unwrap());
        assert!(authenticator.authenticate(&[untrusted]).is_err());
        let server = certificate_der(&pki.identity(Leaf::Server).unwrap());
        assert!(authenticator.authenticate(&[server]).is_err());
        let proxy = certificate_der(&pki.identity(Leaf::FrontProxy).unwrap());
        assert!(authenticator.authenticate(&[proxy]).is_err());
        assert_eq!(authenticator.authenticate(&[]), Ok(None));
    }

    #[test]
    fn the_subject_may_have_a_uid() {
        use rcgen::{CertificateParams, DnType, KeyPair};
        let user_with = |uid: &str| {
            let oid = UID_OID.split('.').map(|part| part.parse().unwrap()).collect();
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CustomDnType(oid), uid);

            let made = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            let (_, parsed) = x509_parser::parse_x509_certificate(made.der()).unwrap();
            user_from_certificate(&parsed, &[])
        };

        assert_eq!(user_with("7").unwrap().unwrap().uid, "7");
        assert!(user_with("").is_err());
    }
}
