//! The keys of a store's directory, and what they make of a row's value on the disk.
//!
//! Why below the rows: members exchange and compare rows as they are, so each master has keys of
//! its own and none is ever sent. Why bound to its key: a value that was moved to another row does
//! not open there. Why the file lies in the directory: a copy of the store without it is lost, and
//! one rule finds it. Names of objects are no values: they stand in the rows' keys, in clear.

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

use crate::stdx::seal::{self, SALT_BYTES, Salt, Secret};
use crate::stdx::{files, ids};
use crate::store::encoding::codec::FORMAT_SEALED;
use crate::store::error::Error;

/// The file with the keys.
const KEYS_FILE: &str = "keys";
/// What it begins with.
const WARNING: &str = "# The keys of this store, newest last. Without them its data is lost; with \
                       them anybody can read it.\n";
/// The line that says that rows from before encryption may be there.
const CLEAR: &str = "clear";
/// Keeps these keys apart from others made of the same secret.
const PURPOSE: &str = "clusterd store row";
const ID_BYTES: usize = 4;
/// What stands before a sealed value: format, key id, salt, number.
const HEAD_BYTES: usize = 1 + ID_BYTES + SALT_BYTES + 8;
/// Derived keys kept for reading: one for each start of the process whose rows are still there.
const DERIVED_MAX: usize = 1000;

/// The first bytes of the key's hash: a damaged key is known by it.
type KeyId = [u8; ID_BYTES];

/// How a store's directory is encrypted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Encryption {
    /// The id of the key for new rows.
    pub key: String,
    /// When it was made.
    pub since: Timestamp,
    /// The ids of older keys that some rows still need.
    pub old_keys: Vec<String>,
    /// Rows from before encryption may be there, in clear.
    pub clear_rows: bool,
}

impl Encryption {
    /// Whether every row is sealed with the newest key.
    pub fn is_settled(&self) -> bool {
        self.old_keys.is_empty() && !self.clear_rows
    }
}

#[derive(Clone)]
struct Generation {
    id: KeyId,
    made: Timestamp,
    secret: Secret,
}

/// What the file says; never without a key.
#[derive(Clone)]
struct Keys {
    clear: bool,
    generations: Vec<Generation>,
}

/// One run's use of a key.
pub(crate) struct Session {
    id: KeyId,
    salt: Salt,
    key: seal::Key,
    next: AtomicU64,
}

/// A directory's keys.
pub(crate) struct Vault {
    path: PathBuf,
    keys: RwLock<Keys>,
    current: ArcSwap<Session>,
    /// Sessions of older keys, which a batch under way may still use.
    retired: Mutex<Vec<Weak<Session>>>,
    derived: Mutex<HashMap<(KeyId, Salt), Arc<seal::Key>>>,
}

impl Generation {
    fn new(secret: Secret, made: Timestamp) -> Self {
        let mut id = KeyId::default();
        id.copy_from_slice(&Sha256::digest(secret)[..ID_BYTES]);
        Self { id, made, secret }
    }

    fn generate() -> Self {
        Self::new(seal::random(), Timestamp::now())
    }

    fn session(&self) -> Session {
        let salt = seal::random();
        let key = seal::Key::derive(&self.secret, &salt, PURPOSE);
        Session { id: self.id, salt, key, next: AtomicU64::new(0) }
    }
}

impl Keys {
    fn newest(&self) -> &Generation {
        &self.generations[self.generations.len() - 1]
    }

    fn to_text(&self) -> String {
        let mut text = WARNING.to_owned();
        if self.clear {
            text.push_str(CLEAR);
            text.push('\n');
        }
        for one in &self.generations {
            let (id, secret) = (ids::hex(&one.id), STANDARD.encode(one.secret));
            text.push_str(&format!("{id} {} {secret}\n", one.made));
        }
        text
    }

    /// Reads the file's text; an error names the line and nothing of what it holds.
    fn parse(text: &str) -> Result<Self, String> {
        let mut keys = Self { clear: false, generations: Vec::new() };
        for (at, line) in text.lines().enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if line == CLEAR {
                keys.clear = true;
                continue;
            }
            let wrong = || format!("line {} is damaged", at + 1);
            let mut words = line.split(' ');
            let (id, made, secret) = (words.next(), words.next(), words.next());
            let made = made.and_then(|made| made.parse().ok()).ok_or_else(wrong)?;
            let secret = secret.and_then(|secret| STANDARD.decode(secret).ok());
            let secret = secret.and_then(|secret| Secret::try_from(secret).ok());
            let generation = Generation::new(secret.ok_or_else(wrong)?, made);
            if id != Some(ids::hex(&generation.id).as_str()) {
                return Err(wrong());
            }
            keys.generations.push(generation);
        }
        if keys.generations.is_empty() { Err("there is no key in it".to_owned()) } else { Ok(keys) }
    }

    fn read(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(KEYS_FILE);
        let wrong = |what: String| Error::Keys { path: path.clone(), what };
        match std::fs::read_to_string(&path) {
            Ok(text) => Self::parse(&text)
                .map(Some)
                .map_err(|what| wrong(format!("{what}; put back an undamaged copy of the file"))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(wrong(error.to_string())),
        }
    }

    fn write(&self, path: &Path) -> Result<(), Error> {
        let written = files::replace(path, self.to_text().as_bytes());
        written.map_err(|error| Error::Disk(format!("{}: {error}", path.display())))
    }

    fn describe(&self) -> Encryption {
        let (newest, old) = (self.newest(), &self.generations[..self.generations.len() - 1]);
        Encryption {
            key: ids::hex(&newest.id),
            since: newest.made,
            old_keys: old.iter().map(|one| ids::hex(&one.id)).collect(),
            clear_rows: self.clear,
        }
    }
}

