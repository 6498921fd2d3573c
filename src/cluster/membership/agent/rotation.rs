//! Replaces the keys and certificates of a stopped agent.
//!
//! The node's name is bound to its key, so only the current certificate can request one for a new key.
//! The agent moves the binding to the new key when it next registers its Node.
//!
//! The new key and certificate are committed together in one file and then installed, so a crash leaves
//! either pair complete.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use jiff::Timestamp;
use rcgen::KeyPair;
use serde_json::json;

use super::authorities::NEXT_KEY;
use super::identity::{CertificateInfo, CertificateState, Files, Identity};
use super::masters::MasterList;
use super::{join, remove};
use crate::certificates::expiry::{CertificateReport, Condition, ExpiryCheck};
use crate::certificates::replacement::certificates_in;
use crate::certificates::{self, read_secret, write_secret};
use crate::client::http::Http;
use crate::client::kubeconfig::Access;
use crate::stdx::tasks::Tasks;

/// The file with a new key and certificate that have not been installed yet, as a JSON array.
const PENDING: &str = "rotated.json";
/// The file with the node's earlier keys, newest first, as a JSON array.
const FORMER_KEYS: &str = "former-keys.json";
const FORMER_KEYS_MAX: usize = 4;
/// How long to wait for the masters to issue the certificate.
const ISSUANCE_TIMEOUT: Duration = Duration::from_secs(60);
const USER_AGENT: &str = concat!("clusterd-certificate/", env!("CARGO_PKG_VERSION"));

/// Checks the certificates in an agent's directory. The kubelet's serving certificate is optional.
pub(crate) fn check_certificates(
    directory: &Path,
    check: &ExpiryCheck,
) -> anyhow::Result<Vec<CertificateReport>> {
    let ca = read_secret(&directory.join("ca.crt"))?;
    let mut reports = vec![
        check.check_pem("ca", ca.as_deref(), None, None),
        check.check_files(directory, "node", Some("ca"))?,
    ];
    let serving = check.check_files(directory, "kubelet", Some("ca"))?;
    reports.extend(Some(serving).filter(|report| report.condition != Condition::Missing));
    Ok(reports)
}

/// Obtains a client certificate for a new key, and discards the kubelet's serving certificate and key.
/// `servers` are tried after the masters that the agent knows. The caller must hold the directory's lock.
pub(crate) async fn rotate_keys(directory: &Path, servers: &[String]) -> anyhow::Result<()> {
    install_pending_key(directory)?;
    let files = Files::open(directory.to_owned())?;
    let current = read_secret(&directory.join("node.crt"))?.unwrap_or_default();
    let info = CertificateInfo::from_certificate_pem(&current);
    let node = info.as_ref().and_then(CertificateInfo::node_name).unwrap_or_default();
    if let CertificateState::Unusable(reason) = files.check_certificate(node, Timestamp::now())? {
        bail!("{reason}: start the agent with a join token first, which gets it a certificate");
    }

    ensure!(
        certificates_in(&files.authority()?.unwrap_or_default()).len() < 2,
        "this agent is in the middle of a CA rotation, which gives it a new key: start it"
    );

    let mut urls = MasterList::open(directory, servers)?.all()?;
    ensure!(!urls.is_empty(), "this agent knows no master: pass --join URL");
    let credentials = Identity::load(&files, node)?.api_client_credentials();
    let access = Access { server: urls.remove(0), others: urls, ..credentials };

    let http = Http::new(&access, USER_AGENT, Tasks::new())?;
    let key = KeyPair::generate()?;
    let issued = tokio::time::timeout(ISSUANCE_TIMEOUT, join::certificate(&http, node, &key)).await;
    let certificate = issued.unwrap_or_else(|elapsed| Err(elapsed.into())).context(
        "nothing was changed, because no master issued a certificate (--join URL adds an address)",
    )?;

    install_at_next_start(directory, &key, &certificate)?;
    install_pending_key(directory)
}

/// Commits a new key and its certificate, for [`install_pending_key`].
pub(super) fn install_at_next_start(
    directory: &Path,
    key: &KeyPair,
    certificate: &str,
) -> Result<(), certificates::Error> {
    let pending = json!([key.serialize_pem(), certificate]);
    write_secret(&directory.join(PENDING), &pending.to_string())
}

/// Returns the keys to which an older snapshot may bind the node's name, in PEM.
pub(super) fn former_keys(directory: &Path) -> Result<Vec<String>, certificates::Error> {
    let text = read_secret(&directory.join(FORMER_KEYS))?.unwrap_or_default();
    Ok(serde_json::from_str(&text).unwrap_or_default())
}

/// Completes a rotation that was committed. Idempotent. The caller must hold the directory's lock.
pub(super) fn install_pending_key(directory: &Path) -> anyhow::Result<()> {
    let path = directory.join(PENDING);
    let Some(text) = read_secret(&path)? else { return Ok(()) };

    // Discard the JSON parser's error, which could quote the private key.
    let pending = serde_json::from_str::<[String; 2]>(&text).ok();
    let [key, certificate] = pending.with_context(|| format!("{} is corrupt", path.display()))?;

    if let Some(old) = read_secret(&directory.join("node.key"))?.filter(|old| *old != key) {
        let mut former = former_keys(directory)?;
        former.insert(0, old);
        former.dedup();
        former.truncate(FORMER_KEYS_MAX);
        write_secret(&directory.join(FORMER_KEYS), &json!(former).to_string())?;
    }

    write_secret(&directory.join("node.key"), &key)?;
    write_secret(&directory.join("node.crt"), &certificate)?;
    for name in ["kubelet.crt", "kubelet.key", NEXT_KEY, PENDING] {
        let path = directory.join(name);
        remove(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_rotation_is_completed() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [
            (PENDING, r#"["new key", "new certificate"]"#),
            ("node.key", "new key"),
            ("node.crt", "old certificate"),
            ("kubelet.key", "old key"),
        ] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        for _ in 0..2 {
            install_pending_key(dir.path()).unwrap();
            let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
            assert_eq!([read("node.key"), read("node.crt")], ["new key", "new certificate"]);
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
        }
    }
}
