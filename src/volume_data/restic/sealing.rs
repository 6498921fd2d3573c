//! Keeps a claim's annotations, which may hold credentials, out of restic's arguments.
//!
//! restic takes tags only as arguments, and every user of the host can read those. The secret comes from the
//! repository's master key, so a sealed tag outlasts a change of the password and is no help in guessing it.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::error::Result;
use super::program::Restic;
use crate::stdx::aead::{self, Key, Salt, Secret};

const PURPOSE: &str = "volume backup annotations";

#[derive(Deserialize)]
struct MasterKey {
    encrypt: String,
}

/// Asks restic for the key only when it is first needed.
pub(super) struct Sealer<'a> {
    restic: &'a Restic<'a>,
    secret: Option<Secret>,
}

impl<'a> Sealer<'a> {
    pub(super) fn new(restic: &'a Restic<'a>) -> Self {
        Self { restic, secret: None }
    }

    fn key(&mut self, salt: &Salt) -> Result<Key> {
        let secret: Secret = match self.secret {
            Some(secret) => secret,
            None => {
                let master: MasterKey =
                    serde_json::from_str(&self.restic.query(&["cat", "masterkey"])?)?;
                Sha256::digest(master.encrypt).into()
            }
        };
        Ok(Key::derive(self.secret.insert(secret), salt, PURPOSE))
    }

    pub(super) fn seal(&mut self, annotations: &BTreeMap<String, String>) -> Result<String> {
        let salt: Salt = aead::random();
        let mut bytes = salt.to_vec();
        self.key(&salt)?.seal(0, &[], &serde_json::to_vec(annotations)?, &mut bytes);
        Ok(URL_SAFE_NO_PAD.encode(bytes))
    }

    /// A snapshot that was copied from another repository yields no annotations, and stays usable.
    pub(super) fn open(&mut self, sealed: &str) -> Result<BTreeMap<String, String>> {
        let bytes = URL_SAFE_NO_PAD.decode(sealed).unwrap_or_default();
        let Some((salt, ciphertext)) = bytes.split_first_chunk() else {
            return Ok(BTreeMap::new());
        };

        let json = self.key(salt)?.open(0, &[], ciphertext).unwrap_or_default();
        Ok(serde_json::from_slice(&json).unwrap_or_default())
    }
}
