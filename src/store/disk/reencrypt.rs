//! Rows that an older key has sealed, or none, are written anew until no older key is needed.
//!
//! Why under a lock: who writes a row again writes what it read, so nobody may write in between.
//! The lock is given back after a bounded step, which costs a writer less than its sync. Why the
//! files are compacted before a key is forgotten: they hold replaced rows until then, also those
//! from before encryption; and a power cut could bring the last replaced ones back.

use std::sync::Arc;

use parking_lot::MutexGuard;

use super::{Batch, Disk, Place};
use crate::store::encryption::keyring::{Encryption, Session};
use crate::store::error::Error;

/// Rows looked at in one step.
const STEP_ROWS_MAX: usize = 256;
/// Bytes of them.
const STEP_BYTES_MAX: usize = 256 * 1024;

impl Disk {
    /// How the values are encrypted; `None`: not at all.
    pub(in crate::store) fn encryption(&self) -> Option<Encryption> {
        self.vault.as_ref().map(|vault| vault.describe())
    }

    /// Everything that is written from now on is sealed with a new key.
    pub(in crate::store) fn renew_key(&self) -> Result<(), Error> {
        self.vault.as_ref().map_or(Ok(()), |vault| vault.renew())
    }

    /// Seals every row with the newest key and forgets the older ones. May take long; `pause` is
    /// asked after each step, and true ends it. Whether it came to its end.
    pub(in crate::store) fn settle(&self, pause: &dyn Fn() -> bool) -> Result<bool, Error> {
        let Some(vault) = &self.vault else { return Ok(true) };
        while !vault.describe().is_settled() {
            let session = vault.current();
            // What is written behind the pass's back may still bring older rows; then another
            // pass follows.
            let late = vault.late();
            for place in Place::ALL {
                let mut next = Some(Vec::new());
                while let Some(from) = next {
                    next = self.reseal(place, &from, &session)?;
                    if pause() {
                        return Ok(false);
                    }
                }
            }
            if late {
                continue;
            }
            for place in Place::ALL {
                self.engine.compact(place)?;
                if pause() {
                    return Ok(false);
                }
            }
            vault.forget_before(&session)?;
        }
        Ok(true)
    }

