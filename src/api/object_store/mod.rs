//! The API server's interface to the store: cached and linearizable reads, watches and commits.
//!
//! This module also maps store errors to Statuses, and encodes objects with an empty `resourceVersion`
//! that the store fills in on commit.

mod full_disk;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::objects::partial::{OBJECT_DEPTH_MAX, count_decode};
use super::storage::{Companion, CompanionChange, Lookup};
use crate::object::schema::decode::{deep_json, depth};
use crate::object::status::{Cause, Details, Result, Status};
use crate::object::{Map, Value};
use crate::stdx::limits::OBJECT_BYTES_MAX;
use crate::store::{
    Compare, Entry, Error, KeyRange, Keyspace, Op, OpResult, Store, Txn, TxnReply, View, Watcher,
};

/// The store keyspace that holds Kubernetes objects.
const KEYSPACE: Keyspace = Keyspace::Kubernetes;
/// How long a read waits for a resourceVersion that this master has not reached, before it fails with
/// 504.
const FUTURE_WAIT: Duration = Duration::from_secs(3);
/// How long to wait for this master to catch up with the leader before rechecking a request that local
/// state rejects.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// A cheaply clonable handle to the stored Kubernetes objects.
#[derive(Clone)]
pub struct ObjectStore {
    store: Store,
}

impl Lookup for View {
    fn get(&self, key: &[u8]) -> Option<(Bytes, u64)> {
        View::get(self, key).map(|entry| (entry.value.clone(), entry.mod_revision))
    }

    fn scan(&self, prefix: &[u8], each: &mut dyn FnMut(&Bytes, &Bytes) -> bool) {
        let range = KeyRange::prefix(prefix.to_vec());
        for entry in self.range(&range, None) {
            if !each(&entry.key, &entry.value) {
                return;
            }
        }
    }
}

/// A conditional write of one object, with related keys such as its IP and port allocations.
pub struct Change<'a> {
    /// The object's key.
    pub key: &'a Bytes,
    /// The revision that the key must have. 0 means that it must not exist.
    pub expected: u64,
    /// The new object, or `None` to delete the key.
    pub value: Option<&'a Value>,
    /// When the object expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// If set, the Raft term in which the write must commit. It is rejected in any other term.
    pub term: Option<u64>,
    /// Whether the write may be delayed briefly to share another write's fsync.
    pub patient: bool,
    /// Other keys to check or write in the same transaction.
    pub companions: Vec<Companion>,
}

/// The result of a commit.
pub enum Outcome {
    /// The object was stored as this entry.
    Stored(Arc<Entry>),
    /// The object was deleted at this revision.
    Removed(u64),
    /// The object was modified concurrently. Holds its current entry.
    Conflict(Option<Arc<Entry>>),
    /// A related key in the transaction, such as an IP allocation or a quota, was modified concurrently.
    Taken,
}

impl ObjectStore {
    /// Wraps the Kubernetes keyspace of `store`.
    pub fn new(store: Store) -> Self {
        Self { store }
    }

    /// Returns the underlying store, for leadership and health checks.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the locally applied state, which may lag behind other members.
    pub(crate) fn cached(&self) -> View {
        self.store.view(KEYSPACE)
    }

    /// Returns a linearizable view, which has every write that was acknowledged before this call.
    pub(crate) async fn fresh(&self) -> Result<View> {
        self.store.linearizable_view(KEYSPACE).await.map_err(failure)
    }

    /// Catches up with the leader and returns whether the state is now newer than `revision`. Call this
    /// before rejecting a request based on local state, which may be stale.
    pub(crate) async fn catch_up_past(&self, revision: u64) -> bool {
        let fresh = tokio::time::timeout(CATCH_UP_MAX, self.fresh()).await;
        fresh.is_ok_and(|view| view.is_ok_and(|view| view.revision() > revision))
    }

    /// Returns a store snapshot at `revision` or newer.
    pub(crate) async fn not_older_than(&self, revision: u64) -> Result<View> {
        let view = self.cached();
        if view.revision() >= revision {
            return Ok(view);
        }
        self.store.wait_applied(KEYSPACE, revision, FUTURE_WAIT).await.map_err(failure)?;
        Ok(self.cached())
    }

    /// Returns a store snapshot at exactly `revision`.
    pub async fn at(&self, revision: u64) -> Result<View> {
        self.not_older_than(revision).await?;
        self.store.view_at(KEYSPACE, revision).map_err(failure)
    }

    /// Watches `range` for changes after the revision `after`.
    pub fn watch(&self, range: KeyRange, after: u64) -> Result<Watcher> {
        self.store.watch(KEYSPACE, range, after).map_err(failure)
    }

    /// Commits `change` in one transaction.
    pub async fn commit(&self, change: Change<'_>) -> Result<Outcome> {
        let encoded = change.value.map(encode);
        self.commit_encoded(change, encoded).await
    }