/// How the store in `dir` is encrypted, whether it runs or not; `None` where it is not.
pub fn encryption_of(dir: &Path) -> Result<Option<Encryption>, Error> {
    Ok(Keys::read(dir)?.map(|keys| keys.describe()))
}

impl Vault {
    /// The keys that `dir` holds.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, Error> {
        Ok(Keys::read(dir)?.map(|keys| Self::with(dir, keys)))
    }

    /// Makes the first key of a directory; `clear`: there are rows from before encryption.
    pub(crate) fn make(dir: &Path, clear: bool) -> Result<Self, Error> {
        let keys = Keys { clear, generations: vec![Generation::generate()] };
        let vault = Self::with(dir, keys);
        vault.keys.read().write(&vault.path)?;
        Ok(vault)
    }

    fn with(dir: &Path, keys: Keys) -> Self {
        Self {
            path: dir.join(KEYS_FILE),
            current: ArcSwap::from_pointee(keys.newest().session()),
            keys: RwLock::new(keys),
            retired: Mutex::default(),
            derived: Mutex::default(),
        }
    }

    /// What new rows are sealed with. A batch keeps it until it is written: see [`Self::late`].
    pub(crate) fn current(&self) -> Arc<Session> {
        self.current.load_full()
    }

    /// The value that [`Session::seal`] was given.
    pub(crate) fn open<'a>(
        &self,
        place: u8,
        key: &[u8],
        stored: &'a [u8],
    ) -> Result<Cow<'a, [u8]>, Error> {
        let corrupt = |what: &str| Err(Error::Corrupt(what.to_owned()));
        if !is_sealed(stored) {
            return match self.keys.read().clear {
                true => Ok(Cow::Borrowed(stored)),
                false => corrupt("a row in clear among encrypted ones"),
            };
        }
        let Some((head, sealed)) = stored.split_at_checked(HEAD_BYTES) else {
            return corrupt("an encrypted row is too short");
        };
        let (mut id, mut salt, mut number) = (KeyId::default(), Salt::default(), [0; 8]);
        id.copy_from_slice(&head[1..=ID_BYTES]);
        salt.copy_from_slice(&head[1 + ID_BYTES..HEAD_BYTES - 8]);
        number.copy_from_slice(&head[HEAD_BYTES - 8..]);
        let opener = self.derive(id, salt)?;
        match opener.open(u64::from_be_bytes(number), &about(place, key), sealed) {
            Some(value) => Ok(Cow::Owned(value)),
            None => corrupt("an encrypted row is damaged"),
        }
    }

    fn derive(&self, id: KeyId, salt: Salt) -> Result<Arc<seal::Key>, Error> {
        let keys = self.keys.read();
        let mut derived = self.derived.lock();
        if let Some(known) = derived.get(&(id, salt)) {
            return Ok(known.clone());
        }
        let Some(generation) = keys.generations.iter().find(|one| one.id == id) else {
            let what = format!(
                "the data needs key {}, which is not in it; put back the file that belongs to \
                 the data",
                ids::hex(&id)
            );
            return Err(Error::Keys { path: self.path.clone(), what });
        };
        let key = Arc::new(seal::Key::derive(&generation.secret, &salt, PURPOSE));
        if derived.len() >= DERIVED_MAX {
            derived.clear();
        }
        derived.insert((id, salt), key.clone());
        Ok(key)
    }

    /// How things stand.
    pub(crate) fn describe(&self) -> Encryption {
        self.keys.read().describe()
    }

    /// Makes a key for everything that is sealed from now on.
    pub(crate) fn renew(&self) -> Result<(), Error> {
        let mut keys = self.keys.write();
        let mut more = keys.clone();
        more.generations.push(Generation::generate());
        more.write(&self.path)?;
        let old = self.current.swap(Arc::new(more.newest().session()));
        self.retired.lock().push(Arc::downgrade(&old));
        *keys = more;
        Ok(())
    }

    /// Whether a batch under way may bring rows that an older key has sealed.
    pub(crate) fn late(&self) -> bool {
        let mut retired = self.retired.lock();
        retired.retain(|session| session.strong_count() > 0);
        !retired.is_empty()
    }

    /// Forgets what was there before `session`'s key: no row needs it any more.
    pub(crate) fn forget_before(&self, session: &Session) -> Result<(), Error> {
        let mut keys = self.keys.write();
        let mut less = keys.clone();
        let at = less.generations.iter().position(|one| one.id == session.id).unwrap_or(0);
        less.generations.drain(..at);
        less.clear = false;
        less.write(&self.path)?;
        *keys = less;
        self.derived.lock().retain(|(id, _), _| keys.generations.iter().any(|one| one.id == *id));
        Ok(())
    }
}