    /// One step; gives the key to go on from.
    fn reseal(
        &self,
        place: Place,
        from: &[u8],
        session: &Arc<Session>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let log = place == Place::Log;
        let writing = self.writing[usize::from(!log)].lock();
        let mut batch = Batch { session: Some(session.clone()), ..Batch::default() };
        let (mut rows, mut bytes, mut any, mut next) = (0, 0, false, None);
        self.engine.scan(place, from, &mut |key, stored| {
            if rows == STEP_ROWS_MAX || bytes >= STEP_BYTES_MAX {
                next = Some(key.to_vec());
                return Ok(false);
            }
            (rows, bytes) = (rows + 1, bytes + stored.len());
            if !session.has_sealed(stored) {
                self.put(&mut batch, place, key, &self.open_row(place, key, stored)?);
                any = true;
            }
            Ok(true)
        })?;
        if any {
            match log {
                true => self.engine.write_log(batch, false)?,
                false => self.engine.write_state(batch)?,
            }
        }
        // To whoever waits: a writer must not find the next step in its way.
        MutexGuard::unlock_fair(writing);
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::stdx::tasks::Tasks;
    use crate::store::disk::TABLES;
    use crate::store::disk::rocks::Rocks;
    use crate::store::{Config, Encryption, Keyspace, Op, Store, Txn};

    const SPACE: Keyspace = Keyspace::Kubernetes;
    const WORD: &str = "open-sesame";

    async fn open(dir: &Path) -> (Store, Tasks) {
        let tasks = Tasks::new();
        let config = Config { ballast_bytes: 0, ..Config::new(dir) };
        (Store::open(config, &tasks).await.unwrap(), tasks)
    }

    async fn fill(store: &Store, keys: std::ops::Range<usize>) {
        for number in keys {
            let op = Op::put(format!("secrets/{number:04}"), format!("{WORD}-{number}"));
            store.txn(Txn::new(SPACE).then(op)).await.unwrap();
        }
    }

    fn check(store: &Store, keys: usize) {
        let view = store.view(SPACE);
        for number in 0..keys {
            let entry = view.get(format!("secrets/{number:04}").as_bytes()).unwrap();
            assert_eq!(entry.value, format!("{WORD}-{number}"));
        }
    }

    async fn settled(store: &Store) -> Encryption {
        let mut state = store.encryption();
        let settled = |now: &Option<Encryption>| now.as_ref().is_some_and(Encryption::is_settled);
        state.wait_for(settled).await.unwrap().clone().unwrap()
    }

    /// Whether any file below says the word.
    fn tells(dir: &Path) -> bool {
        std::fs::read_dir(dir).unwrap().any(|file| {
            let path = file.unwrap().path();
            let says = |path: &Path| {
                let bytes = std::fs::read(path).unwrap();
                bytes.windows(WORD.len()).any(|part| part == WORD.as_bytes())
            };
            if path.is_dir() { tells(&path) } else { says(&path) }
        })
    }

    /// Writes what is in one directory into another as it was before encryption, when the log was a
    /// database too.
    fn copy_in_clear(from: &Path, to: &Path) {
        std::fs::create_dir(to).unwrap();
        let new = Disk::on(Box::new(Rocks::open(to).unwrap()), None);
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
                new.put(&mut batch, Place::State(table), key, value);
                Ok(())
            };
            old.scan(Place::State(table), &mut copy).unwrap();
            new.write_state(batch).unwrap();
        }
        new.flush_state().unwrap();
    }

    #[tokio::test]
    async fn a_directory_from_before_encryption_is_encrypted_by_its_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let (new, old) = (dir.path().join("new"), dir.path().join("old"));
        let (store, tasks) = open(&new).await;
        fill(&store, 0..600).await;
        assert!(settled(&store).await.old_keys.is_empty());
        tasks.shutdown().await;
        assert!(!tells(&new));
        copy_in_clear(&new, &old);
        assert!(tells(&old));
        let (store, tasks) = open(&old).await;
        check(&store, 600);
        settled(&store).await;
        tasks.shutdown().await;
        assert!(!tells(&old));
        let (store, tasks) = open(&old).await;
        check(&store, 600);
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn keys_are_replaced_under_load_and_nothing_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let (store, tasks) = open(dir.path()).await;
        let first = settled(&store).await;
        fill(&store, 0..300).await;
        for _ in 0..3 {
            let (rotated, ()) = tokio::join!(store.rotate_key(), fill(&store, 300..600));
            rotated.unwrap();
        }
        let last = settled(&store).await;
        assert_ne!(first.key, last.key);
        tasks.shutdown().await;
        let (store, tasks) = open(dir.path()).await;
        check(&store, 600);
        assert_eq!(settled(&store).await, last);
        tasks.shutdown().await;
    }

    #[tokio::test]
    async fn lost_keys_are_named_and_their_return_is_enough() {
        let dir = tempfile::tempdir().unwrap();
        let (store, tasks) = open(dir.path()).await;
        fill(&store, 0..3).await;
        tasks.shutdown().await;
        let (keys, aside) = (dir.path().join("keys"), dir.path().join("aside"));
        std::fs::rename(&keys, &aside).unwrap();
        for _ in 0..2 {
            let tasks = Tasks::new();
            let refused = Store::open(Config::new(dir.path()), &tasks).await.err().unwrap();
            assert!(matches!(&refused, Error::Keys { path, .. } if *path == keys), "{refused}");
            tasks.shutdown().await;
            // The second time with those of another store.
            let other = tempfile::tempdir().unwrap();
            open(other.path()).await.1.shutdown().await;
            std::fs::copy(other.path().join("keys"), &keys).unwrap();
        }
        std::fs::rename(&aside, &keys).unwrap();
        let (store, tasks) = open(dir.path()).await;
        check(&store, 3);
        tasks.shutdown().await;
    }
}
