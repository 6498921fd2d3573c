//! Backup and restore: exports a running store, and imports it as a new cluster.
//!
//! Clients of the old cluster may have seen revisions that are newer than the backup. A restore therefore
//! bumps the revision far beyond them and starts with empty history. Old watches then end with
//! [`Error::Compacted`] and relist, instead of waiting for revisions that now mean something else. The
//! bump is based on the clock, so a second restore of the same backup ends up ahead of the first.

use bytes::Bytes;
use imbl::OrdMap;

use crate::stdx::clock::SharedClock;
use crate::store::config::Config;
use crate::store::encoding::rows::{self, StateLoader};
use crate::store::error::Error;
use crate::store::state::machine::{KeyspaceState, State};
use crate::store::stored::insert_loaded;
use crate::store::txn::{Entry, KeyRange, Keyspace};
use crate::store::view::View;
use crate::store::{Store, lifecycle};

/// The minimum amount by which a restore increases the revision, in case the clock is wrong. It exceeds
/// what a cluster can have written since the backup.
const REVISION_BUMP_MIN: u64 = 1_000_000_000;

/// Bumps a keyspace's revision beyond any that a client of the old cluster can have seen. No cluster
/// sustains a million writes per second, so the Unix time in microseconds is high enough.
pub(crate) fn bump_revision(space: &mut KeyspaceState, clock: &SharedClock) -> Result<(), Error> {
    let min = space.revision.checked_add(REVISION_BUMP_MIN);
    let min = min.ok_or_else(|| Error::Corrupt("the revision overflows".to_owned()))?;
    space.revision = min.max(u64::try_from(clock.now().as_microsecond()).unwrap_or(0));
    // Leave the new revision uncompacted: etcd clients read at a revision and then watch from it.
    space.reset_history(space.revision - 1);
    Ok(())
}

/// An immutable point-in-time snapshot of the store that is read in chunks. It holds no lock.
pub struct Export {
    state: State,
    /// The position in the export at which the next chunk starts. `None` after the last chunk.
    next: Option<Vec<u8>>,
}

impl Store {
    /// Takes a snapshot of this member's applied state, without history.
    pub fn export(&self) -> Export {
        let mut state = State::clone(&self.shared.state.load_full());
        for space in &mut state.spaces {
            space.reset_history(space.revision);
        }

        // Omit the request ids kept for deduplication: only members of the old cluster could retry those
        // requests.
        state.requests = OrdMap::new();
        state.requests_by_order = OrdMap::new();
        state.applied_groups = OrdMap::new();
        Export { state, next: Some(Vec::new()) }
    }
}

impl Export {
    /// Returns a view of one keyspace of the snapshot.
    pub fn view(&self, keyspace: Keyspace) -> View {
        let space = self.state.keyspace_state(keyspace);
        View { revision: space.revision, map: space.map.clone() }
    }

    /// Returns the next chunk of about `bytes` bytes, or `None` at the end.
    pub fn next_chunk(&mut self, bytes: usize) -> Result<Option<Vec<u8>>, Error> {
        let Some(from) = self.next.take() else { return Ok(None) };
        let (chunk, next) = rows::serialize_row_page(&self.state, &from, bytes)?;
        self.next = next;
        Ok(Some(chunk))
    }
}

/// Restores a store from the chunks of an [`Export`].
#[derive(Default)]
pub struct Import(StateLoader);

impl Import {
    /// Verifies and loads the next chunk of the backup.
    pub fn add_chunk(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.0.load_serialized_rows(bytes)
    }

    /// Returns one keyspace of the backup, without creating a store.
    pub(crate) fn into_view(self, keyspace: Keyspace) -> Result<View, Error> {
        let missing = || Error::Corrupt("the snapshot is incomplete".to_owned());
        Ok(Export { state: self.0.finish()?.ok_or_else(missing)?, next: None }.view(keyspace))
    }

