//! Simulated watch clients, which switch between members and relist after compaction.
//!
//! A watch must deliver every event of its range exactly once and in order from its start revision, on
//! whichever member it runs. A bookmark must follow all events that it covers. If that is not possible,
//! the watch must end with an error.

use std::cell::RefCell;
use std::rc::Rc;

use futures::future::{Either, select};
use tokio::sync::Notify;

use super::oracle::Oracle;
use crate::store::{Error, Event, KeyRange, Keyspace, Store, Watcher};

/// What a watch has received since the last relist.
#[derive(Default, Debug)]
pub(super) struct ReceivedEvents {
    /// The watch covers the events after this revision.
    pub(super) start: u64,
    pub(super) events: Vec<Event>,
    /// Each bookmark, as the number of events received before it and its revision.
    bookmarks: Vec<(usize, u64)>,
    /// The error that ended the watch.
    pub(super) end: Option<Error>,
}

impl ReceivedEvents {
    pub(super) fn starting_after_revision(start: u64) -> Rc<RefCell<Self>> {
        Rc::new(RefCell::new(Self { start, ..Self::default() }))
    }

    /// Returns the revision up to which the watch has received all events.
    pub(super) fn last_received_revision(&self) -> u64 {
        let event = self.events.last().map_or(self.start, |event| event.revision);
        event.max(self.bookmarks.last().map_or(0, |entry| entry.1))
    }

    /// Checks the events and bookmarks against the log.
    pub(super) fn verify(&self, keyspace: Keyspace, range: &KeyRange, oracle: &Oracle) {
        let expected =
            oracle.events_in_range(keyspace, range, (self.start, self.last_received_revision()));
        for (index, (event, known)) in self.events.iter().zip(&expected).enumerate() {
            assert_eq!(event, known, "event {index} of a watch after {}", self.start);
        }
        assert_eq!(self.events.len(), expected.len(), "events of a watch after {}", self.start);
        for (events, revision) in &self.bookmarks {
            let due = oracle.events_in_range(keyspace, range, (self.start, *revision)).len();
            assert_eq!(*events, due, "events before a bookmark at {revision}");
        }
    }
}

/// Runs a watch until it ends. Records a bookmark each time `bookmark` is notified.
pub(super) async fn run_watch(
    mut watcher: Watcher,
    stream: Rc<RefCell<ReceivedEvents>>,
    bookmark: Rc<Notify>,
) {
    loop {
        let next = {
            let next = std::pin::pin!(watcher.next());
            let requested_bookmark = std::pin::pin!(bookmark.notified());
            // Poll the bookmark request first, to test that a bookmark is correct even while events are
            // undelivered.
            match select(requested_bookmark, next).await {
                Either::Left(_) => None,
                Either::Right((next, _)) => Some(next),
            }
        };
        let mut stream = stream.borrow_mut();
        match next {
            Some(Some(Ok(events))) => stream.events.extend(events),
            Some(Some(Err(error))) => {
                stream.end = Some(error);
                return;
            }
            Some(None) => return,
            None => {
                let entry = (stream.events.len(), watcher.progress());
                stream.bookmarks.push(entry);
            }
        }
    }
}

/// A client that watches a range for the whole run.
pub(super) struct WatchClient {
    pub(super) range: KeyRange,
    /// The events of this client's earlier watches, which ended because of compaction.
    pub(super) ended: Vec<Rc<RefCell<ReceivedEvents>>>,
    pub(super) stream: Rc<RefCell<ReceivedEvents>>,
    pub(super) bookmark: Rc<Notify>,
    /// The id of the simulated task that is running the watch.
    pub(super) call: Option<u64>,
}

impl WatchClient {
    pub(super) fn new(range: KeyRange) -> Self {
        let (stream, bookmark) =
            (ReceivedEvents::starting_after_revision(1), Rc::new(Notify::new()));
        Self { range, ended: Vec::new(), stream, bookmark, call: None }
    }

    /// Resumes the watch on a member. Returns the future to run there, or `None` after a relist.
    pub(super) fn resume(
        &mut self,
        store: &Store,
        keyspace: Keyspace,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let reached = self.stream.borrow().last_received_revision();
        match store.watch(keyspace, self.range.clone(), reached) {
            Ok(watcher) => Some(run_watch(watcher, self.stream.clone(), self.bookmark.clone())),
            Err(Error::Compacted { requested, oldest }) => {
                assert!(requested == reached && oldest > reached, "{requested} of {oldest}");
                self.relist(store, keyspace);
                None
            }
            Err(error) => panic!("a watch after {reached}: {error}"),
        }
    }

    /// Simulates a relist: starts a new watch at the member's current revision.
    fn relist(&mut self, store: &Store, keyspace: Keyspace) {
        let stream = ReceivedEvents::starting_after_revision(store.view(keyspace).revision());
        self.ended.push(std::mem::replace(&mut self.stream, stream));
    }

    /// Relists if the watch ended because of compaction. Panics on any other error.
    pub(super) fn relist_if_compacted(&mut self, store: &Store, keyspace: Keyspace) {
        let end = self.stream.borrow_mut().end.take();
        match end {
            None => {}
            Some(Error::Compacted { requested, oldest }) => {
                let reached = self.stream.borrow().last_received_revision();
                assert!(requested >= reached && requested < oldest, "{requested} of {oldest}");
                self.relist(store, keyspace);
            }
            Some(error) => panic!("a watch ended: {error}"),
        }
    }

    /// Checks the events of all of this client's watches against the committed log.
    pub(super) fn verify(&self, keyspace: Keyspace, oracle: &Oracle) {
        for stream in self.ended.iter().chain([&self.stream]) {
            stream.borrow().verify(keyspace, &self.range, oracle);
        }
    }
}
