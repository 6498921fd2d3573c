//! Clients that watch, move on to other members, and begin anew where history has gone.
//!
//! What a watch promises: every change of its range once and in order, from where it was asked to
//! begin, whichever member tells it; a bookmark is behind everything it stands for; where that
//! cannot be, it ends and says so.

use std::cell::RefCell;
use std::rc::Rc;

use futures::future::{Either, select};
use tokio::sync::Notify;

use super::oracle::Truth;
use crate::store::{Error, Event, KeyRange, Keyspace, Store, Watcher};

/// What came of a watch since it began anew.
#[derive(Default, Debug)]
pub(super) struct Stream {
    /// It shows what comes after this revision.
    pub(super) start: u64,
    pub(super) events: Vec<Event>,
    /// Bookmarks: how many events had come, and the revision.
    marks: Vec<(usize, u64)>,
    /// Why it ended.
    pub(super) end: Option<Error>,
}

impl Stream {
    pub(super) fn after(start: u64) -> Rc<RefCell<Self>> {
        Rc::new(RefCell::new(Self { start, ..Self::default() }))
    }

    /// Everything up to this revision has come.
    pub(super) fn reached(&self) -> u64 {
        let event = self.events.last().map_or(self.start, |event| event.revision);
        event.max(self.marks.last().map_or(0, |mark| mark.1))
    }

    /// Checks it against the log.
    pub(super) fn judge(&self, keyspace: Keyspace, range: &KeyRange, truth: &Truth) {
        let expected = truth.changes(keyspace, range, (self.start, self.reached()));
        for (place, (event, known)) in self.events.iter().zip(&expected).enumerate() {
            assert_eq!(event, known, "event {place} of a watch after {}", self.start);
        }
        assert_eq!(self.events.len(), expected.len(), "events of a watch after {}", self.start);
        for (events, revision) in &self.marks {
            let due = truth.changes(keyspace, range, (self.start, *revision)).len();
            assert_eq!(*events, due, "events before a bookmark at {revision}");
        }
    }
}

/// Watches on one member until the watch ends; says where it stands when `ask` is told.
pub(super) async fn follow(mut watcher: Watcher, stream: Rc<RefCell<Stream>>, ask: Rc<Notify>) {
    loop {
        let next = {
            let next = std::pin::pin!(watcher.next());
            let asked = std::pin::pin!(ask.notified());
            // The bookmark first: it must be right also while changes wait.
            match select(asked, next).await {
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
                let mark = (stream.events.len(), watcher.progress());
                stream.marks.push(mark);
            }
        }
    }
}

/// A client that watches a range for as long as the run lasts.
pub(super) struct Watching {
    pub(super) range: KeyRange,
    /// The streams that ended because history had gone.
    pub(super) ended: Vec<Rc<RefCell<Stream>>>,
    pub(super) stream: Rc<RefCell<Stream>>,
    pub(super) ask: Rc<Notify>,
    /// The call that follows now.
    pub(super) call: Option<u64>,
}

impl Watching {
    pub(super) fn new(range: KeyRange) -> Self {
        let (stream, ask) = (Stream::after(1), Rc::new(Notify::new()));
        Self { range, ended: Vec::new(), stream, ask, call: None }
    }

    /// Goes on with a member from where it stands; the future to run there.
    pub(super) fn resume(
        &mut self,
        store: &Store,
        keyspace: Keyspace,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let reached = self.stream.borrow().reached();
        match store.watch(keyspace, self.range.clone(), reached) {
            Ok(watcher) => Some(follow(watcher, self.stream.clone(), self.ask.clone())),
            Err(Error::Compacted { requested, oldest }) => {
                assert!(requested == reached && oldest > reached, "{requested} of {oldest}");
                self.begin_anew(store, keyspace);
                None
            }
            Err(error) => panic!("a watch after {reached}: {error}"),
        }
    }

    /// Looks at everything as it is on a member, and will watch from there.
    fn begin_anew(&mut self, store: &Store, keyspace: Keyspace) {
        let stream = Stream::after(store.view(keyspace).revision());
        self.ended.push(std::mem::replace(&mut self.stream, stream));
    }

    /// Looks at how the last call ended: where history has gone, it begins anew.
    pub(super) fn look(&mut self, store: &Store, keyspace: Keyspace) {
        let end = self.stream.borrow_mut().end.take();
        match end {
            None => {}
            Some(Error::Compacted { requested, oldest }) => {
                let reached = self.stream.borrow().reached();
                assert!(requested >= reached && requested < oldest, "{requested} of {oldest}");
                self.begin_anew(store, keyspace);
            }
            Some(error) => panic!("a watch ended: {error}"),
        }
    }

    /// Checks everything that was told.
    pub(super) fn judge(&self, keyspace: Keyspace, truth: &Truth) {
        for stream in self.ended.iter().chain([&self.stream]) {
            stream.borrow().judge(keyspace, &self.range, truth);
        }
    }
}
