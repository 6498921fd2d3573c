//! The keys of a data directory, and the encryption of row values.
//!
//! Encryption happens below the row layer. Members exchange and hash plaintext rows, so each master has
//! its own keys and never sends them. A value is bound to its row key as associated data, so it does not
//! decrypt if moved to another row. The key file is inside the data directory so that it is always found
//! and copied with the data. Row keys, which contain object names, are not encrypted.

use std::borrow::Cow;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use parking_lot::{Mutex, RwLock};
use sha2::{Digest, Sha256};

use crate::stdx::crypto::aead::{self, SALT_BYTES, Salt, Secret};
use crate::stdx::ids;
use crate::stdx::os::files;
use crate::store::encoding::codec::FORMAT_ENCRYPTED;
use crate::store::error::{Error, IoContext};

const KEYS_FILE: &str = "keys";
/// The comment at the top of the key file.
const FILE_HEADER: &str = "# The keys of this store, newest last. Without them its data is lost; with \
                       them anybody can read it.\n";
/// A line in the key file which means that unencrypted rows may still exist.
const PLAINTEXT_MARKER: &str = "clear";
/// The key derivation context, which separates these keys from other uses of the same secret.
const PURPOSE: &str = "clusterd store row";
const ID_BYTES: usize = 4;
/// The header of an encrypted value: format, key id, salt and nonce counter.
const HEADER_BYTES: usize = 1 + ID_BYTES + SALT_BYTES + 8;
/// The capacity of the cache of derived keys. Each process start derives a new key, which is needed for
/// as long as rows encrypted with it exist.
const DERIVED_MAX: usize = 1000;

/// The id of an encryption key: the first bytes of its SHA-256 hash, which also detect a corrupt key.
type KeyId = [u8; ID_BYTES];

/// The encryption status of a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Encryption {
    /// The id of the key that encrypts new rows.
    pub key: String,
    /// When the current encryption key was created.
    pub since: Timestamp,
    /// The ids of older keys that some rows still need.
    pub old_keys: Vec<String>,
    /// Whether unencrypted rows from before encryption was enabled may still exist.
    pub clear_rows: bool,
}

impl Encryption {
    /// Returns whether every row is encrypted with the newest key.
    pub(crate) fn is_rotation_complete(&self) -> bool {
        self.old_keys.is_empty() && !self.clear_rows
    }
}

#[derive(Clone)]
struct StoredKey {
    id: KeyId,
    created: Timestamp,
    secret: Secret,
}

/// The contents of the key file. It always has at least one key.
#[derive(Clone)]
struct KeyFile {
    clear: bool,
    generations: Vec<StoredKey>,
}

/// What is wrong with a key file. It never includes the file's contents.
#[derive(Debug, thiserror::Error)]
enum KeyFileError {
    #[error("line {0} is damaged")]
    DamagedLine(usize),
    #[error("the file has no keys")]
    NoKeys,
}

/// Encrypts rows with a key that is derived for this process from a stored key and a random salt.
pub(crate) struct RowCipher {
    id: KeyId,
    salt: Salt,
    key: aead::Key,
    next: AtomicU64,
}

/// The encryption keys of a data directory.
pub(crate) struct Keyring {
    path: PathBuf,
    keys: RwLock<KeyFile>,
    current: ArcSwap<RowCipher>,
    /// Ciphers of encryption keys that were replaced by a rotation. An unfinished write batch may still
    /// use them.
    retired: Mutex<Vec<Weak<RowCipher>>>,
    derived: Mutex<HashMap<(KeyId, Salt), Arc<aead::Key>>>,
}

impl StoredKey {
    fn new(secret: Secret, created: Timestamp) -> Self {
        let mut id = KeyId::default();
        id.copy_from_slice(&Sha256::digest(secret)[..ID_BYTES]);
        Self { id, created, secret }
    }

    /// Parses a line of the key file: id, creation time and secret.
    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split(' ');
        let id = words.next()?;
        let created = words.next()?.parse().ok()?;
        let secret = STANDARD.decode(words.next()?).ok()?;

