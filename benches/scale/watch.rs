//! A watch that lists, resumes and backs off as an agent's reflector does.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Buf as _;
use h2::RecvStream;
use tokio::sync::watch;

use crate::client::{Client, Reply, Task, Verb, back_off, next_chunk};
use crate::scan;
use crate::tally::Tally;

/// A watch that lasted this long is resumed at once.
const STABLE_AGE: Duration = Duration::from_secs(1);
const GONE: u16 = 410;
const FEED_MEDIA_TYPE: &str = "application/vnd.clusterd.node-feed";
/// A feed frame starts with the lengths of its payload, compressed and not, its revision and its kind.
const FRAME_HEADER_BYTES: usize = 17;
const FRAME_CHANGES: u8 = 0;
const FRAME_SYNCED: u8 = 2;
const FRAME_EXPIRED: u8 = 3;

/// How a watch gets its initial objects.
#[derive(Clone, Copy, PartialEq)]
pub enum Start {
    StreamingList,
    /// From the server's cache. kube-apiserver has no streaming lists on an etcd before 3.4.31.
    AnyVersion,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Change {
    Added,
    Modified,
    Deleted,
}

/// What a node does with the events of a watch.
pub enum Handler {
    Ignore,
    /// Asks for clusterd's node feed, and skips the payload of its frames.
    IgnoreFeed,
    /// Passes on each change with its whole line.
    Call(Box<dyn Fn(Change, &[u8])>),
}

pub struct Watch {
    is_current: watch::Receiver<bool>,
    _task: Task,
}

impl Watch {
    /// Starts to watch `path`, which may have a query.
    pub fn start(
        client: Rc<Client>,
        tally: Rc<Tally>,
        start: Start,
        path: String,
        handler: Handler,
    ) -> Self {
        let (sender, is_current) = watch::channel(false);
        tally.watches.add(1);
        tally.pending_watches.add(1);
        let reflector =
            Reflector { client, tally, start, path, handler, revision: 0, is_current: sender };
        Self { is_current, _task: Task::spawn(reflector.run()) }
    }

    /// Waits until the watch is connected and has its initial objects.
    pub async fn current(&self) {
        let _ = self.is_current.clone().wait_for(|it| *it).await;
    }
}

struct Reflector {
    client: Rc<Client>,
    tally: Rc<Tally>,
    start: Start,
    path: String,
    handler: Handler,
    /// Where to resume; 0 if a list is needed.
    revision: u64,
    is_current: watch::Sender<bool>,
}

impl Drop for Reflector {
    fn drop(&mut self) {
        self.set_current(true);
        self.tally.watches.decrement();
    }
}

impl Reflector {
    fn set_current(&self, is_current: bool) {
        if *self.is_current.borrow() == is_current {
            return;
        }
        self.is_current.send_replace(is_current);
        match is_current {
            true => self.tally.pending_watches.decrement(),
            false => self.tally.pending_watches.add(1),
        }
    }

    async fn run(mut self) {
        let mut failures = 0;
        loop {
            let began = Instant::now();
            let end = self.follow().await;
            let was_stable = *self.is_current.borrow() && began.elapsed() > STABLE_AGE;
            self.set_current(false);
            match end {
                Ok(Some(reply)) if reply.code == GONE && self.revision != 0 => {
                    self.tally.relists.add(1);
                    self.revision = 0;
                    continue;
                }
                Ok(Some(reply)) => {
                    self.tally.fail("watch", reply.code, || reply.excerpt());
                    if reply.wait_if_throttled().await {
                        continue;
                    }
                }
                Ok(None) => {}
                Err(error) => self.tally.fail("watch", 0, || format!("{error:#}")),
            }
            failures = if was_stable { 0 } else { failures + 1 };
            if failures > 0 {
                back_off(failures, 100, 30_000).await;
            }
        }
    }

    fn url(&self) -> String {
        let from = match (self.revision, self.start) {
            (0, Start::StreamingList) => {
                "sendInitialEvents=true&resourceVersionMatch=NotOlderThan".to_owned()
            }
            (revision, _) => format!("resourceVersion={revision}"),
        };
        let separator = if self.path.contains('?') { '&' } else { '?' };
        format!("{}{separator}watch=true&allowWatchBookmarks=true&{from}", self.path)
    }

