//! The whole store as bytes: out of a running one, and into an empty directory as a new group.
//!
//! Why without the past: whoever followed the old group may have seen revisions that the copy never
//! knew. So a copy goes on far beyond them, and its history begins there: a watch from before ends
//! with [`Error::Compacted`] and its owner lists anew, instead of waiting for revisions that mean
//! other things now. By the clock, so that a second copy of the same moment goes on beyond the first.

use bytes::Bytes;
use imbl::OrdMap;

use crate::stdx::clock::SharedClock;
use crate::store::config::Config;
use crate::store::encoding::rows::{self, Loader};
use crate::store::error::Error;
use crate::store::state::machine::{Space, State};
use crate::store::txn::{KeyRange, Keyspace};
use crate::store::view::View;
use crate::store::{Store, lifecycle};

/// Revisions that are left out at least, should the clock be wrong: more than a cluster can have
/// written between the copy and its end.
const REVISIONS_SKIPPED: u64 = 1_000_000_000;

/// Moves a keyspace on beyond every revision that anyone can have seen of another future of it. No
/// cluster writes a million times a second for long, so the microseconds since 1970 are such a one.
pub(crate) fn leap(space: &mut Space, clock: &SharedClock) -> Result<(), Error> {
    let least = space.revision.checked_add(REVISIONS_SKIPPED);
    let least = least.ok_or_else(|| Error::Corrupt("a revision".to_owned()))?;
    space.revision = least.max(u64::try_from(clock.now().as_microsecond()).unwrap_or(0));
    // Nothing happened at that revision: who reads at it may watch from it on. etcd's clients do.
    space.begin_history(space.revision - 1);
    Ok(())
}

/// One moment of the store, to be read part by part. It holds no lock and does not change.
pub struct Export {
    state: State,
    /// Where the next part begins; `None` behind the last.
    next: Option<Vec<u8>>,
}

impl Store {
    /// The store as this member has applied it.
    pub fn export(&self) -> Export {
        let mut state = State::clone(&self.shared.state.load_full());
        for space in &mut state.spaces {
            space.begin_history(space.revision);
        }
        // Of requests that only the old group's members could repeat.
        (state.requests, state.requests_by_order) = (OrdMap::new(), OrdMap::new());
        state.settled = OrdMap::new();
        Export { state, next: Some(Vec::new()) }
    }
}

impl Export {
    /// The same moment, to be looked at.
    pub fn view(&self, keyspace: Keyspace) -> View {
        let space = self.state.space(keyspace);
        View { revision: space.revision, map: space.map.clone() }
    }

    /// The next part, of about `bytes`; `None` at the end.
    pub fn part(&mut self, bytes: usize) -> Result<Option<Vec<u8>>, Error> {
        let Some(from) = self.next.take() else { return Ok(None) };
        let (part, next) = rows::pack(&self.state, &from, bytes)?;
        self.next = next;
        Ok(Some(part))
    }
}

/// Takes the parts of an [`Export`], in their order.
#[derive(Default)]
pub struct Import(Loader);

impl Import {
    /// Takes a part and checks every row of it.
    pub fn part(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.0.rows(bytes)
    }