        let key = Self::new(Secret::try_from(secret).ok()?, created);
        (id == ids::hex(&key.id)).then_some(key)
    }

    fn generate() -> Self {
        Self::new(aead::random(), Timestamp::now())
    }

    fn cipher(&self) -> RowCipher {
        let salt = aead::random();
        let key = aead::Key::derive(&self.secret, &salt, PURPOSE);
        RowCipher { id: self.id, salt, key, next: AtomicU64::new(0) }
    }
}

impl KeyFile {
    fn newest(&self) -> &StoredKey {
        &self.generations[self.generations.len() - 1]
    }

    fn to_text(&self) -> String {
        let mut text = FILE_HEADER.to_owned();
        if self.clear {
            text.push_str(PLAINTEXT_MARKER);
            text.push('\n');
        }

        for stored in &self.generations {
            let id = ids::hex(&stored.id);
            let secret = STANDARD.encode(stored.secret);
            text.push_str(&format!("{id} {} {secret}\n", stored.created));
        }
        text
    }

    fn parse(text: &str) -> Result<Self, KeyFileError> {
        let mut keys = Self { clear: false, generations: Vec::new() };
        for (at, line) in text.lines().enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if line == PLAINTEXT_MARKER {
                keys.clear = true;
                continue;
            }

            keys.generations.push(StoredKey::parse(line).ok_or(KeyFileError::DamagedLine(at + 1))?);
        }

        if keys.generations.is_empty() { Err(KeyFileError::NoKeys) } else { Ok(keys) }
    }

    fn read(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(KEYS_FILE);
        let invalid = |what: String| Error::Keys { path: path.clone(), what };
        match std::fs::read_to_string(&path) {
            Ok(text) => Self::parse(&text)
                .map(Some)
                .map_err(|what| invalid(format!("{what}; restore the file from a backup"))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(invalid(error.to_string())),
        }
    }

    fn write(&self, path: &Path) -> Result<(), Error> {
        files::replace(path, self.to_text().as_bytes()).io_context("write", path)
    }

    fn encryption_status(&self) -> Encryption {
        let newest = self.newest();
        let old = &self.generations[..self.generations.len() - 1];
        Encryption {
            key: ids::hex(&newest.id),
            since: newest.created,
            old_keys: old.iter().map(|stored| ids::hex(&stored.id)).collect(),
            clear_rows: self.clear,
        }
    }
}

/// Returns the encryption status of the store in `dir`, whether or not it is running. Returns `None` if
/// it is not encrypted.
pub fn encryption_of(dir: &Path) -> Result<Option<Encryption>, Error> {
    Ok(KeyFile::read(dir)?.map(|keys| keys.encryption_status()))
}

