//! Tells when a stack has been deployed since the last snapshot.
//!
//! Its data is backed up within minutes, and would be of little use without the revision that wrote it.

use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};

use crate::api::object_store::decode;
use crate::api::storage::prefix;
use crate::object::stack::{GROUP, PLURAL};
use crate::store::{KeyRange, Keyspace, Store};

/// The least time between a snapshot and an early one.
const PAUSE: SignedDuration = SignedDuration::from_mins(10);

/// The last revision of each Stack that has succeeded, by the Stack's key.
#[derive(PartialEq)]
pub(super) struct Deployments(Vec<(Bytes, u64)>);

impl Deployments {
    pub(super) fn of(store: &Store) -> Self {
        let view = store.view(Keyspace::Kubernetes);
        let range = KeyRange::prefix(prefix(PLURAL, GROUP));

        let mut revisions = Vec::new();
        for entry in view.range(&range, None) {
            let stack = decode(&entry.value).unwrap_or_default();
            let mut history = stack["status"]["history"].as_array().into_iter().flatten();
            let success = history.rfind(|revision| revision["outcome"] == "Succeeded");
            revisions.extend(
                success
                    .and_then(|revision| Some((entry.key.clone(), revision["number"].as_u64()?))),
            );
        }
        Self(revisions)
    }

    /// Whether a snapshot is due, given that the last one was taken at `last` and has these revisions.
    pub(super) fn need_snapshot(
        &self,
        store: &Store,
        last: Option<Timestamp>,
        now: Timestamp,
    ) -> bool {
        last.is_some_and(|last| now.duration_since(last) >= PAUSE)
            && Self::of(store).0.iter().any(|revision| self.0.binary_search(revision).is_err())
    }
}
