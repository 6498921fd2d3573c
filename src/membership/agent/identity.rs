//! Who this machine is in the cluster: a key of its own, a certificate for it, the cluster's CA.
//!
//! Why the key stays the same for ever: the cluster knows the machine by it. With a token alone
//! nobody gets the name of a node that lives, but this machine does, however long it was away (see
//! `controllers::certificates`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use jiff::Timestamp;
use parking_lot::RwLock;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PublicKeyData};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::api::pki::{self, Pinned, request::key_id};
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::object::Status;
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

use super::join;

/// The certificate's age is looked at when it is due, and at least this often: clocks are set.
pub(super) const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// It is renewed when less than its life divided by this is left.
const RENEW_BELOW_FRACTION: i64 = 3;
/// What is said when that came too late.
const SHUT_OUT: &str = "the node's certificate has ended while no master could renew it: start \
                        again with a join token, by --token-file or $CLUSTERD_TOKEN; pods go on";

/// The files of an identity, each readable by root alone.
#[derive(Clone, Debug)]
pub struct Files {
    dir: PathBuf,
}

/// What the certificate on the disk is good for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// It is this node's and valid.
    Good,
    /// There is none, or it cannot be used; why.
    Unusable(String),
}

impl Files {
    /// In `dir`, which is made.
    pub fn open(dir: PathBuf) -> anyhow::Result<Self> {
        pki::make_dir(&dir)?;
        Ok(Self { dir })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn read(&self, name: &str) -> anyhow::Result<Option<String>> {
        Ok(pki::read_secret(&self.path(name))?)
    }

    /// The machine's key, made at the first call.
    pub fn key(&self) -> anyhow::Result<KeyPair> {
        let path = self.path("node.key");
        if let Some(pem) = self.read("node.key")? {
            return KeyPair::from_pem(&pem).with_context(|| format!("{}", path.display()));
        }
        let key = KeyPair::generate()?;
        pki::write_secret(&path, &key.serialize_pem())?;
        Ok(key)
    }

    /// Whether there is a valid certificate for `node`.
    pub fn look(&self, node: &str, now: Timestamp) -> anyhow::Result<Found> {
        let unusable = |why: String| Ok(Found::Unusable(why));
        let (Some(pem), Some(_)) = (self.read("node.crt")?, self.read("ca.crt")?) else {
            return unusable("this machine has not joined yet".to_owned());
        };
        let Some(facts) = Facts::of(&pem) else {
            return unusable("the certificate on the disk is damaged".to_owned());
        };
        if facts.user != user_of(node) {
            return unusable(format!("the certificate on the disk is {}'s", facts.user));
        }
        if now.as_second() >= facts.end {
            return unusable("the certificate on the disk has expired".to_owned());
        }
        Ok(Found::Good)
    }

    /// The CA of the cluster that this machine belongs or belonged to.
    pub fn authority(&self) -> anyhow::Result<Option<String>> {
        self.read("ca.crt")
    }

    /// Keeps a new certificate and its authority.
    pub fn keep(&self, certificate_pem: &str, ca_pem: &str) -> anyhow::Result<()> {
        pki::write_secret(&self.path("ca.crt"), ca_pem)?;
        pki::write_secret(&self.path("node.crt"), certificate_pem)?;
        Ok(())
    }
}

/// The user that a node is.
pub fn user_of(node: &str) -> String {
    format!("system:node:{node}")
}

/// What of a certificate counts here.
pub(super) struct Facts {
    user: String,
    start: i64,
    end: i64,
}

impl Facts {
    pub(super) fn of(pem: &str) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
        let user = pki::common_name(parsed.subject())?.to_owned();
        let validity = parsed.validity();
        let (start, end) = (validity.not_before.timestamp(), validity.not_after.timestamp());
        Some(Self { user, start, end })
    }

    /// How long it need not be renewed; `None` when it is due.
    pub(super) fn until_renewal(&self, now: Timestamp) -> Option<Duration> {
        let due = self.end - (self.end - self.start) / RENEW_BELOW_FRACTION;
        let left = u64::try_from(due - now.as_second()).ok()?;
        (left > 0).then(|| Duration::from_secs(left))
    }
}

/// A request for a certificate for `node`, in PEM.
pub fn request(node: &str, key: &KeyPair) -> anyhow::Result<String> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, user_of(node));
    Ok(params.serialize_request(key)?.pem()?)
}

/// The identity in use; it is renewed while the agent runs.
pub struct Identity {
    files: Files,
    node: String,
    ca_pem: String,
    current: RwLock<pki::Identity>,
    key: KeyPair,
}

impl Identity {
    /// Reads what [`Files::look`] found good.
    pub fn load(files: &Files, node: &str) -> anyhow::Result<Arc<Self>> {
        let read = |name: &str| files.read(name)?.with_context(|| format!("{name} is missing"));
        let key = files.key()?;
        let current =
            pki::Identity { certificate_pem: read("node.crt")?, key_pem: key.serialize_pem() };
        Ok(Arc::new(Self {
            files: files.clone(),
            node: node.to_owned(),
            ca_pem: read("ca.crt")?,
            current: RwLock::new(current),
            key,
        }))
    }

