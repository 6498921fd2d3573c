//! Simulated clients, and the checks on their request histories.
//!
//! There are two checks. The first uses only the responses: each key's history must be linearizable. The
//! second uses the committed log: each response must match the log at its revision, and revisions must
//! respect real-time order across keys. Every value is written only once, which reveals duplicated writes
//! and rejected writes that were applied.

use std::cell::RefCell;
use std::collections::HashSet;
use std::rc::Rc;

use bytes::Bytes;

use super::linearizability::{self, NEVER, OpKind, Operation, Value};
use super::oracle::Oracle;
use crate::store::{
    Compare, Entry, Error, KeyRange, Keyspace, Op, OpResult, Store, Txn, TxnReply, View,
};

/// The keys that all clients use.
pub(super) const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// A client request. Keys are indexes into [`KEYS`].
#[derive(Clone, Debug)]
pub(super) enum Request {
    Put(usize, u64),
    Delete(usize),
    /// Compare-and-swap: the key, the expected value and the new value.
    Swap(usize, Value, u64),
    /// Atomically writes a value to one key and that value plus one to the next key.
    Pair(usize, u64),
    /// A linearizable read of all keys.
    Read,
    /// A possibly stale read of the member's local state.
    LocalRead,
    /// A read of all keys at a revision.
    ReadAt(u64),
}

#[derive(Debug)]
pub(super) enum Response {
    Txn(TxnReply),
    View(View),
    Failed(Error),
}

/// The cell in which a simulated request stores its response.
pub(super) type Reply = Rc<RefCell<Option<Response>>>;

/// A request and its outcome.
pub(super) struct RequestRecord {
    pub(super) request: Request,
    pub(super) invoked: u64,
    /// The logical time of the response, or [`NEVER`] if there was none.
    pub(super) ended: u64,
    /// The id of the member that received the request, and how many times its process had been started.
    pub(super) target: (u64, u64),
    pub(super) response: Option<Response>,
}

fn key_at_index(number: usize) -> Bytes {
    Bytes::from_static(KEYS[number % KEYS.len()].as_bytes())
}

/// Encodes a numeric test value as bytes, with padding of varying length.
pub(super) fn encode_value(value: u64) -> Bytes {
    format!("{value} {}", ".".repeat(value as usize % 50)).into()
}

fn decode_entry_value(entry: Option<&Entry>) -> Value {
    let text = std::str::from_utf8(&entry?.value).expect("text");
    text.split(' ').next().map(|number| number.parse().expect("a number"))
}

/// Returns the value of a key in a view.
pub(super) fn key_value_in_view(view: &View, number: usize) -> Value {
    decode_entry_value(view.get(&key_at_index(number)).as_deref())
}

impl Request {
    fn to_txn(&self, keyspace: Keyspace) -> Option<Txn> {
        let txn = Txn::new(keyspace);
        let put = |number, value| Op::put(key_at_index(number), encode_value(value));
        Some(match *self {
            Request::Put(number, value) => txn.then(put(number, value)),
            Request::Delete(number) => txn.then(Op::delete(key_at_index(number))),
            Request::Swap(number, None, new) => txn
                .when(Compare::ModRevision { key: key_at_index(number), equals: 0 })
                .then(put(number, new)),
            Request::Swap(number, Some(old), new) => txn
                .when(Compare::Value { key: key_at_index(number), equals: encode_value(old) })
                .then(put(number, new)),
            Request::Pair(number, value) => {
                txn.then(put(number, value)).then(put(number + 1, value + 1))
            }
            Request::Read | Request::LocalRead | Request::ReadAt(_) => return None,
        })
    }

    /// Executes the request on a member.
    pub(super) async fn execute(self, store: Store, keyspace: Keyspace, reply: Reply) {
        let response = match self {
            Request::Read => store.linearizable_view(keyspace).await.map(Response::View),
            Request::LocalRead => Ok(Response::View(store.view(keyspace))),
            Request::ReadAt(revision) => store.view_at(keyspace, revision).map(Response::View),
            _ => {
                let txn = self.to_txn(keyspace).expect("everything else is a transaction");
                store.txn(txn).await.map(Response::Txn)
            }
        };
        *reply.borrow_mut() = Some(response.unwrap_or_else(Response::Failed));
    }

    /// Returns the values that the request would write.
    fn values_to_write(&self) -> Vec<u64> {
        match *self {
            Request::Put(_, value) | Request::Swap(_, _, value) => vec![value],
            Request::Pair(_, value) => vec![value, value + 1],
            _ => Vec::new(),
        }
    }
}

