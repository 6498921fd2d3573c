//! Writes a repository's key file for a password that cannot be guessed.
//!
//! restic sets scrypt to take half a second, which slows the guessing of a weak password and has no option.
//! Every command pays that, and a backup runs four to six. A random password of 256 bits gains nothing by it.
//! The format is that of "Keys, Encryption and MAC" in restic's design document.

use std::io;

use aes::cipher::{BlockCipherEncrypt, KeyInit, KeyIvInit, StreamCipher};
use aes::{Aes128, Aes256};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ctr::Ctr128BE;
use jiff::Timestamp;
use poly1305::Poly1305;
use serde_json::json;

use crate::stdx::aead;

const RANDOM_PASSWORD_DIGITS: usize = 64;
const SCRYPT_LOG_N: u8 = 4;
const SCRYPT_R: u32 = 8;
const SCRYPT_P: u32 = 1;
const SALT_BYTES: usize = 64;
const NONCE_BYTES: usize = 16;

/// Whether the password has the form of a generated one.
pub(super) fn is_random(password: &str) -> bool {
    password.len() == RANDOM_PASSWORD_DIGITS && password.bytes().all(|it| it.is_ascii_hexdigit())
}

/// Returns the text of a key file. `master_key` is the output of `restic cat masterkey`.
pub(super) fn without_stretching(password: &str, master_key: &[u8]) -> io::Result<String> {
    let salt = aead::random::<SALT_BYTES>();
    let cost = scrypt::Params::new(SCRYPT_LOG_N, SCRYPT_R, SCRYPT_P).map_err(io::Error::other)?;

    let mut keys = [0; 64];
    scrypt::scrypt(password.as_bytes(), &salt, &cost, &mut keys).map_err(io::Error::other)?;
    let sealed = seal(&keys, master_key).map_err(io::Error::other)?;

    let file = json!({
        "created": Timestamp::now(),
        "username": "clusterd",
        "hostname": "",
        "kdf": "scrypt",
        "N": cost.n(),
        "r": cost.r(),
        "p": cost.p(),
        "salt": STANDARD.encode(salt),
        "data": STANDARD.encode(sealed),
    });
    Ok(file.to_string())
}

/// Returns a nonce, the AES-256-CTR ciphertext and its Poly1305-AES tag.
fn seal(keys: &[u8; 64], plaintext: &[u8]) -> Result<Vec<u8>, aes::cipher::InvalidLength> {
    let (encryption_key, mac_key) = keys.split_at(32);
    let (mac_k, mac_r) = mac_key.split_at(16);
    let nonce = aead::random::<NONCE_BYTES>();

    let mut ciphertext = plaintext.to_vec();
    Ctr128BE::<Aes256>::new_from_slices(encryption_key, &nonce)?.apply_keystream(&mut ciphertext);

    // Poly1305's one-time key is r, followed by the nonce encrypted with k.
    let mut pad = nonce.into();
    Aes128::new_from_slice(mac_k)?.encrypt_block(&mut pad);
    let mac = Poly1305::new_from_slice(&[mac_r, pad.as_slice()].concat())?;
    let tag = mac.compute_unpadded(&ciphertext);

    Ok([nonce.as_slice(), &ciphertext, tag.as_slice()].concat())
}