impl Keyring {
    /// Loads the keys of `dir`. Returns `None` if there is no key file.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, Error> {
        Ok(KeyFile::read(dir)?.map(|keys| Self::from_keys(dir, keys)))
    }

    /// Creates the first key of a directory. `clear` means that it already has unencrypted rows.
    pub(crate) fn create(dir: &Path, clear: bool) -> Result<Self, Error> {
        let keys = KeyFile { clear, generations: vec![StoredKey::generate()] };
        let keyring = Self::from_keys(dir, keys);
        keyring.keys.read().write(&keyring.path)?;
        Ok(keyring)
    }

    fn from_keys(dir: &Path, keys: KeyFile) -> Self {
        Self {
            path: dir.join(KEYS_FILE),
            current: ArcSwap::from_pointee(keys.newest().cipher()),
            keys: RwLock::new(keys),
            retired: Mutex::default(),
            derived: Mutex::default(),
        }
    }

    /// Returns the cipher for new rows. A write batch holds it until the batch is written (see
    /// [`Self::old_key_in_use`]).
    pub(crate) fn current_cipher(&self) -> Arc<RowCipher> {
        self.current.load_full()
    }

    /// Decrypts a value encrypted by [`RowCipher::encrypt`].
    pub(crate) fn decrypt<'a>(
        &self,
        location: u8,
        key: &[u8],
        stored: &'a [u8],
    ) -> Result<Cow<'a, [u8]>, Error> {
        let corrupt = |what: &str| Err(Error::Corrupt(what.to_owned()));
        if !is_encrypted(stored) {
            return match self.keys.read().clear {
                true => Ok(Cow::Borrowed(stored)),
                false => corrupt("found an unencrypted row in an encrypted store"),
            };
        }

        let Some((header, ciphertext)) = stored.split_at_checked(HEADER_BYTES) else {
            return corrupt("an encrypted row is too short");
        };

        let mut id = KeyId::default();
        let mut salt = Salt::default();
        let mut number = [0; 8];
        id.copy_from_slice(&header[1..=ID_BYTES]);
        salt.copy_from_slice(&header[1 + ID_BYTES..HEADER_BYTES - 8]);
        number.copy_from_slice(&header[HEADER_BYTES - 8..]);

        let derived_key = self.derive_key(id, salt)?;
        match derived_key.open(
            u64::from_be_bytes(number),
            &associated_data(location, key),
            ciphertext,
        ) {
            Some(value) => Ok(Cow::Owned(value)),
            None => corrupt("failed to decrypt a row"),
        }
    }

    fn derive_key(&self, id: KeyId, salt: Salt) -> Result<Arc<aead::Key>, Error> {
        let keys = self.keys.read();
        let mut derived = self.derived.lock();
        if let Some(known) = derived.get(&(id, salt)) {
            return Ok(known.clone());
        }

        let Some(generation) = keys.generations.iter().find(|stored| stored.id == id) else {
            let what = format!(
                "the data needs key {}, which is not in this file; restore the key file that belongs to \
                 the data",
                ids::hex(&id)
            );
            return Err(Error::Keys { path: self.path.clone(), what });
        };

        let key = Arc::new(aead::Key::derive(&generation.secret, &salt, PURPOSE));
        if derived.len() >= DERIVED_MAX {
            derived.clear();
        }
        derived.insert((id, salt), key.clone());
        Ok(key)
    }

    /// Returns the current encryption status.
    pub(crate) fn encryption_status(&self) -> Encryption {
        self.keys.read().encryption_status()
    }

    /// Generates and persists a new key, which encrypts all later writes.
    pub(crate) fn rotate(&self) -> Result<(), Error> {
        let mut keys = self.keys.write();
        let mut updated = keys.clone();
        updated.generations.push(StoredKey::generate());
        // The key must be durable before any row is encrypted with it.
        updated.write(&self.path)?;

        let old = self.current.swap(Arc::new(updated.newest().cipher()));
        self.retired.lock().push(Arc::downgrade(&old));
        *keys = updated;
        Ok(())
    }

    /// Returns whether a batch in flight may still write rows encrypted with an older key.
    pub(crate) fn old_key_in_use(&self) -> bool {
        let mut retired = self.retired.lock();
        retired.retain(|cipher| cipher.strong_count() > 0);
        !retired.is_empty()
    }

    /// Deletes the encryption keys that are older than the key of `cipher`. No stored record may still be
    /// encrypted with them.
    pub(crate) fn delete_keys_before(&self, cipher: &RowCipher) -> Result<(), Error> {
        let mut keys = self.keys.write();

        let mut updated = keys.clone();
        let at = updated.generations.iter().position(|stored| stored.id == cipher.id).unwrap_or(0);
        updated.generations.drain(..at);
        updated.clear = false;
        updated.write(&self.path)?;

        *keys = updated;
        self.derived
            .lock()
            .retain(|(id, _), _| keys.generations.iter().any(|stored| stored.id == *id));
        Ok(())
    }
}

pub(crate) fn is_encrypted(stored: &[u8]) -> bool {
    stored.first() == Some(&FORMAT_ENCRYPTED)
}

/// Returns the error for an encrypted directory whose key file is missing.
pub(crate) fn missing_keys_error(dir: &Path) -> Error {
    let what = "the data is encrypted but this file is missing; restore it from a backup, or \
                restore a snapshot into another directory";
    Error::Keys { path: dir.join(KEYS_FILE), what: what.to_owned() }
}

/// Returns the AEAD associated data that binds an encrypted value to its table and key.
fn associated_data(location: u8, key: &[u8]) -> Vec<u8> {
    let mut associated_data = Vec::with_capacity(key.len() + 1);
    associated_data.push(location);
    associated_data.extend_from_slice(key);
    associated_data
}

impl RowCipher {
    /// Encrypts a row's value and prepends the header.
    pub(crate) fn encrypt(&self, location: u8, key: &[u8], value: &[u8]) -> Vec<u8> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let mut stored = Vec::with_capacity(HEADER_BYTES + value.len() + aead::TAG_BYTES);