/// Whether a stored value is an encrypted one.
pub(crate) fn is_sealed(stored: &[u8]) -> bool {
    stored.first() == Some(&FORMAT_SEALED)
}

/// The refusal of an encrypted directory without its keys.
pub(crate) fn missing(dir: &Path) -> Error {
    let what = "the data is encrypted and this file is gone; put it back from a copy, or restore a \
                snapshot into another directory";
    Error::Keys { path: dir.join(KEYS_FILE), what: what.to_owned() }
}

/// What a value is bound to.
fn about(place: u8, key: &[u8]) -> Vec<u8> {
    let mut about = Vec::with_capacity(key.len() + 1);
    about.push(place);
    about.extend_from_slice(key);
    about
}

impl Session {
    /// What a row's value looks like on the disk.
    pub(crate) fn seal(&self, place: u8, key: &[u8], value: &[u8]) -> Vec<u8> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let mut stored = Vec::with_capacity(HEAD_BYTES + value.len() + seal::TAG_BYTES);
        stored.push(FORMAT_SEALED);
        stored.extend_from_slice(&self.id);
        stored.extend_from_slice(&self.salt);
        stored.extend_from_slice(&number.to_be_bytes());
        self.key.seal(number, &about(place, key), value, &mut stored);
        stored
    }

    /// Whether a stored value is sealed with this key, in whatever run.
    pub(crate) fn has_sealed(&self, stored: &[u8]) -> bool {
        is_sealed(stored) && stored.get(1..=ID_BYTES) == Some(&self.id[..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_in_its_own_row_only_and_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::make(dir.path(), false).unwrap();
        let sealed = vault.current().seal(1, b"key", b"value");
        assert!(!sealed.windows(5).any(|part| part == b"value"));
        assert_ne!(vault.current().seal(1, b"key", b"value"), sealed, "a number came twice");
        assert_eq!(vault.open(1, b"key", &sealed).unwrap(), &b"value"[..]);
        for (place, key) in [(2, &b"key"[..]), (1, b"kex")] {
            assert!(matches!(vault.open(place, key, &sealed), Err(Error::Corrupt(_))));
        }
        assert!(matches!(vault.open(1, b"key", &sealed[..20]), Err(Error::Corrupt(_))));
        let again = Vault::read(dir.path()).unwrap().unwrap();
        assert_eq!(again.open(1, b"key", &sealed).unwrap(), &b"value"[..]);
        assert!(matches!(again.open(1, b"key", &[1, 0]), Err(Error::Corrupt(_))));
    }

    #[test]
    fn an_older_key_opens_until_it_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::make(dir.path(), true).unwrap();
        assert_eq!(vault.open(1, b"key", &[1, 0]).unwrap(), &[1, 0][..]);
        let (before, old) = (vault.current(), vault.describe());
        let sealed = before.seal(1, b"key", b"value");
        vault.renew().unwrap();
        let now = vault.describe();
        assert_eq!((now.old_keys.as_slice(), now.clear_rows), (&[old.key][..], true));
        assert_eq!(vault.open(1, b"key", &sealed).unwrap(), &b"value"[..]);
        assert!(vault.late() && !vault.current().has_sealed(&sealed));
        drop(before);
        assert!(!vault.late());
        vault.forget_before(&vault.current()).unwrap();
        assert!(vault.describe().is_settled());
        assert_eq!(encryption_of(dir.path()).unwrap(), Some(vault.describe()));
        let refused = vault.open(1, b"key", &sealed).unwrap_err();
        assert!(matches!(&refused, Error::Keys { what, .. } if what.contains("put back")));
        assert!(matches!(vault.open(1, b"key", &[1, 0]), Err(Error::Corrupt(_))));
    }

    #[test]
    fn a_damaged_file_is_refused_by_its_line_and_tells_nothing() {
        let dir = tempfile::tempdir().unwrap();
        drop(Vault::make(dir.path(), false).unwrap());
        let path = dir.path().join(KEYS_FILE);
        let text = std::fs::read_to_string(&path).unwrap();
        let secret = text.split_whitespace().last().unwrap().to_owned();
        let other = if secret.starts_with('A') { "B" } else { "A" };
        std::fs::write(&path, text.replace(&secret, &format!("{other}{}", &secret[1..]))).unwrap();
        let error = Vault::read(dir.path()).err().unwrap().to_string();
        assert!(error.contains("line 2 is damaged"), "{error}");
        assert!(!error.contains(&secret[1..20]), "{error}");
        std::fs::write(&path, "").unwrap();
        assert!(Vault::read(dir.path()).is_err());
    }
}
