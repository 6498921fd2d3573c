//! Clients that write and read, and what their histories must look like.
//!
//! Two judges. One knows nothing but the answers: the history of each key must be linearizable. The
//! other knows the log: an answer must say what stands there at its revision, and revisions must go
//! on as the clients' time does, across keys. Each value is written once, so a write that happened
//! twice, or that was refused and happened, shows.

use std::cell::RefCell;
use std::collections::HashSet;
use std::rc::Rc;

use bytes::Bytes;

use super::linearizability::{self, NEVER, Operation, Value, Wish};
use super::oracle::Truth;
use crate::store::{
    Compare, Entry, Error, KeyRange, Keyspace, Op, OpResult, Store, Txn, TxnReply, View,
};

/// The keys that clients share.
pub(super) const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// What a client asks.
#[derive(Clone, Debug)]
pub(super) enum Request {
    /// Writes a key.
    Put(usize, u64),
    /// Deletes a key.
    Delete(usize),
    /// Writes a key if it holds this.
    Swap(usize, Value, u64),
    /// Writes a value to one key and the one after it to the next key, at once.
    Pair(usize, u64),
    /// Reads everything, as of now.
    Read,
    /// Reads what the member has, as of whenever.
    Glance,
    /// Reads everything as it was at a revision.
    Past(u64),
}

/// What it is told.
#[derive(Debug)]
pub(super) enum Answer {
    Txn(TxnReply),
    View(View),
    Failed(Error),
}

/// Where a call leaves its answer.
pub(super) type Reply = Rc<RefCell<Option<Answer>>>;

/// A request and what became of it.
pub(super) struct Record {
    pub(super) request: Request,
    pub(super) called: u64,
    /// [`NEVER`] where nobody heard.
    pub(super) ended: u64,
    /// The member that was asked, and its run.
    pub(super) asked: (u64, u64),
    pub(super) answer: Option<Answer>,
}

fn key(number: usize) -> Bytes {
    Bytes::from_static(KEYS[number % KEYS.len()].as_bytes())
}

/// A value as it is stored: its number, and bytes that make it weigh something.
pub(super) fn stored(value: u64) -> Bytes {
    format!("{value} {}", ".".repeat(value as usize % 50)).into()
}

fn value_of(entry: Option<&Entry>) -> Value {
    let text = std::str::from_utf8(&entry?.value).expect("text");
    text.split(' ').next().map(|number| number.parse().expect("a number"))
}

/// What a view holds for a key.
pub(super) fn value_in(view: &View, number: usize) -> Value {
    value_of(view.get(&key(number)).as_deref())
}

impl Request {
    fn txn(&self, keyspace: Keyspace) -> Option<Txn> {
        let txn = Txn::new(keyspace);
        let put = |number, value| Op::put(key(number), stored(value));
        Some(match *self {
            Request::Put(number, value) => txn.then(put(number, value)),
            Request::Delete(number) => txn.then(Op::delete(key(number))),
            Request::Swap(number, None, new) => txn
                .when(Compare::ModRevision { key: key(number), equals: 0 })
                .then(put(number, new)),
            Request::Swap(number, Some(old), new) => txn
                .when(Compare::Value { key: key(number), equals: stored(old) })
                .then(put(number, new)),
            Request::Pair(number, value) => {
                txn.then(put(number, value)).then(put(number + 1, value + 1))
            }
            Request::Read | Request::Glance | Request::Past(_) => return None,
        })
    }

    /// Asks a member.
    pub(super) async fn ask(self, store: Store, keyspace: Keyspace, reply: Reply) {
        let answer = match self {
            Request::Read => store.linearizable_view(keyspace).await.map(Answer::View),
            Request::Glance => Ok(Answer::View(store.view(keyspace))),
            Request::Past(revision) => store.view_at(keyspace, revision).map(Answer::View),
            _ => {
                let txn = self.txn(keyspace).expect("everything else is a transaction");
                store.txn(txn).await.map(Answer::Txn)
            }
        };
        *reply.borrow_mut() = Some(answer.unwrap_or_else(Answer::Failed));
    }

