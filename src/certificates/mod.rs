//! Creates, stores and renews the cluster's keys and certificates.
//!
//! `DATA/pki` holds the cluster CA, the front-proxy CA, the service account signing key, and the leaf
//! certificates ([`Leaf`]). They are PEM files with kubeadm's names, so an operator can inspect, back up
//! or replace them with standard tools. A leaf is renewed when a third of its lifetime remains, when it
//! is not valid yet, or when its SANs no longer cover the configuration. The next TLS handshake uses the new
//! certificate. The CAs and the signing key change only at a start ([`replacement`]).
//!
//! | module | contents |
//! |---|---|
//! | `leaf`, `renewal`, `expiry` | a master's certificates: their names, renewal and checks |
//! | `rotation` | new leaf certificates and keys for a stopped master |
//! | `replacement` | the keys at each stage of a CA rotation, which `ca_rotation` drives |
//! | `request` | signs certificate requests, which `controllers::certificates` approves |
//! | `tls`, `ca_hash`, `member` | TLS settings; verifying a master by the CA's hash; peers' names |
//! | `files`, `shared`, `kubeconfig` | the files, those that masters share, and their formats |
//!
//! A node's certificate is in `membership::agent`, and a site's in `ingress::acme`. The `pub` items here
//! are released as `api::pki`.

pub(crate) mod ca_hash;
pub(crate) mod expiry;
mod files;
mod kubeconfig;
mod leaf;
pub(crate) mod member;
mod renewal;
pub(crate) mod replacement;
pub(crate) mod request;
pub(crate) mod rotation;
mod shared;
mod tls;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData,
};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::sync::watch;

pub use crate::object::csr::common_name;
pub(crate) use crate::stdx::crypto::keys::{self, read_key_pair};
pub(crate) use files::{make_dir, read as read_secret, write as write_secret};
pub(crate) use kubeconfig::Kubeconfig;
pub use kubeconfig::write as write_kubeconfig;
pub use leaf::Identity;
pub(crate) use leaf::Leaf;
pub use shared::Shared;
pub(crate) use tls::ByProtocol;
pub use tls::{ClientTlsOptions, SwapCertificate, client_config, provider, server_config};

use self::replacement::Trust;
use crate::stdx::clock::SharedClock;

/// How long a CA is valid.
const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 86_400);
/// A time that has certainly passed: 1 January 2026.
const KNOWN_PAST: jiff::Timestamp = jiff::Timestamp::constant(1_767_225_600, 0);
/// How far `notBefore` is backdated, to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(5 * 60);