    /// Creates a single-member cluster in the directory of `config`, with all imported keys except the
    /// ranges in `without`. The directory only becomes a valid store once everything is written.
    /// `added` reads the imported internal keyspace, and may return a key and a value to put there.
    pub fn restore(
        self,
        config: &Config,
        without: &[(Keyspace, KeyRange)],
        added: &dyn Fn(&View) -> Option<(Bytes, Bytes)>,
    ) -> Result<(), Error> {
        let missing = || Error::Corrupt("the snapshot is incomplete".to_owned());
        let mut state = self.0.finish()?.ok_or_else(missing)?;

        let internal = state.keyspace_state_mut(Keyspace::Internal);
        if let Some((key, value)) =
            added(&View { revision: internal.revision, map: internal.map.clone() })
        {
            internal.revision += 1;
            let entry = Entry {
                key,
                value,
                slot: None,
                create_revision: internal.revision,
                mod_revision: internal.revision,
                version: 1,
                expires_at_ms: None,
                lease: 0,
            };
            insert_loaded(Keyspace::Internal, &mut internal.map, entry);
        }

        for keyspace in Keyspace::ALL {
            let space = state.keyspace_state_mut(keyspace);
            bump_revision(space, &config.clock)?;
            for (_, range) in without.iter().filter(|(of, _)| *of == keyspace) {
                let found = space.map.range::<_, [u8]>(range.bounds());
                let excluded: Vec<Bytes> = found.map(|(key, _)| key.clone()).collect();
                excluded.iter().for_each(|key| drop(space.map.remove(key)));
            }
        }

        lifecycle::bootstrap_from_state(config, state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::clock::SystemClock;
    use crate::stdx::tasks::Tasks;
    use crate::store::{Op, Txn};

    const SPACE: Keyspace = Keyspace::Kubernetes;

    async fn open_test_store(config: Config) -> (Store, Tasks) {
        let tasks = Tasks::new();
        (Store::open(config, &tasks).await.unwrap(), tasks)
    }

    fn test_store_config(dir: &std::path::Path, cluster: &str) -> Config {
        Config { ballast_bytes: 0, cluster_id: cluster.to_owned(), ..Config::new(dir) }
    }

    async fn put(store: &Store, keyspace: Keyspace, key: &str, slot: Option<u32>) -> u64 {
        let op =
            Op::Put { key: key.to_owned().into(), value: "<>".into(), slot, expires_at_ms: None };
        store.txn(Txn::new(keyspace).then(op)).await.unwrap().revision
    }

    #[tokio::test]
    async fn export_is_point_in_time_and_restore_bumps_the_revision() {
        let dir = tempfile::tempdir().unwrap();
        let (store, tasks) =
            open_test_store(test_store_config(&dir.path().join("old"), "old")).await;
        for number in 0..500 {
            put(&store, SPACE, &format!("pods/{number:03}"), Some(1)).await;
        }
        put(&store, Keyspace::Internal, "members/1", None).await;
        put(&store, Keyspace::Internal, "kept", None).await;
        let mut export = store.export();
        // Later writes must not appear in the export.
        let seen = put(&store, SPACE, "pods/000", Some(1)).await;
        let before = export.view(SPACE);
        let (mut import, mut chunks) = (Import::default(), 0);
        while let Some(chunk) = export.next_chunk(1000).unwrap() {
            import.add_chunk(&chunk).unwrap();
            chunks += 1;
        }
        assert!(chunks > 10, "{chunks}");
        tasks.shutdown().await;

        let target = test_store_config(&dir.path().join("new"), "new");
        let without = [(Keyspace::Internal, KeyRange::prefix("members/"))];
        import.restore(&target, &without, &|_| None).unwrap();
        let (store, tasks) = open_test_store(target.clone()).await;
        let view = store.linearizable_view(SPACE).await.unwrap();
        let all = |view: &View| view.range(&KeyRange::all(), None).collect::<Vec<_>>();
        assert_eq!(all(&view), all(&before));
        assert_eq!(view.get(b"pods/000").unwrap().value, "<2>");
        // "kept" and the cluster version.
        assert_eq!(store.view(Keyspace::Internal).count(&KeyRange::all(), None), 2);
        assert!(view.revision() > seen + REVISION_BUMP_MIN / 2);
        assert_eq!(store.oldest_revision(SPACE), view.revision() - 1);
        // A later restore gets a higher revision, however much was written in between.
        let clock = SystemClock::shared();
        let mut space = State::default().keyspace_state(SPACE).clone();
        bump_revision(&mut space, &clock).unwrap();
        assert!(space.revision >= view.revision());
        let stale = store.watch(SPACE, KeyRange::all(), seen).map(drop);
        assert!(matches!(stale, Err(Error::Compacted { .. })), "{stale:?}");
        assert_eq!(put(&store, SPACE, "new", None).await, view.revision() + 1);
        tasks.shutdown().await;

        let error = Import::default().restore(&target, &[], &|_| None).unwrap_err();
        assert!(error.to_string().contains("snapshot is incomplete"), "{error}");
        assert!(Import::default().add_chunk(&[9]).is_err());
    }

    #[tokio::test]
    async fn restore_does_not_overwrite_an_existing_store() {
        let dir = tempfile::tempdir().unwrap();
        let existing = test_store_config(dir.path(), "there");
        let (store, tasks) = open_test_store(existing.clone()).await;
        put(&store, SPACE, "key", None).await;
        let copy = || {
            let (mut export, mut import) = (store.export(), Import::default());
            while let Some(chunk) = export.next_chunk(1000).unwrap() {
                import.add_chunk(&chunk).unwrap();
            }
            import
        };
        assert!(matches!(copy().restore(&existing, &[], &|_| None), Err(Error::Locked(_))));
        let import = copy();
        tasks.shutdown().await;
        let error = import.restore(&existing, &[], &|_| None).unwrap_err();
        assert!(error.to_string().contains("already holds a store"), "{error}");
        let (store, tasks) = open_test_store(existing).await;
        assert!(store.view(SPACE).get(b"key").is_some());
        tasks.shutdown().await;
    }
}
