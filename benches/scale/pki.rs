//! A certificate authority for one run. The control plane trusts it, and it signs every client.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
};
use rustls::client::Resumption;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, RootCertStore};

pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    roots: Arc<RootCertStore>,
}

fn subject(name: &str, group: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, group);
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

impl Authority {
    /// Creates the authority, and writes `ca.crt` and `ca.key` into `directory`.
    pub fn create(directory: &Path) -> Result<Self> {
        let (mut params, key) = (subject("bench-ca", "bench"), KeyPair::generate()?);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        std::fs::create_dir_all(directory)?;
        std::fs::write(directory.join("ca.key"), key.serialize_pem())?;
        let issuer = CertifiedIssuer::self_signed(params, key)?;
        std::fs::write(directory.join("ca.crt"), issuer.pem())?;
        let mut roots = RootCertStore::empty();
        roots.add(issuer.der().clone())?;
        Ok(Self { issuer, roots: Arc::new(roots) })
    }

    fn sign(&self, mut params: CertificateParams) -> Result<(Certificate, KeyPair)> {
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        let key = KeyPair::generate()?;
        Ok((params.signed_by(&key, &self.issuer)?, key))
    }

    /// Returns the TLS configuration of a new user, for HTTP/2.
    pub fn user(&self, name: &str, group: &str) -> Result<Arc<ClientConfig>> {
        let (certificate, key) = self.sign(subject(name, group))?;
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(self.roots.clone())
            .with_client_auth_cert(vec![certificate.der().clone()], key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// Writes `upstream.crt` and `upstream.key`, valid for a server at `ip` and for an administrator.
    pub fn write_upstream(&self, directory: &Path, ip: IpAddr) -> Result<()> {
        let mut params = subject("upstream", "system:masters");
        params.subject_alt_names.push(rcgen::SanType::IpAddress(ip));
        let (certificate, key) = self.sign(params)?;
        std::fs::write(directory.join("upstream.crt"), certificate.pem())?;
        Ok(std::fs::write(directory.join("upstream.key"), key.serialize_pem())?)
    }
}