/// An error in reading, writing or issuing keys and certificates.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file could not be read or written.
    #[error("{path}: {source}")]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A certificate exists without its key.
    #[error("{0} exists without its counterpart; restore or remove it")]
    HalfPair(PathBuf),
    /// A file has invalid content.
    #[error("{path}: {why}")]
    Malformed {
        /// The invalid file.
        path: PathBuf,
        /// Why the file's content is invalid.
        why: String,
    },
    /// A key or certificate could not be generated.
    #[error("certificate: {0}")]
    Make(#[from] rcgen::Error),
    /// rustls rejected a key or certificate.
    #[error("tls: {0}")]
    Tls(#[from] rustls::Error),
}

/// A result with a PKI [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// The PKI directory, and the names and addresses that the certificates must cover.
#[derive(Clone, Debug)]
pub struct Options {
    /// The directory of the keys and certificates, `DATA/pki`.
    pub dir: PathBuf,
    /// The machine's host name.
    pub hostname: String,
    /// The name of this machine's node.
    pub node_name: String,
    /// The node's IP addresses, including its advertised address.
    pub addresses: Vec<IpAddr>,
    /// The first address of the service CIDR, which is the ClusterIP of `default/kubernetes`.
    pub service_ip: IpAddr,
    /// The cluster's domain, as in "cluster.local".
    pub domain: String,
    /// Extra DNS names or IP addresses for the serving certificate (`--tls-san`).
    pub sans: Vec<String>,
    /// This master's member ID.
    pub member: u64,
}

/// A certificate authority.
pub struct Authority {
    certificate_pem: String,
    certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    /// The other CA that is trusted during a rotation.
    other: Option<CertificateDer<'static>>,
    /// `certificate_pem`, followed by `other`.
    bundle_pem: String,
}

impl Authority {
    fn load_or_create(
        dir: &Path,
        stem: &str,
        common_name: &str,
        now: jiff::Timestamp,
    ) -> Result<Self> {
        let paths = files::CertKeyFiles::new(dir, stem);
        let (certificate_pem, key_pem) = match paths.read()? {
            (Some(certificate), Some(key)) => (certificate, key),
            (Some(_), None) => return Err(Error::HalfPair(paths.certificate)),
            // A crash between writing the CA key and the CA certificate leaves only the key. A CA
            // certificate reissued from it still verifies the existing leaf certificates.
            (None, key_pem) => {
                let key = match key_pem {
                    Some(pem) => read_key_pair(&pem)?,
                    None => KeyPair::generate()?,
                };
                let certificate = ca_params(common_name, now).self_signed(&key)?;
                let certificate_pem = certificate.pem();
                let key_pem = key.serialize_pem();
                paths.write(&certificate_pem, &key_pem)?;
                (certificate_pem, key_pem)
            }
        };

        Self::from_pem(&paths.certificate, certificate_pem, &key_pem)
    }

    /// `path` is the file to name in errors.
    fn from_pem(path: &Path, certificate_pem: String, key_pem: &str) -> Result<Self> {
        let bad = |why: String| Error::Malformed { path: path.to_owned(), why };
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|error| bad(error.to_string()))?;
        let key = read_key_pair(key_pem).map_err(|error| bad(error.to_string()))?;
        leaf::check_ca_matches_key(&certificate, &key.subject_public_key_info())
            .map_err(|error| bad(error.to_string()))?;

        let issuer = Issuer::from_ca_cert_der(&certificate, key)?;
        let bundle_pem = certificate_pem.clone();
        Ok(Self { certificate_pem, certificate, issuer, other: None, bundle_pem })
    }

    fn also_trust(&mut self, pem: &str) {
        self.other = replacement::certificates_in(pem).into_iter().next();
        self.bundle_pem = format!("{}\n{pem}", self.certificate_pem.trim_end());
    }

    /// The certificates to trust, in PEM: this CA's and, during a rotation, the other CA's.
    pub fn pem(&self) -> &str {
        &self.bundle_pem
    }

    /// Returns the CA certificate in DER.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Returns a root store that trusts this CA and, during a rotation, the other one.
    pub fn roots(&self) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone())?;
        if let Some(other) = &self.other {
            roots.add(other.clone())?;
        }
        Ok(roots)
    }
}

fn ca_params(common_name: &str, now: jiff::Timestamp) -> CertificateParams {
    let mut params = CertificateParams::default();
    // A CA cannot be renewed, so it must also be valid once a wrong clock has been corrected.
    let start = now.min(KNOWN_PAST);
    let lifetime = now.duration_since(KNOWN_PAST).unsigned_abs() + CA_LIFETIME;
    leaf::set_validity(&mut params, start, lifetime);

    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
    ];
    params
}

/// The keys and certificates of one master.
pub(crate) struct Pki {
    options: Options,
    clock: SharedClock,
    ca: Authority,
    front_proxy_ca: Authority,
    signing_key: KeyPair,
    trust: Trust,
    /// The old CA, during the stage of a rotation in which it is still trusted.
    retiring_ca: Option<Authority>,
    serving: Arc<SwapCertificate>,
    kubelet_serving: Arc<SwapCertificate>,
    member: Arc<SwapCertificate>,
    /// Signals that leaf certificates have been renewed.
    renewed: watch::Sender<()>,
}

