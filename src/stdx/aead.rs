//! Sealed bytes: AES-256-GCM under keys of which each number is used once.
//!
//! Why not random nonces: 96 bits are too few for a store that seals a hundred thousand rows a
//! second for years. A key here is derived for one use (a run of the process, one file) from a
//! secret and a random salt, and whoever holds it counts; so no nonce can come twice, not even
//! after a machine was rolled back to an earlier image of its disk.

use rand::RngCore;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt as Extractor};

/// Bytes of a secret that keys are derived from.
pub const SECRET_BYTES: usize = 32;
/// Bytes of a salt: so many that two never meet.
pub const SALT_BYTES: usize = 16;
/// Bytes that a seal adds.
pub const TAG_BYTES: usize = 16;

/// What keys are derived from; never written but to the files made for it.
pub type Secret = [u8; SECRET_BYTES];
/// Tells one derived key from the others of its secret; no secret itself.
pub type Salt = [u8; SALT_BYTES];

/// Fresh random bytes from the system's generator.
pub fn random<const BYTES: usize>() -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    rand::rng().fill_bytes(&mut bytes);
    bytes
}

/// A key for one use.
pub struct Key(LessSafeKey);

impl Key {
    /// The key of this secret and salt; `purpose` keeps the uses of one secret apart.
    pub fn derive(secret: &Secret, salt: &Salt, purpose: &'static str) -> Self {
        let extracted = Extractor::new(HKDF_SHA256, salt).extract(secret);
        let info = [purpose.as_bytes()];
        let expanded = extracted.expand(&info, &AES_256_GCM);
        // It fails for keys longer than 255 hashes only.
        Self(LessSafeKey::new(UnboundKey::from(expanded.expect("a short key"))))
    }

    /// Appends `plain`, sealed, to `out`. `number` must never come twice with one key; `about` is
    /// not written and must be the same when it is opened.
    pub fn seal(&self, number: u64, about: &[u8], plain: &[u8], out: &mut Vec<u8>) {
        out.reserve(plain.len() + TAG_BYTES);
        let start = out.len();
        out.extend_from_slice(plain);
        let (nonce, about) = (nonce(number), Aad::from(about));
        let tag = self.0.seal_in_place_separate_tag(nonce, about, &mut out[start..]);
        // It fails beyond 64 GiB only.
        out.extend_from_slice(tag.expect("a short text").as_ref());
    }

    /// What was sealed; `None` where anything differs: key, number, `about`, a bit.
    pub fn open(&self, number: u64, about: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let mut plain = sealed.to_vec();
        let opened = self.0.open_in_place(nonce(number), Aad::from(about), &mut plain);
        let length = opened.ok()?.len();
        plain.truncate(length);
        Some(plain)
    }
}

fn nonce(number: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - 8..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_key_number_and_purpose_open_a_seal() {
        let (secret, salt): (Secret, Salt) = (random(), random());
        let key = Key::derive(&secret, &salt, "test");
        let mut sealed = vec![7];
        key.seal(3, b"about", b"plain", &mut sealed);
        assert_eq!(sealed.len(), 1 + 5 + TAG_BYTES);
        assert_eq!(key.open(3, b"about", &sealed[1..]).unwrap(), b"plain");
        assert!(key.open(4, b"about", &sealed[1..]).is_none());
        assert!(key.open(3, b"other", &sealed[1..]).is_none());
        assert!(key.open(3, b"about", &sealed[1..10]).is_none());
        for other in [
            Key::derive(&secret, &salt, "other"),
            Key::derive(&secret, &random(), "test"),
            Key::derive(&random(), &salt, "test"),
        ] {
            assert!(other.open(3, b"about", &sealed[1..]).is_none());
        }
        for bit in 8..sealed.len() * 8 {
            let mut bad = sealed.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(key.open(3, b"about", &bad[1..]).is_none(), "bit {bit}");
        }
    }
}