    /// Like [`Self::commit`], with a result of [`encode`] in place of the change's value.
    pub(crate) async fn commit_encoded(
        &self,
        change: Change<'_>,
        encoded: Option<(Bytes, Option<u32>)>,
    ) -> Result<Outcome> {
        let mut txn = Txn::new(KEYSPACE)
            .when(Compare::ModRevision { key: change.key.clone(), equals: change.expected });
        txn.term = change.term;
        txn.patient = change.patient;

        txn = match encoded {
            None => txn.then(Op::delete(change.key.clone())),
            Some((value, slot)) => {
                if value.len() > OBJECT_BYTES_MAX {
                    return Err(Status::too_large(format!(
                        "Request entity too large: limit is {OBJECT_BYTES_MAX}, and the object has {} bytes \
                         as JSON, where each quote, backslash and line break takes two",
                        value.len()
                    )));
                }
                let key = change.key.clone();
                txn.then(Op::Put { key, value, slot, expires_at_ms: change.expires_at_ms })
            }
        };

        for one in change.companions {
            txn.compares.push(Compare::ModRevision { key: one.key.clone(), equals: one.expected });
            match one.change {
                CompanionChange::Keep => {}
                CompanionChange::Delete => txn.success.push(Op::delete(one.key)),
                CompanionChange::Put(value) => {
                    let (value, slot) = encode(&value);
                    let put = Op::Put { key: one.key, value, slot, expires_at_ms: None };
                    txn.success.push(put);
                }
            }
        }

        let reply = self.apply(change.key, txn).await.map_err(failure)?;
        if !reply.succeeded {
            let mut conflicts = reply.conflicts.into_iter();
            return Ok(match conflicts.find(|(key, _)| key == change.key) {
                Some((_, entry)) => Outcome::Conflict(entry),
                None => Outcome::Taken,
            });
        }

        let mut results = reply.results.into_iter();
        Ok(match results.next() {
            Some(OpResult::Put { entry, .. }) => Outcome::Stored(entry),
            // Each changed key gets a revision, the object first. A client that waits for the transaction's
            // last revision would not see it in a watch of the object's resource.
            _ => Outcome::Removed(reply.revision - results.filter(changes_key).count() as u64),
        })
    }

    /// Applies a transaction whose first operation writes or deletes the object `key`. If the disk is nearly
    /// full, an essential write is repeated with the store's reserve.
    async fn apply(&self, key: &Bytes, txn: Txn) -> std::result::Result<TxnReply, Error> {
        let refusal = match self.store.txn(txn.clone()).await {
            Err(refusal @ Error::DiskFull { .. }) => refusal,
            other => return other,
        };

        let old = self.cached().get(key);
        let new = match txn.success.first() {
            Some(Op::Put { value, .. }) => Some(&value[..]),
            _ => None,
        };
        let required = full_disk::required_room(key, old.as_ref().map(|old| &old.value[..]), new);
        if required.is_none_or(|required| self.store.disk_room() < required) {
            return Err(refusal);
        }

        // Boxed, because every write would carry the state of a second transaction.
        Box::pin(self.store.txn_from_reserve(txn)).await
    }
}

fn changes_key(result: &OpResult) -> bool {
    matches!(result, OpResult::Put { .. } | OpResult::Delete { prev: Some(_) })
}

/// Encodes a value for the store. Also returns the offset of the empty `metadata.resourceVersion` string,
/// where the store inserts the revision, or `None` if the value has no metadata.
pub fn encode(value: &Value) -> (Bytes, Option<u32>) {
    let mut out = Vec::with_capacity(4096);
    let metadata = value.get("metadata").and_then(Value::as_object);
    let Some((object, metadata)) = value.as_object().zip(metadata) else {
        return (super::body::to_bytes(value).into(), None);
    };

    let mut slot = None;
    out.push(b'{');
    let mut written = 0;
    for (name, field) in object {
        write_field_name(&mut out, name, &mut written);
        if name == "metadata" {
            slot = Some(encode_metadata(&mut out, metadata));
        } else {
            write_json(&mut out, field);
        }
    }

    out.push(b'}');
    (out.into(), slot)
}

const RESOURCE_VERSION: &str = "resourceVersion";

/// Writes the metadata with an empty `resourceVersion`, and returns the offset inside its quotes.
fn encode_metadata(out: &mut Vec<u8>, metadata: &Map) -> u32 {
    let mut slot = None;
    let mut written = 0;
    out.push(b'{');

    for (name, field) in metadata {
        if slot.is_none() && name.as_str() >= RESOURCE_VERSION {
            slot = Some(write_empty_version(out, &mut written));
        }
        if name != RESOURCE_VERSION && name != "selfLink" {
            write_field_name(out, name, &mut written);
            write_json(out, field);
        }
    }

    let slot = slot.unwrap_or_else(|| write_empty_version(out, &mut written));
    out.push(b'}');
    slot as u32
}

fn write_empty_version(out: &mut Vec<u8>, written: &mut usize) -> usize {
    write_field_name(out, RESOURCE_VERSION, written);
    out.push(b'"');
    let slot = out.len();
    out.push(b'"');
    slot
}