impl Pki {
    /// Loads the keys and certificates from the directory, and creates the missing ones.
    pub fn open(options: Options, clock: SharedClock) -> Result<Self> {
        files::make_dir(&options.dir)?;
        replacement::install_pending(&options.dir)?;

        let now = clock.now();
        let mut ca = Authority::load_or_create(&options.dir, "ca", "clusterd-ca", now)?;
        let mut front = Authority::load_or_create(
            &options.dir,
            "front-proxy-ca",
            "clusterd-front-proxy-ca",
            now,
        )?;
        let signing_key = open_signing_key(&options.dir)?;

        let trust = Trust::read(&options.dir)?;
        if let Some(other) = &trust.other {
            ca.also_trust(&other.ca);
            front.also_trust(&other.front_proxy_ca);
        }

        let pki = Self {
            clock,
            ca,
            front_proxy_ca: front,
            signing_key,
            retiring_ca: trust.retiring_ca(&options.dir)?,
            trust,
            serving: Arc::default(),
            kubelet_serving: Arc::default(),
            member: Arc::default(),
            renewed: watch::Sender::default(),
            options,
        };
        pki.renew()?;
        Ok(pki)
    }

    /// Also accepts the client certificates of another CA. It takes the place of a rotation's second CA,
    /// so only a test server may call this.
    pub(crate) fn trust_client_ca(&mut self, pem: &str) {
        self.ca.also_trust(pem);
    }

    /// Returns the cluster CA, which signs serving and client certificates.
    pub fn ca(&self) -> &Authority {
        &self.ca
    }

    /// The front-proxy CA, which signs the API server's client certificate for aggregated API servers.
    pub(crate) fn front_proxy_ca(&self) -> &Authority {
        &self.front_proxy_ca
    }

    /// The key that signs service-account tokens, as PKCS#8.
    pub(crate) fn signing_key_pkcs8(&self) -> &[u8] {
        self.signing_key.serialized_der()
    }

    /// Returns the public service account key, as SubjectPublicKeyInfo.
    pub(crate) fn signing_key_spki(&self) -> Vec<u8> {
        self.signing_key.subject_public_key_info()
    }

    /// Returns the API server's serving certificate, which is updated on renewal.
    pub fn serving(&self) -> Arc<SwapCertificate> {
        self.serving.clone()
    }

    /// Returns the kubelet's serving certificate, which is updated on renewal.
    pub(crate) fn kubelet_serving(&self) -> Arc<SwapCertificate> {
        self.kubelet_serving.clone()
    }

    /// Returns this master's peer certificate, which is updated on renewal.
    pub fn member(&self) -> Arc<SwapCertificate> {
        self.member.clone()
    }

    /// Reads the keys and CA certificates that all masters share.
    pub fn shared(&self) -> Result<Shared> {
        Shared::read(&self.options.dir)
    }

    /// Reads a leaf certificate and its key, and issues both if either is missing.
    pub fn identity(&self, leaf: Leaf) -> Result<Identity> {
        let paths = files::CertKeyFiles::new(&self.options.dir, leaf.stem());
        match paths.read()? {
            (Some(certificate_pem), Some(key_pem)) => Ok(Identity { certificate_pem, key_pem }),
            _ => self.issue_certificate(leaf),
        }
    }

    /// Builds the administrator's kubeconfig for `server`, such as "https://127.0.0.1:6443". `masters`
    /// are the URLs of all masters.
    pub(crate) fn admin_kubeconfig(&self, server: &str, masters: &[String]) -> Result<Kubeconfig> {
        let identity = self.identity(Leaf::Admin)?;
        Ok(Kubeconfig {
            server: server.to_owned(),
            masters: masters.to_vec(),
            ca_pem: self.ca.pem().to_owned(),
            user: "admin".to_owned(),
            identity,
        })
    }