impl RequestRecord {
    /// Returns whether the request definitely had no effect.
    fn was_rejected(&self) -> bool {
        let Some(Response::Failed(error)) = &self.response else { return false };
        !matches!(error, Error::Unknown | Error::Timeout)
    }

    /// Splits the request into one operation per key, for the linearizability checker.
    fn to_register_operations(&self) -> Vec<(usize, Operation)> {
        let operation = |kind| {
            let (invoked, ended) = (self.invoked, self.ended);
            Operation { invoked, ended, kind, found: None, swapped: None }
        };
        let mut all = match self.request {
            Request::Put(number, value) => vec![(number, operation(OpKind::Write(Some(value))))],
            Request::Delete(number) => vec![(number, operation(OpKind::Write(None)))],
            Request::Swap(number, old, new) => {
                vec![(number, operation(OpKind::Swap(old, Some(new))))]
            }
            Request::Pair(number, value) => vec![
                (number, operation(OpKind::Write(Some(value)))),
                (number + 1, operation(OpKind::Write(Some(value + 1)))),
            ],
            Request::Read => {
                let read = operation(OpKind::Read);
                (0..KEYS.len()).map(|number| (number, read)).collect()
            }
            Request::LocalRead | Request::ReadAt(_) => Vec::new(),
        };
        match &self.response {
            Some(Response::View(view)) => {
                for (number, operation) in &mut all {
                    operation.found = Some(key_value_in_view(view, *number));
                }
            }
            Some(Response::Txn(reply)) => {
                for (index, (number, operation)) in all.iter_mut().enumerate() {
                    if matches!(operation.kind, OpKind::Swap(..)) {
                        operation.swapped = Some(reply.succeeded);
                    }
                    operation.found = previous_value_in_reply(reply, index, &key_at_index(*number));
                }
            }
            // Without a response, a read proves nothing and a write may have been applied.
            Some(Response::Failed(_)) | None => {
                all.retain(|(_, operation)| operation.kind != OpKind::Read);
                all.iter_mut().for_each(|(_, operation)| operation.ended = NEVER);
            }
        }
        all
    }
}

/// Returns the previous value of a key according to a transaction's reply.
fn previous_value_in_reply(reply: &TxnReply, index: usize, key: &Bytes) -> Option<Value> {
    let conflict = reply.conflicts.iter().find(|(other, _)| other == key);
    if let Some((_, entry)) = conflict {
        return Some(decode_entry_value(entry.as_deref()));
    }
    match reply.results.get(index)? {
        OpResult::Put { prev, .. } | OpResult::Delete { prev } => {
            Some(decode_entry_value(prev.as_deref()))
        }
        _ => None,
    }
}

/// Checks all responses that clients received.
pub(super) fn verify_responses(records: &[RequestRecord], keyspace: Keyspace, oracle: &Oracle) {
    check_linearizable(records);
    let mut completed: Vec<&RequestRecord> =
        records.iter().filter(|record| record.response.is_some()).collect();
    completed.sort_by_key(|record| record.invoked);
    for record in records {
        check_written_once(record, keyspace, oracle);
        if let Some(Response::View(view)) = &record.response {
            check_view_matches_log(view, keyspace, oracle);
        }
    }
    check_revision_order(&completed);
}

fn check_linearizable(records: &[RequestRecord]) {
    let happened = records.iter().filter(|record| !record.was_rejected());
    let all: Vec<(usize, Operation)> =
        happened.flat_map(RequestRecord::to_register_operations).collect();
    let seen =
        all.iter().flat_map(|(_, operation)| [operation.found, operation.expected_swap_value()]);
    let seen: HashSet<Value> = seen.flatten().collect();
    for (number, name) in KEYS.iter().enumerate() {
        let history: Vec<Operation> = all
            .iter()
            .filter(|(other, _)| other % KEYS.len() == number)
            .map(|(_, operation)| *operation)
            .filter(|operation| {
                operation.ended != NEVER || may_affect_linearizability(operation, &seen)
            })
            .collect();
        if let Err(reason) = linearizability::find_linearization(&history) {
            panic!("key {name}: {reason}");
        }
    }
}

/// Returns whether an unacknowledged write can affect the linearizability check. It cannot if no
/// operation read its value or expected it in a compare-and-swap. Omitting such writes shortens the
/// search.
fn may_affect_linearizability(operation: &Operation, seen: &HashSet<Value>) -> bool {
    match operation.kind {
        OpKind::Write(new) | OpKind::Swap(_, new) => seen.contains(&new),
        OpKind::Read => false,
    }
}

