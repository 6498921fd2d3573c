//! Encryption and signatures beyond those of TLS.
//!
//! `aead` encrypts with AES-256-GCM. `p521` verifies ECDSA on a curve that ring lacks. `keys` converts
//! the formats of private keys, and `generate` makes those of pod certificates. The cluster's CAs
//! and certificates are in `certificates`.

pub(crate) mod aead;
pub(crate) mod generate;
pub(crate) mod keys;
pub(crate) mod p521;

use sha2::{Digest, Sha256};

/// Returns the SHA-256 digest of `bytes` in lowercase hexadecimal.
pub(crate) fn sha256_hex(bytes: impl AsRef<[u8]>) -> String {
    format!("{:x}", Sha256::digest(bytes))
}