    /// The values that it would write.
    fn writes(&self) -> Vec<u64> {
        match *self {
            Request::Put(_, value) | Request::Swap(_, _, value) => vec![value],
            Request::Pair(_, value) => vec![value, value + 1],
            _ => Vec::new(),
        }
    }
}

impl Record {
    /// Whether it surely did not happen.
    fn refused(&self) -> bool {
        let Some(Answer::Failed(error)) = &self.answer else { return false };
        !matches!(error, Error::Unknown | Error::Timeout)
    }

    /// What it was to each key it touched.
    fn operations(&self) -> Vec<(usize, Operation)> {
        let operation = |wish| {
            let (called, ended) = (self.called, self.ended);
            Operation { called, ended, wish, found: None, swapped: None }
        };
        let mut all = match self.request {
            Request::Put(number, value) => vec![(number, operation(Wish::Write(Some(value))))],
            Request::Delete(number) => vec![(number, operation(Wish::Write(None)))],
            Request::Swap(number, old, new) => {
                vec![(number, operation(Wish::Swap(old, Some(new))))]
            }
            Request::Pair(number, value) => vec![
                (number, operation(Wish::Write(Some(value)))),
                (number + 1, operation(Wish::Write(Some(value + 1)))),
            ],
            Request::Read => {
                let read = operation(Wish::Read);
                (0..KEYS.len()).map(|number| (number, read)).collect()
            }
            Request::Glance | Request::Past(_) => Vec::new(),
        };
        match &self.answer {
            Some(Answer::View(view)) => {
                for (number, operation) in &mut all {
                    operation.found = Some(value_in(view, *number));
                }
            }
            Some(Answer::Txn(reply)) => {
                for (place, (number, operation)) in all.iter_mut().enumerate() {
                    if matches!(operation.wish, Wish::Swap(..)) {
                        operation.swapped = Some(reply.succeeded);
                    }
                    operation.found = found(reply, place, &key(*number));
                }
            }
            // Nobody heard: a read tells nothing, a write may have happened.
            Some(Answer::Failed(_)) | None => {
                all.retain(|(_, operation)| operation.wish != Wish::Read);
                all.iter_mut().for_each(|(_, operation)| operation.ended = NEVER);
            }
        }
        all
    }
}

/// What a transaction says that a key held before.
fn found(reply: &TxnReply, place: usize, key: &Bytes) -> Option<Value> {
    let conflict = reply.conflicts.iter().find(|(other, _)| other == key);
    if let Some((_, entry)) = conflict {
        return Some(value_of(entry.as_deref()));
    }
    match reply.results.get(place)? {
        OpResult::Put { prev, .. } | OpResult::Delete { prev } => Some(value_of(prev.as_deref())),
        _ => None,
    }
}

/// Checks everything that clients were told.
pub(super) fn judge(records: &[Record], keyspace: Keyspace, truth: &Truth) {
    linearizable(records);
    let mut heard: Vec<&Record> = records.iter().filter(|record| record.answer.is_some()).collect();
    heard.sort_by_key(|record| record.called);
    for record in records {
        written_once(record, keyspace, truth);
        if let Some(Answer::View(view)) = &record.answer {
            shows(view, keyspace, truth);
        }
    }
    revisions_go_on(&heard);
}

fn linearizable(records: &[Record]) {
    let happened = records.iter().filter(|record| !record.refused());
    let all: Vec<(usize, Operation)> = happened.flat_map(Record::operations).collect();
    let seen = all.iter().flat_map(|(_, operation)| [operation.found, operation.expected()]);
    let seen: HashSet<Value> = seen.flatten().collect();
    for (number, name) in KEYS.iter().enumerate() {
        let history: Vec<Operation> = all
            .iter()
            .filter(|(other, _)| other % KEYS.len() == number)
            .map(|(_, operation)| *operation)
            .filter(|operation| operation.ended != NEVER || may_matter(operation, &seen))
            .collect();
        if let Err(why) = linearizability::order(&history) {
            panic!("key {name}: {why}");
        }
    }
}