    fn issue_certificate(&self, leaf: Leaf) -> Result<Identity> {
        let key = KeyPair::generate()?;
        let params = leaf.certificate_params(&self.options, self.clock.now())?;
        let authority = if leaf.is_front_proxy() { &self.front_proxy_ca } else { &self.ca };
        let certificate = params.signed_by(&key, &authority.issuer)?;
        let identity =
            Identity { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() };

        files::CertKeyFiles::new(&self.options.dir, leaf.stem())
            .write(&identity.certificate_pem, &identity.key_pem)?;
        Ok(identity)
    }

    /// Returns what follows the API's certificate in a handshake. The cross-signed certificates are for
    /// clients that know only a former CA, and the CA is for joining nodes, which know only its hash. The CA
    /// comes last, because OpenSSL follows the first issuer that it finds.
    fn issuer_chain(&self) -> String {
        self.trust.cross_signed.concat() + &self.ca.certificate_pem
    }

    /// Renews the leaf certificates that need it, and returns their file names without the extension.
    pub fn renew(&self) -> Result<Vec<&'static str>> {
        let mut renewed = Vec::new();
        for leaf in Leaf::ALL {
            let identity = self.identity(leaf)?;
            let authority = if leaf.is_front_proxy() { &self.front_proxy_ca } else { &self.ca };
            let reason = leaf.renewal_reason(
                &identity,
                &self.options,
                &authority.certificate,
                self.clock.now(),
            );
            let identity = match reason {
                None => identity,
                Some(reason) => {
                    tracing::info!(certificate = leaf.stem(), reason, "renewing certificate");
                    renewed.push(leaf.stem());
                    self.issue_certificate(leaf)?
                }
            };

            match leaf {
                Leaf::Server => self.serving.set(&identity.with_issuer(&self.issuer_chain()))?,
                Leaf::KubeletServer => self.kubelet_serving.set(&identity)?,
                Leaf::Member => self.member.set(&identity)?,
                _ => {}
            }
        }

        if !renewed.is_empty() {
            self.renewed.send_replace(());
        }
        Ok(renewed)
    }
}

/// Loads or creates `sa.key` and `sa.pub`. The key is P-256 (ES256): ring cannot generate RSA keys.
fn open_signing_key(dir: &Path) -> Result<KeyPair> {
    let path = dir.join("sa.key");
    let key = match files::read(&path)? {
        Some(pem) => read_key_pair(&pem)
            .map_err(|error| Error::Malformed { path: path.clone(), why: error.to_string() })?,
        None => {
            let key = KeyPair::generate()?;
            files::write(&path, &key.serialize_pem())?;
            key
        }
    };

    if !key.is_compatible(&rcgen::PKCS_ECDSA_P256_SHA256) {
        let why = "must be an ECDSA P-256 key".to_owned();
        return Err(Error::Malformed { path, why });
    }

    let public = dir.join("sa.pub");
    if files::read(&public)?.as_deref() != Some(key.public_key_pem().as_str()) {
        files::write(&public, &key.public_key_pem())?;
    }
    Ok(key)
}

#[cfg(test)]
#[allow(missing_docs)]
pub(crate) mod tests {
    use super::*;
    use crate::stdx::clock::ManualClock;
    use std::os::unix::fs::PermissionsExt;

    /// Creates a PKI in a temporary directory, with a manual clock set to 2026.
    pub(crate) fn temporary_pki() -> (tempfile::TempDir, Arc<ManualClock>, Pki) {
        let dir = tempfile::tempdir().unwrap();
        let clock = ManualClock::at("2026-01-01T00:00:00Z".parse().unwrap());
        let pki = Pki::open(test_pki_options(dir.path()), clock.clone()).unwrap();
        (dir, clock, pki)
    }

    /// Creates a PKI that is valid now, because rustls reads the system clock.
    pub(crate) fn pki_valid_now() -> (tempfile::TempDir, Pki) {
        let (dir, clock, old) = temporary_pki();
        let now = jiff::Timestamp::now().as_second();
        let past = crate::stdx::clock::Clock::now(&*clock).as_second();
        let ahead = u64::try_from(now - past).unwrap_or(0);
        clock.advance(std::time::Duration::from_secs(ahead));
        let mut options = old.options.clone();
        options.dir = dir.path().join("pki-now");
        let pki = Pki::open(options, clock).unwrap();
        (dir, pki)
    }