/// Checks that an acknowledged write is in the log once, at the reported revision. A failed write must be
/// absent, and one with an unknown outcome may occur at most once.
fn check_written_once(record: &RequestRecord, keyspace: Keyspace, oracle: &Oracle) {
    for (index, value) in record.request.values_to_write().into_iter().enumerate() {
        let found = oracle.revisions_with_value(keyspace, &encode_value(value));
        let context = || format!("value {value} was written at {found:?}: {:?}", record.response);
        match &record.response {
            Some(Response::Txn(reply)) if reply.succeeded => {
                let received = match reply.results.get(index) {
                    Some(OpResult::Put { entry, .. }) => entry.mod_revision,
                    _ => reply.revision,
                };
                assert_eq!(found, [received], "{}", context());
            }
            Some(Response::Txn(_)) => assert!(found.is_empty(), "{}", context()),
            Some(_) if record.was_rejected() => assert!(found.is_empty(), "{}", context()),
            _ => assert!(found.len() <= 1, "{}", context()),
        }
    }
}

/// Checks that the data returned by a read matches the committed log at the read's revision.
fn check_view_matches_log(view: &View, keyspace: Keyspace, oracle: &Oracle) {
    for entry in view.range(&KeyRange::all(), None) {
        let known = oracle.value_at_revision(keyspace, &entry.key, view.revision());
        assert_eq!(known.as_ref(), Some(&entry.value), "at {}: {entry:?}", view.revision());
    }
    for (number, name) in KEYS.iter().enumerate() {
        let known = oracle.value_at_revision(keyspace, &key_at_index(number), view.revision());
        let shown = view.get(&key_at_index(number)).map(|entry| entry.value.clone());
        assert_eq!(shown, known, "key {name} at {}", view.revision());
    }
}

/// Checks that no request sees an older revision than an earlier response did, and that a member's local
/// view never goes backwards.
fn check_revision_order(completed: &[&RequestRecord]) {
    let mut ends: Vec<(u64, u64)> = completed
        .iter()
        .filter(|record| !matches!(record.request, Request::LocalRead | Request::ReadAt(_)))
        .filter_map(|record| Some((record.ended, record.response.as_ref()?.revision()?)))
        .collect();
    ends.sort_unstable();
    let (mut next, mut newest) = (0, 0);
    let mut local_reads = std::collections::HashMap::new();
    for record in completed {
        while next < ends.len() && ends[next].0 < record.invoked {
            newest = newest.max(ends[next].1);
            next += 1;
        }
        let Some(revision) = record.response.as_ref().and_then(Response::revision) else {
            continue;
        };
        match record.request {
            Request::ReadAt(_) => {}
            Request::LocalRead => {
                let last = local_reads.insert(record.target, revision).unwrap_or(0);
                assert!(revision >= last, "a member's view went back from {last} to {revision}");
            }
            _ => assert!(
                revision >= newest,
                "{:?} was answered at {revision}, after an answer at {newest}",
                record.request
            ),
        }
    }
}

impl Response {
    fn revision(&self) -> Option<u64> {
        match self {
            Response::Txn(reply) => Some(reply.revision),
            Response::View(view) => Some(view.revision()),
            Response::Failed(_) => None,
        }
    }
}

#[test]
fn unacknowledged_write_is_kept_if_an_unacknowledged_swap_depends_on_it() {
    let record = |invoked, ended, request, response| RequestRecord {
        request,
        invoked,
        ended,
        target: (1, 1),
        response,
    };
    let lost = || Some(Response::Failed(Error::Unknown));
    let entry = Entry {
        key: key_at_index(0),
        value: encode_value(9),
        slot: None,
        create_revision: 2,
        mod_revision: 3,
        version: 2,
        expires_at_ms: None,
        lease: 0,
    };
    let map = imbl::OrdMap::unit(key_at_index(0), std::sync::Arc::new(entry).into());
    let seen = Some(Response::View(View { revision: 3, map }));
    let mut records = vec![
        record(1, 2, Request::Put(0, 5), lost()),
        record(3, 4, Request::Swap(0, Some(5), 9), lost()),
        record(5, 6, Request::Read, seen),
    ];
    check_linearizable(&records);
    // Without the first write, the swap cannot have succeeded.
    records.remove(0);
    assert!(std::panic::catch_unwind(|| check_linearizable(&records)).is_err());
}