fn write_field_name(out: &mut Vec<u8>, name: &str, written: &mut usize) {
    if *written > 0 {
        out.push(b',');
    }
    *written += 1;
    write_json(out, name);
    out.push(b':');
}

fn write_json(out: &mut Vec<u8>, value: &(impl serde::Serialize + ?Sized)) {
    // Writing to memory cannot fail.
    let _ = serde_json::to_writer(out, value);
}

/// Decodes stored bytes, even if they are nested too deeply for clients.
pub fn decode(bytes: &[u8]) -> Result<Value> {
    count_decode();
    serde_json::from_slice(bytes).or_else(|_| deep_json(bytes)).map_err(Status::internal)
}

/// Decodes an entry for a reader that goes on without it if it is corrupt, and logs that.
pub(crate) fn decode_or_log(entry: &Entry) -> Option<Value> {
    decode(&entry.value)
        .inspect_err(|error| {
            tracing::error!(key = ?entry.key, %error, "failed to decode a stored object");
        })
        .ok()
}

/// Returns whether an object is nested so deeply that it breaks a list or watch for clients, whose
/// parsers stop at 128 levels. Such objects are rejected, but an earlier release may have stored one.
pub(crate) fn is_unreadable(object: &Value) -> bool {
    depth(object) > OBJECT_DEPTH_MAX
}

/// Converts a store error to a Status.
pub fn failure(error: Error) -> Status {
    match error {
        Error::Compacted { requested, oldest } => {
            Status::expired(format!("too old resource version: {requested} ({oldest})"))
        }
        Error::Future { requested, current } => revision_too_new_error(requested, current),
        Error::Timeout | Error::Unknown => {
            let mut status = Status::timeout(format!("the request timed out: {error}"));
            status.details =
                Some(Box::new(Details { retry_after_seconds: 1, ..Details::default() }));
            status
        }
        Error::Closed | Error::Fenced { .. } | Error::Behind { .. } => {
            Status::unavailable(error.to_string())
        }
        Error::DiskFull { .. } => {
            let mut status = Status::failure(507, "InsufficientStorage", error.to_string());
            status.details = Some(Box::default());
            status
        }
        Error::Invalid(text) => Status::bad_request(text),
        other => Status::internal(other),
    }
}

/// Builds the 504 for a resourceVersion that this master has not reached yet.
fn revision_too_new_error(requested: u64, current: u64) -> Status {
    let text = format!("Too large resource version: {requested}, current: {current}");
    let mut status = Status::timeout(format!("Timeout: {text}"));
    let cause = Cause {
        reason: "ResourceVersionTooLarge".to_owned(),
        message: "Too large resource version".to_owned(),
        field: String::new(),
    };
    let details = Details { causes: vec![cause], retry_after_seconds: 1, ..Details::default() };
    status.details = Some(Box::new(details));
    status
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::meta;
    use serde_json::json;

    #[tokio::test]
    async fn a_removal_that_releases_quota_has_the_revision_of_its_watch_event() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = crate::stdx::tasks::Tasks::new();
        let store = Store::open(crate::store::Config::new(dir.path()), &tasks).await.unwrap();
        let key = Bytes::from("persistentvolumeclaims/a/claim");
        let put = Txn::new(KEYSPACE).then(Op::put(key.clone(), "{}"));
        let created = store.txn(put).await.unwrap().revision;

        let companions = vec![
            Companion { key: "quota".into(), expected: 0, change: CompanionChange::Put(json!({})) },
            Companion { key: "absent".into(), expected: 0, change: CompanionChange::Delete },
        ];
        let change = Change {
            key: &key,
            expected: created,
            value: None,
            expires_at_ms: None,
            term: None,
            patient: false,
            companions,
        };
        let outcome = ObjectStore::new(store.clone()).commit(change).await.unwrap();

        assert!(matches!(outcome, Outcome::Removed(revision) if revision == created + 1));
        assert_eq!(store.view(KEYSPACE).revision(), created + 2);
        tasks.shutdown().await;
    }

    #[test]
    fn slot_is_the_offset_of_the_resource_version() {
        for metadata in [
            json!({"name": "a", "resourceVersion": "7", "uid": "u"}),
            json!({"name": "a", "resourceVersion": "7"}),
            json!({"uid": "u"}),
            json!({}),
        ] {
            let value = json!({"kind": "X", "metadata": metadata, "spec": {"a": [1, "ü"]}});
            let (bytes, slot) = encode(&value);
            let slot = slot.unwrap() as usize;
            let spliced = [&bytes[..slot], b"42", &bytes[slot..]].concat();
            let mut want = value;
            meta::set(&mut want, &["metadata", "resourceVersion"], "42");
            assert_eq!(decode(&spliced).unwrap(), want);
            assert_eq!(spliced, crate::api::body::to_bytes(&want), "canonical");
        }
        assert_eq!(encode(&json!({"a": 1})).1, None);
    }
}