    fn test_pki_options(dir: &Path) -> Options {
        Options {
            dir: dir.join("pki"),
            hostname: "host".to_owned(),
            node_name: "node".to_owned(),
            addresses: vec!["192.0.2.1".parse().unwrap()],
            service_ip: "10.43.0.1".parse().unwrap(),
            domain: "cluster.local".to_owned(),
            sans: vec!["example.org".to_owned()],
            member: 7,
        }
    }

    #[test]
    fn files_are_reloaded_and_have_mode_0600() {
        let (dir, clock, pki) = temporary_pki();
        let (ca, admin) = (pki.ca().pem().to_owned(), pki.identity(Leaf::Admin).unwrap());
        let again = Pki::open(test_pki_options(dir.path()), clock).unwrap();
        assert_eq!(again.ca().pem(), ca);
        assert_eq!(again.identity(Leaf::Admin).unwrap(), admin);
        assert_eq!(again.signing_key_pkcs8(), pki.signing_key_pkcs8());
        for entry in std::fs::read_dir(dir.path().join("pki")).unwrap() {
            let entry = entry.unwrap();
            let mode = entry.metadata().unwrap().permissions().mode() & 0o777;
            assert_eq!(mode, 0o600, "{:?}", entry.file_name());
        }
    }

    #[test]
    fn leaves_are_renewed_and_served_in_the_last_third_of_their_lifetime() {
        let (_dir, clock, pki) = temporary_pki();
        let before = pki.serving().current().unwrap().cert[0].clone();
        clock.advance(Duration::from_secs(240 * 86_400));
        assert_eq!(pki.renew().unwrap(), Vec::<&str>::new());
        clock.advance(Duration::from_secs(10 * 86_400));
        assert_eq!(pki.renew().unwrap().len(), Leaf::ALL.len());
        assert_ne!(pki.serving().current().unwrap().cert[0], before);
        assert_eq!(pki.renew().unwrap(), Vec::<&str>::new());
    }

    #[test]
    fn new_san_renews_the_serving_certificate() {
        let (dir, clock, _pki) = temporary_pki();
        let mut wider = test_pki_options(dir.path());
        wider.sans.push("10.9.8.7".to_owned());
        let pki = Pki::open(wider, clock).unwrap();
        let identity = pki.identity(Leaf::Server).unwrap();
        let der = CertificateDer::from_pem_slice(identity.certificate_pem.as_bytes()).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).unwrap();
        let names = parsed.subject_alternative_name().unwrap().unwrap();
        let text = format!("{:?}", names.value.general_names);
        for name in ["example.org", "kubernetes.default.svc.cluster.local", "localhost"] {
            assert!(text.contains(name), "{name} in {text}");
        }
        assert!(text.contains("[10, 9, 8, 7]"), "{text}");
        assert_eq!(pki.renew().unwrap(), Vec::<&str>::new());
    }

    #[test]
    fn ca_is_restored_from_its_key_but_not_from_its_certificate() {
        let (dir, clock, pki) = temporary_pki();
        let admin = pki.identity(Leaf::Admin).unwrap();
        std::fs::remove_file(dir.path().join("pki/ca.crt")).unwrap();
        let again = Pki::open(test_pki_options(dir.path()), clock.clone()).unwrap();
        assert_eq!(again.identity(Leaf::Admin).unwrap(), admin);
        std::fs::remove_file(dir.path().join("pki/ca.key")).unwrap();
        let error = Pki::open(test_pki_options(dir.path()), clock).err().unwrap();
        assert!(matches!(error, Error::HalfPair(path) if path.ends_with("ca.crt")));
    }
}