        stored.push(FORMAT_ENCRYPTED);
        stored.extend_from_slice(&self.id);
        stored.extend_from_slice(&self.salt);
        stored.extend_from_slice(&number.to_be_bytes());

        self.key.seal(number, &associated_data(location, key), value, &mut stored);
        stored
    }

    /// Returns whether `stored` was encrypted under the same key id as this cipher, with any salt.
    pub(crate) fn matches_key_id(&self, stored: &[u8]) -> bool {
        is_encrypted(stored) && stored.get(1..=ID_BYTES) == Some(&self.id[..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_decrypts_only_in_its_own_row_and_after_reload() {
        let dir = tempfile::tempdir().unwrap();
        let keyring = Keyring::create(dir.path(), false).unwrap();
        let ciphertext = keyring.current_cipher().encrypt(1, b"key", b"value");
        assert!(!ciphertext.windows(5).any(|part| part == b"value"));
        assert_ne!(
            keyring.current_cipher().encrypt(1, b"key", b"value"),
            ciphertext,
            "a nonce was reused"
        );
        assert_eq!(keyring.decrypt(1, b"key", &ciphertext).unwrap(), &b"value"[..]);
        for (location, key) in [(2, &b"key"[..]), (1, b"kex")] {
            assert!(matches!(keyring.decrypt(location, key, &ciphertext), Err(Error::Corrupt(_))));
        }
        assert!(matches!(keyring.decrypt(1, b"key", &ciphertext[..20]), Err(Error::Corrupt(_))));
        let reloaded = Keyring::read(dir.path()).unwrap().unwrap();
        assert_eq!(reloaded.decrypt(1, b"key", &ciphertext).unwrap(), &b"value"[..]);
        assert!(matches!(reloaded.decrypt(1, b"key", &[1, 0]), Err(Error::Corrupt(_))));
    }

    #[test]
    fn old_key_decrypts_until_it_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let keyring = Keyring::create(dir.path(), true).unwrap();
        assert_eq!(keyring.decrypt(1, b"key", &[1, 0]).unwrap(), &[1, 0][..]);
        let (before, old) = (keyring.current_cipher(), keyring.encryption_status());
        let ciphertext = before.encrypt(1, b"key", b"value");
        keyring.rotate().unwrap();
        let now = keyring.encryption_status();
        assert_eq!((now.old_keys.as_slice(), now.clear_rows), (&[old.key][..], true));
        assert_eq!(keyring.decrypt(1, b"key", &ciphertext).unwrap(), &b"value"[..]);
        assert!(keyring.old_key_in_use() && !keyring.current_cipher().matches_key_id(&ciphertext));
        drop(before);
        assert!(!keyring.old_key_in_use());
        keyring.delete_keys_before(&keyring.current_cipher()).unwrap();
        assert!(keyring.encryption_status().is_rotation_complete());
        assert_eq!(encryption_of(dir.path()).unwrap(), Some(keyring.encryption_status()));
        let error = keyring.decrypt(1, b"key", &ciphertext).unwrap_err();
        assert!(
            matches!(&error, Error::Keys { what, .. } if what.contains("restore the key file"))
        );
        assert!(matches!(keyring.decrypt(1, b"key", &[1, 0]), Err(Error::Corrupt(_))));
    }

    #[test]
    fn corrupt_key_file_error_names_the_line_but_not_the_secret() {
        let dir = tempfile::tempdir().unwrap();
        drop(Keyring::create(dir.path(), false).unwrap());
        let path = dir.path().join(KEYS_FILE);
        let text = std::fs::read_to_string(&path).unwrap();
        let secret = text.split_whitespace().last().unwrap().to_owned();
        let other = if secret.starts_with('A') { "B" } else { "A" };
        std::fs::write(&path, text.replace(&secret, &format!("{other}{}", &secret[1..]))).unwrap();
        let error = Keyring::read(dir.path()).err().unwrap().to_string();
        assert!(error.contains("line 2 is damaged"), "{error}");
        assert!(!error.contains(&secret[1..20]), "{error}");
        std::fs::write(&path, "").unwrap();
        assert!(Keyring::read(dir.path()).is_err());
    }
}