    /// Reads one response to its end. Returns the server's error, if it sent one.
    async fn follow(&mut self) -> Result<Option<Reply>> {
        let verb = if let Handler::IgnoreFeed = self.handler { Verb::Feed } else { Verb::Get };
        let response = Box::pin(self.client.open(verb, &self.url(), "")).await?;
        if !response.status().is_success() {
            return Box::pin(Reply::read(response)).await.map(Some);
        }
        let is_feed =
            response.headers().get("content-type").is_some_and(|it| it == FEED_MEDIA_TYPE);
        let stream = response.into_body();
        if is_feed { self.read_frames(stream).await } else { self.read_lines(stream).await }
    }

    async fn read_frames(&mut self, mut stream: RecvStream) -> Result<Option<Reply>> {
        self.set_current(self.revision != 0);
        // The header of the current frame, and how much of its payload is still to come.
        let (mut header, mut unread) = (Vec::with_capacity(FRAME_HEADER_BYTES), 0);
        while let Some(mut chunk) = next_chunk(&mut stream).await? {
            self.tally.event_bytes.add(chunk.len());
            while !chunk.is_empty() {
                if header.len() < FRAME_HEADER_BYTES {
                    let length = chunk.len().min(FRAME_HEADER_BYTES - header.len());
                    header.extend_from_slice(&chunk.split_to(length));
                    if header.len() < FRAME_HEADER_BYTES {
                        break;
                    }
                    unread = (&header[..]).get_u32() as usize;
                }
                let length = chunk.len().min(unread);
                chunk.advance(length);
                unread -= length;
                if unread > 0 {
                    break;
                }
                self.tally.events.add(1);
                match header[FRAME_HEADER_BYTES - 1] {
                    FRAME_CHANGES | FRAME_SYNCED => {
                        self.revision = self.revision.max((&header[8..]).get_u64());
                        self.set_current(true);
                    }
                    FRAME_EXPIRED => return Ok(Some(Reply { code: GONE, body: Vec::new() })),
                    _ => {}
                }
                header.clear();
            }
        }
        Ok(None)
    }

    async fn read_lines(&mut self, mut stream: RecvStream) -> Result<Option<Reply>> {
        let mut is_listing = self.revision == 0 && self.start == Start::StreamingList;
        self.set_current(!is_listing);
        let mut partial = Vec::new();
        while let Some(chunk) = next_chunk(&mut stream).await? {
            self.tally.event_bytes.add(chunk.len());
            let mut from = 0;
            for end in memchr::memchr_iter(b'\n', &chunk) {
                let error = if partial.is_empty() {
                    self.handle(&chunk[from..end], &mut is_listing)
                } else {
                    partial.extend_from_slice(&chunk[from..end]);
                    self.handle(&std::mem::take(&mut partial), &mut is_listing)
                };
                if error.is_some() {
                    return Ok(error);
                }
                from = end + 1;
            }
            partial.extend_from_slice(&chunk[from..]);
        }
        Ok(None)
    }

    /// Handles one event. Returns it if it is an error.
    fn handle(&mut self, line: &[u8], is_listing: &mut bool) -> Option<Reply> {
        let change = match line.strip_prefix(br#"{"type":""#).and_then(<[u8]>::first) {
            Some(b'A') => Some(Change::Added),
            Some(b'M') => Some(Change::Modified),
            Some(b'D') => Some(Change::Deleted),
            Some(b'B') => None,
            _ => {
                let code = if scan::after(line, r#""code":410"#).is_some() { GONE } else { 500 };
                return Some(Reply { code, body: line.to_vec() });
            }
        };
        self.tally.events.add(1);
        if *is_listing && change.is_none() && scan::after(line, "initial-events-end").is_some() {
            *is_listing = false;
            self.set_current(true);
        }
        if !*is_listing {
            self.revision = self.revision.max(scan::resource_version(line).unwrap_or(0));
        }
        if let (Some(change), Handler::Call(handler)) = (change, &self.handler) {
            handler(change, line);
        }
        None
    }
}
