//! Re-encrypts rows that use an old key, or none, until the old keys can be deleted.
//!
//! Each step reads rows and writes them back, so it holds the write lock. A step is bounded and delays a
//! writer by less than an fsync. Files are compacted before a key is deleted, because they still hold
//! overwritten rows (plaintext ones too) that a power loss could bring back.

use std::sync::Arc;

use parking_lot::MutexGuard;

use super::{Batch, Disk, RowLocation};
use crate::store::disk::keyring::{Encryption, RowCipher};
use crate::store::error::Error;

/// The maximum number of records that re-encryption scans while it holds the write lock.
const STEP_ROWS_MAX: usize = 256;
/// The maximum number of bytes that re-encryption scans while it holds the write lock.
const STEP_BYTES_MAX: usize = 256 * 1024;

impl Disk {
    /// Returns the encryption status, or `None` if encryption is disabled.
    pub(in crate::store) fn encryption(&self) -> Option<Encryption> {
        self.keyring.as_ref().map(|keyring| keyring.encryption_status())
    }

    /// Generates a new key, which encrypts all later writes.
    pub(in crate::store) fn rotate_key(&self) -> Result<(), Error> {
        self.keyring.as_ref().map_or(Ok(()), |keyring| keyring.rotate())
    }

    /// Re-encrypts all rows with the newest key and deletes the old keys. This can take long. It stops
    /// early if `should_stop` returns true after a step, and returns whether it finished.
    pub(in crate::store) fn reencrypt(
        &self,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<bool, Error> {
        let Some(keyring) = &self.keyring else { return Ok(true) };

        while !keyring.encryption_status().is_rotation_complete() {
            let cipher = keyring.current_cipher();

            // A write batch that was started before the key rotation may still write rows with an old key
            // into a range that this pass has already scanned. In that case the rows are scanned again.
            let old_key_in_use = keyring.old_key_in_use();
            for location in RowLocation::ALL {
                let mut next = Some(Vec::new());
                while let Some(from) = next {
                    next = self.reencrypt_next_range(location, &from, &cipher)?;
                    if should_stop() {
                        return Ok(false);
                    }
                }
            }
            if old_key_in_use {
                continue;
            }

            for location in RowLocation::ALL {
                self.engine.compact(location)?;
                if should_stop() {
                    return Ok(false);
                }
            }
            keyring.delete_keys_before(&cipher)?;
        }
        Ok(true)
    }

    /// Re-encrypts one bounded range of rows. Returns the row key at which the next step continues.
    fn reencrypt_next_range(
        &self,
        location: RowLocation,
        from: &[u8],
        cipher: &Arc<RowCipher>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let is_log = location == RowLocation::Log;
        let lock = if is_log { self.log_lock.lock() } else { self.state_lock.lock() };

        let mut batch = Batch { cipher: Some(cipher.clone()), ..Batch::default() };
        let mut rows = 0;
        let mut bytes = 0;
        let mut has_changes = false;
        let mut next = None;
        self.engine.scan(location, from, &mut |key, stored| {
            if rows == STEP_ROWS_MAX || bytes >= STEP_BYTES_MAX {
                next = Some(key.to_vec());
                return Ok(false);
            }

            rows += 1;
            bytes += stored.len();
            if !cipher.matches_key_id(stored) {
                let value = self.decrypt_row(location, key, stored)?;
                self.add_encrypted_row(&mut batch, location, key, &value);
                has_changes = true;
            }
            Ok(true)
        })?;

        if has_changes {
            match is_log {
                true => self.engine.write_log(batch, false)?,
                false => self.engine.write_state(batch)?,
            }
        }

        // Hand the write lock to a waiting writer, so that re-encryption cannot starve it.
        MutexGuard::unlock_fair(lock);
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::stdx::tasks::Tasks;
    use crate::store::disk::TABLES;
    use crate::store::disk::rocks::RocksDbEngine;
    use crate::store::{Config, Encryption, Keyspace, Op, Store, Txn};

    const SPACE: Keyspace = Keyspace::Kubernetes;
    const SECRET: &str = "open-sesame";

    async fn open_test_store(dir: &Path) -> (Store, Tasks) {
        let tasks = Tasks::new();
        let config = Config { ballast_bytes: 0, ..Config::new(dir) };
        (Store::open(config, &tasks).await.unwrap(), tasks)
    }

    async fn write_test_secrets(store: &Store, keys: std::ops::Range<usize>) {
        for number in keys {
            let op = Op::put(format!("secrets/{number:04}"), format!("{SECRET}-{number}"));
            store.txn(Txn::new(SPACE).then(op)).await.unwrap();
        }
    }

    fn assert_keys_readable(store: &Store, keys: usize) {
        let view = store.view(SPACE);
        for number in 0..keys {
            let entry = view.get(format!("secrets/{number:04}").as_bytes()).unwrap();
            assert_eq!(entry.value, format!("{SECRET}-{number}"));
        }
    }

    async fn wait_for_key_rotation(store: &Store) -> Encryption {
        let mut state = store.encryption();
        let rotation_complete =
            |now: &Option<Encryption>| now.as_ref().is_some_and(Encryption::is_rotation_complete);
        state.wait_for(rotation_complete).await.unwrap().clone().unwrap()
    }

    /// Returns whether any file under `dir` contains the secret in plaintext.
    fn contains_secret(dir: &Path) -> bool {
        std::fs::read_dir(dir).unwrap().any(|file| {
            let path = file.unwrap().path();
            let file_contains_secret = |path: &Path| {
                let bytes = std::fs::read(path).unwrap();
                bytes.windows(SECRET.len()).any(|part| part == SECRET.as_bytes())
            };
            if path.is_dir() { contains_secret(&path) } else { file_contains_secret(&path) }
        })
    }

    /// Copies a store into the legacy layout: unencrypted, with the log in RocksDB.
    fn copy_to_legacy_layout(from: &Path, to: &Path) {
        std::fs::create_dir(to).unwrap();
        let new = Disk::with_engine(Box::new(RocksDbEngine::open(to).unwrap()), None);
        let log = rocksdb::DB::open_default(to.join("log")).unwrap();
        let old = Disk::open(from).unwrap();
        old.load_log(|key, value| {
            log.put(key, value).unwrap();
            Ok(())
        })
        .unwrap();
        for table in TABLES {
            let mut batch = Batch::default();
            let mut copy = |key: &[u8], value: &[u8]| {
                new.add_encrypted_row(&mut batch, RowLocation::State(table), key, value);
                Ok(())
            };
            old.scan(RowLocation::State(table), &mut copy).unwrap();
            new.write_state(batch).unwrap();
        }
        new.flush_state().unwrap();
    }

    #[tokio::test]
    async fn unencrypted_directory_is_encrypted_on_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let (new, old) = (dir.path().join("new"), dir.path().join("old"));
        let (store, tasks) = open_test_store(&new).await;
        write_test_secrets(&store, 0..600).await;
        assert!(wait_for_key_rotation(&store).await.old_keys.is_empty());
        tasks.shutdown().await;
        assert!(!contains_secret(&new));
        copy_to_legacy_layout(&new, &old);
        assert!(contains_secret(&old));
        let (store, tasks) = open_test_store(&old).await;
        assert_keys_readable(&store, 600);
        wait_for_key_rotation(&store).await;
        tasks.shutdown().await;
        assert!(!contains_secret(&old));
        let (store, tasks) = open_test_store(&old).await;
        assert_keys_readable(&store, 600);
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn key_rotation_under_load_loses_no_data() {
        let dir = tempfile::tempdir().unwrap();
        let (store, tasks) = open_test_store(dir.path()).await;
        let first = wait_for_key_rotation(&store).await;
        write_test_secrets(&store, 0..300).await;
        for _ in 0..3 {
            let (rotated, ()) =
                tokio::join!(store.rotate_key(), write_test_secrets(&store, 300..600));
            rotated.unwrap();
        }
        let last = wait_for_key_rotation(&store).await;
        assert_ne!(first.key, last.key);
        tasks.shutdown().await;
        let (store, tasks) = open_test_store(dir.path()).await;
        assert_keys_readable(&store, 600);
        assert_eq!(wait_for_key_rotation(&store).await, last);
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn missing_key_file_is_reported_and_can_be_restored() {
        let dir = tempfile::tempdir().unwrap();
        let (store, tasks) = open_test_store(dir.path()).await;
        write_test_secrets(&store, 0..3).await;
        tasks.shutdown().await;
        let (keys, aside) = (dir.path().join("keys"), dir.path().join("aside"));
        std::fs::rename(&keys, &aside).unwrap();
        for _ in 0..2 {
            let tasks = Tasks::new();
            let error = Store::open(Config::new(dir.path()), &tasks).await.err().unwrap();
            assert!(matches!(&error, Error::Keys { path, .. } if *path == keys), "{error}");
            tasks.shutdown().await;
            // The second attempt to open the store uses the encryption keys of another store.
            let other = tempfile::tempdir().unwrap();
            open_test_store(other.path()).await.1.shutdown().await;
            std::fs::copy(other.path().join("keys"), &keys).unwrap();
        }
        std::fs::rename(&aside, &keys).unwrap();
        let (store, tasks) = open_test_store(dir.path()).await;
        assert_keys_readable(&store, 3);
        tasks.shutdown().await;
    }
}