    /// Makes the directory of `config` a group of its one member that holds everything but the
    /// ranges in `without`. Nothing is there before everything is.
    pub fn found(self, config: &Config, without: &[(Keyspace, KeyRange)]) -> Result<(), Error> {
        let missing = || Error::Corrupt("the copy is not whole".to_owned());
        let mut state = self.0.finish()?.ok_or_else(missing)?;
        for keyspace in Keyspace::ALL {
            let space = state.space_mut(keyspace);
            leap(space, &config.clock)?;
            for (_, range) in without.iter().filter(|(of, _)| *of == keyspace) {
                let found = space.map.range::<_, [u8]>(range.bounds());
                let gone: Vec<Bytes> = found.map(|(key, _)| key.clone()).collect();
                gone.iter().for_each(|key| drop(space.map.remove(key)));
            }
        }
        lifecycle::found_with(config, state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stdx::clock::SystemClock;
    use crate::stdx::tasks::Tasks;
    use crate::store::{Op, Txn};

    const SPACE: Keyspace = Keyspace::Kubernetes;

    async fn open(config: Config) -> (Store, Tasks) {
        let tasks = Tasks::new();
        (Store::open(config, &tasks).await.unwrap(), tasks)
    }

    fn config(dir: &std::path::Path, cluster: &str) -> Config {
        Config { ballast_bytes: 0, cluster_id: cluster.to_owned(), ..Config::new(dir) }
    }

    async fn put(store: &Store, keyspace: Keyspace, key: &str, slot: Option<u32>) -> u64 {
        let op =
            Op::Put { key: key.to_owned().into(), value: "<>".into(), slot, expires_at_ms: None };
        store.txn(Txn::new(keyspace).then(op)).await.unwrap().revision
    }

    #[tokio::test]
    async fn a_copy_holds_one_moment_and_goes_on_beyond_every_revision_seen() {
        let dir = tempfile::tempdir().unwrap();
        let (store, tasks) = open(config(&dir.path().join("old"), "old")).await;
        for number in 0..500 {
            put(&store, SPACE, &format!("pods/{number:03}"), Some(1)).await;
        }
        put(&store, Keyspace::Internal, "members/1", None).await;
        put(&store, Keyspace::Internal, "kept", None).await;
        let mut export = store.export();
        // Later writes are none of the copy's business.
        let seen = put(&store, SPACE, "pods/000", Some(1)).await;
        let before = export.view(SPACE);
        let (mut import, mut parts) = (Import::default(), 0);
        while let Some(part) = export.part(1000).unwrap() {
            import.part(&part).unwrap();
            parts += 1;
        }
        assert!(parts > 10, "{parts}");
        tasks.shutdown().await;

        let target = config(&dir.path().join("new"), "new");
        let without = [(Keyspace::Internal, KeyRange::prefix("members/"))];
        import.found(&target, &without).unwrap();
        let (store, tasks) = open(target.clone()).await;
        let view = store.linearizable_view(SPACE).await.unwrap();
        let all = |view: &View| view.range(&KeyRange::all(), None).collect::<Vec<_>>();
        assert_eq!(all(&view), all(&before));
        assert_eq!(view.get(b"pods/000").unwrap().value, "<2>");
        assert_eq!(store.view(Keyspace::Internal).count(&KeyRange::all(), None), 1);
        assert!(view.revision() > seen + REVISIONS_SKIPPED / 2);
        assert_eq!(store.oldest_revision(SPACE), view.revision() - 1);
        // However much was written since, a copy that is made later is further on.
        let clock = SystemClock::shared();
        let mut space = State::default().space(SPACE).clone();
        leap(&mut space, &clock).unwrap();
        assert!(space.revision >= view.revision());
        let stale = store.watch(SPACE, KeyRange::all(), seen).map(drop);
        assert!(matches!(stale, Err(Error::Compacted { .. })), "{stale:?}");
        assert_eq!(put(&store, SPACE, "new", None).await, view.revision() + 1);
        tasks.shutdown().await;

        let refused = Import::default().found(&target, &[]).unwrap_err();
        assert!(refused.to_string().contains("not whole"), "{refused}");
        assert!(Import::default().part(&[9]).is_err());
    }

    #[tokio::test]
    async fn a_directory_with_a_store_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let there = config(dir.path(), "there");
        let (store, tasks) = open(there.clone()).await;
        put(&store, SPACE, "key", None).await;
        let copy = || {
            let (mut export, mut import) = (store.export(), Import::default());
            while let Some(part) = export.part(1000).unwrap() {
                import.part(&part).unwrap();
            }
            import
        };
        assert!(matches!(copy().found(&there, &[]), Err(Error::Locked(_))));
        let import = copy();
        tasks.shutdown().await;
        let refused = import.found(&there, &[]).unwrap_err();
        assert!(refused.to_string().contains("is a store already"), "{refused}");
        let (store, tasks) = open(there).await;
        assert!(store.view(SPACE).get(b"key").is_some());
        tasks.shutdown().await;
    }
}