/// A write that nobody heard of and whose value nobody saw or built on explains nothing: whoever
/// comes behind it says what it found. Leaving it out keeps the search short.
fn may_matter(operation: &Operation, seen: &HashSet<Value>) -> bool {
    match operation.wish {
        Wish::Write(new) | Wish::Swap(_, new) => seen.contains(&new),
        Wish::Read => false,
    }
}

/// A write stands in the log once, at the revision that its client was told, or nobody was told.
fn written_once(record: &Record, keyspace: Keyspace, truth: &Truth) {
    for (place, value) in record.request.writes().into_iter().enumerate() {
        let found = truth.written(keyspace, &stored(value));
        let context = || format!("value {value} was written at {found:?}: {:?}", record.answer);
        match &record.answer {
            Some(Answer::Txn(reply)) if reply.succeeded => {
                let told = match reply.results.get(place) {
                    Some(OpResult::Put { entry, .. }) => entry.mod_revision,
                    _ => reply.revision,
                };
                assert_eq!(found, [told], "{}", context());
            }
            Some(Answer::Txn(_)) => assert!(found.is_empty(), "{}", context()),
            Some(_) if record.refused() => assert!(found.is_empty(), "{}", context()),
            _ => assert!(found.len() <= 1, "{}", context()),
        }
    }
}

/// A view shows the keys as they were at its revision.
fn shows(view: &View, keyspace: Keyspace, truth: &Truth) {
    for entry in view.range(&KeyRange::all(), None) {
        let known = truth.value(keyspace, &entry.key, view.revision());
        assert_eq!(known.as_ref(), Some(&entry.value), "at {}: {entry:?}", view.revision());
    }
    for (number, name) in KEYS.iter().enumerate() {
        let known = truth.value(keyspace, &key(number), view.revision());
        let shown = view.get(&key(number)).map(|entry| entry.value.clone());
        assert_eq!(shown, known, "key {name} at {}", view.revision());
    }
}

/// Whoever asks after an answer gets nothing older; a member's own view never goes back.
fn revisions_go_on(heard: &[&Record]) {
    let mut ends: Vec<(u64, u64)> = heard
        .iter()
        .filter(|record| !matches!(record.request, Request::Glance | Request::Past(_)))
        .filter_map(|record| Some((record.ended, record.answer.as_ref()?.revision()?)))
        .collect();
    ends.sort_unstable();
    let (mut next, mut newest) = (0, 0);
    let mut glances = std::collections::HashMap::new();
    for record in heard {
        while next < ends.len() && ends[next].0 < record.called {
            newest = newest.max(ends[next].1);
            next += 1;
        }
        let Some(revision) = record.answer.as_ref().and_then(Answer::revision) else { continue };
        match record.request {
            Request::Past(_) => {}
            Request::Glance => {
                let last = glances.insert(record.asked, revision).unwrap_or(0);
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

impl Answer {
    fn revision(&self) -> Option<u64> {
        match self {
            Answer::Txn(reply) => Some(reply.revision),
            Answer::View(view) => Some(view.revision()),
            Answer::Failed(_) => None,
        }
    }
}

#[test]
fn a_write_that_only_another_lost_one_built_on_explains_what_is_seen() {
    let record =
        |called, ended, request, answer| Record { request, called, ended, asked: (1, 1), answer };
    let lost = || Some(Answer::Failed(Error::Unknown));
    let entry = Entry {
        key: key(0),
        value: stored(9),
        slot: None,
        create_revision: 2,
        mod_revision: 3,
        version: 2,
        expires_at_ms: None,
        lease: 0,
    };
    let map = [(key(0), std::sync::Arc::new(entry))].into_iter().collect();
    let seen = Some(Answer::View(View { revision: 3, map }));
    let mut records = vec![
        record(1, 2, Request::Put(0, 5), lost()),
        record(3, 4, Request::Swap(0, Some(5), 9), lost()),
        record(5, 6, Request::Read, seen),
    ];
    linearizable(&records);
    // Without the first there is no way to the second.
    records.remove(0);
    assert!(std::panic::catch_unwind(|| linearizable(&records)).is_err());
}