    /// Whom to believe and what to show.
    pub fn pinned(&self) -> Pinned {
        Pinned { ca_pem: self.ca_pem.clone(), identity: Some(self.current.read().clone()) }
    }

    /// The same for the API; it names no server.
    pub fn access(&self) -> Access {
        let current = self.current.read().clone();
        Access {
            authority: self.ca_pem.clone().into_bytes(),
            identity: Some((current.certificate_pem.into_bytes(), current.key_pem.into_bytes())),
            ..Access::default()
        }
    }

    /// What the Node object names the machine by.
    pub fn key_id(&self) -> String {
        key_id(&self.key.subject_public_key_info())
    }

    /// Renews the certificate in its last third, as the node itself; `http` shows the new one.
    pub fn spawn_renewal(self: &Arc<Self>, http: Http, clock: SharedClock, tasks: &Tasks) {
        let (this, all) = (self.clone(), tasks.clone());
        tasks.spawn_loop("certificate renewal", RESTART, move || {
            let (this, http, clock, all) = (this.clone(), http.clone(), clock.clone(), all.clone());
            async move {
                loop {
                    match this.renew(&http, &clock).await {
                        Ok(next) => tokio::time::sleep(next).await,
                        Err(error) if this.is_shut_out(&error, clock.now()) => {
                            all.fail(SHUT_OUT.to_owned());
                            return Ok(());
                        }
                        Err(error) => return Err(error),
                    }
                }
            }
        });
    }

    /// Renews the certificate if it is due; the answer is when to look again.
    async fn renew(&self, http: &Http, clock: &SharedClock) -> anyhow::Result<Duration> {
        if let Some(left) = self.facts()?.until_renewal(clock.now()) {
            return Ok(left.min(RENEWAL_CHECK_INTERVAL));
        }
        let pem = join::certificate(http, &self.node, &self.key).await?;
        self.files.keep(&pem, &self.ca_pem)?;
        self.current.write().certificate_pem = pem;
        http.identify_as(&self.access())?;
        tracing::info!("the node's certificate is renewed");
        let left = self.facts()?.until_renewal(clock.now());
        // One that is old as soon as it is made: somebody's clock is off, and haste mends nothing.
        Ok(left.unwrap_or(RENEWAL_CHECK_INTERVAL).min(RENEWAL_CHECK_INTERVAL))
    }

    fn facts(&self) -> anyhow::Result<Facts> {
        let current = self.current.read().certificate_pem.clone();
        Facts::of(&current).context("the certificate is damaged")
    }

    /// Whether no master knows this node any more because its certificate has ended.
    fn is_shut_out(&self, error: &anyhow::Error, now: Timestamp) -> bool {
        let is_refused = error.downcast_ref::<Status>().is_some_and(|status| status.code == 401);
        is_refused && self.facts().is_ok_and(|facts| now.as_second() >= facts.end)
    }
}

/// Takes the token from where it may come from, a file, standard input or the environment, and
/// from nowhere else: arguments are visible to every process of the machine.
pub fn read_token(file: Option<&Path>) -> anyhow::Result<Option<String>> {
    match file {
        Some(path) if path == Path::new("-") => {
            Ok(Some(crate::stdx::text::read(std::io::stdin())?))
        }
        Some(path) => {
            let read = std::fs::File::open(path).and_then(crate::stdx::text::read);
            Ok(Some(read.with_context(|| format!("cannot read --token-file {}", path.display()))?))
        }
        None => Ok(std::env::var("CLUSTERD_TOKEN").ok().filter(|text| !text.is_empty())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_certificate_counts_for_its_node_and_time_alone() {
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(dir.path().join("agent")).unwrap();
        let now = Timestamp::now();
        let unusable = |found: Found| matches!(found, Found::Unusable(_));
        assert!(unusable(files.look("a", now).unwrap()));
        let key = files.key().unwrap();
        assert_eq!(files.key().unwrap().serialize_pem(), key.serialize_pem());
        let mode = std::fs::metadata(files.path("node.key")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, user_of("a"));
        params.not_after = time::OffsetDateTime::now_utc() + time::Duration::hours(1);
        let pem = params.self_signed(&key).unwrap().pem();
        files.keep(&pem, &pem).unwrap();
        assert_eq!(files.look("a", now).unwrap(), Found::Good);
        assert!(unusable(files.look("b", now).unwrap()));
        let later = now + jiff::SignedDuration::from_hours(2);
        assert!(unusable(files.look("a", later).unwrap()));
    }

    #[test]
    fn a_certificate_is_due_in_its_last_third() {
        let facts = Facts { user: String::new(), start: 1000, end: 1300 };
        let left = |now| facts.until_renewal(Timestamp::from_second(now).unwrap());
        assert_eq!(left(1000), Some(Duration::from_secs(200)));
        assert_eq!(left(1199), Some(Duration::from_secs(1)));
        assert_eq!(left(1200), None);
        assert_eq!(left(5000), None);
    }
}
