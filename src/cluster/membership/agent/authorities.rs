//! An agent's files during a CA rotation: the CAs that it trusts, its next key, and the CAs that it had.

use std::path::Path;

use rcgen::KeyPair;

use super::rotation::install_at_next_start;
use crate::certificates::ca_hash::ca_cert_hash;
use crate::certificates::expiry::is_issuer_of;
use crate::certificates::replacement::certificates_in;
use crate::certificates::{Result, read_key_pair, read_secret, write_secret};

/// The key for which the agent requests its certificate from the new CA.
pub(super) const NEXT_KEY: &str = "node-next.key";
/// The hashes of the cluster's former CAs, one per line. They tell an outdated join token from a new one.
const FORMER: &str = "former-cas";

/// Returns whether the first CA of a bundle, which is the one that signs, has issued a certificate.
pub(crate) fn is_from_signing_ca(certificate_pem: &str, bundle: &str) -> bool {
    certificates_in(bundle).first().is_some_and(|issuer| is_issuer_of(issuer, certificate_pem))
}

/// Returns the hash of the CA that signs.
pub(super) fn signing_ca_hash(bundle: &str) -> Option<String> {
    certificates_in(bundle).first().map(ca_cert_hash)
}

pub(super) fn is_former(directory: &Path, hash: &str) -> Result<bool> {
    let former = read_secret(&directory.join(FORMER))?.unwrap_or_default();
    Ok(former.lines().any(|line| line.eq_ignore_ascii_case(hash)))
}

/// Replaces the CAs that the agent trusts from its next start.
pub(crate) fn store_bundle(directory: &Path, bundle: &str) -> Result<()> {
    let path = directory.join("ca.crt");
    let previous = read_secret(&path)?.as_deref().and_then(signing_ca_hash);

    if previous != signing_ca_hash(bundle)
        && let Some(hash) = previous
        && !is_former(directory, &hash)?
    {
        let former = read_secret(&directory.join(FORMER))?.unwrap_or_default();
        write_secret(&directory.join(FORMER), &format!("{former}{hash}\n"))?;
    }
    write_secret(&path, bundle)
}

/// Returns the key for the new certificate. It is stored first, because the masters accept only one key
/// from each node, also if the agent restarts before it has their answer.
pub(crate) fn next_key(directory: &Path) -> Result<KeyPair> {
    let path = directory.join(NEXT_KEY);
    if let Some(pem) = read_secret(&path)? {
        return Ok(read_key_pair(&pem)?);
    }

    let key = KeyPair::generate()?;
    write_secret(&path, &key.serialize_pem())?;
    Ok(key)
}

/// Stores the certificate of [`next_key`], for the next start.
pub(crate) fn store_certificate(directory: &Path, certificate_pem: &str) -> Result<()> {
    install_at_next_start(directory, &next_key(directory)?, certificate_pem)
}
