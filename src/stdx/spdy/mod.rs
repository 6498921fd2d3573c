//! SPDY/3.1 connections: many streams over one upgraded connection, from either side.
//!
//! Why our own: Kubernetes' clients speak it for exec, attach and port-forward, and nothing else
//! does any more. As theirs do, we leave flow control to the connection below: a stream that nobody
//! reads fills its queue and then stops the connection. A gone peer is found by pings, so that
//! this never lasts.

mod frame;
mod headers;

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use frame::{Frame, FrameReader, FrameWriter, PIECE_BYTES_MAX, Reset};
pub use headers::Headers;

/// Open streams of a connection; more are refused.
const STREAMS_MAX: usize = 1024;
/// New streams that nobody has looked at yet; more stop the connection.
const OFFERED_MAX: usize = 16;
/// Pieces of a stream that nobody has read yet; more stop the connection.
const UNREAD_PIECES_MAX: usize = 8;
/// Pieces of all streams that are not sent yet; more stop the senders.
const UNSENT_PIECES_MAX: usize = 32;
/// How often the peer is asked for a sign of life: a gone one fails the write.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long a peer may take to close after our last word. What it still sends is read and dropped:
/// a socket closed over unread bytes would take our last word with it.
pub const LINGER: Duration = Duration::from_secs(5);

/// Which end of the connection we are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Our streams have odd numbers.
    Client,
    /// Our streams have even numbers.
    Server,
}

impl Side {
    const fn first(self) -> u32 {
        match self {
            Self::Client => 1,
            Self::Server => 2,
        }
    }
}

type Outgoing = (Frame, Option<OwnedSemaphorePermit>);

/// A stream as the connection knows it.
struct Entry {
    /// `None` when the peer has finished.
    unread: Option<mpsc::Sender<Bytes>>,
    /// We have finished.
    finished: bool,
    cut: CancellationToken,
}

/// What the connection and its streams share.
struct Shared {
    streams: Mutex<HashMap<u32, Entry>>,
    /// Room for pieces that are not sent yet.
    room: Arc<Semaphore>,
    ended: CancellationToken,
}

impl Shared {
    /// One side has finished a stream; when both have, it is forgotten.
    fn finish(&self, id: u32, by_peer: bool) {
        let mut streams = self.streams.lock();
        let Some(entry) = streams.get_mut(&id) else { return };
        if by_peer {
            entry.unread = None;
        } else {
            entry.finished = true;
        }
        if entry.finished && entry.unread.is_none() {
            streams.remove(&id);
        }
    }

    fn cut(&self, id: u32) {
        if let Some(entry) = self.streams.lock().remove(&id) {
            entry.cut.cancel();
        }
    }
}

/// Ends all streams with the connection, also when its future is dropped.
struct Guard(Arc<Shared>);

impl Guard {
    /// What has arrived can still be read.
    fn end(&self) {
        self.0.ended.cancel();
        self.0.room.close();
        self.0.streams.lock().drain().for_each(|(_, entry)| entry.cut.cancel());
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.end();
    }
}

fn gone() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the SPDY stream is closed")
}

/// What a stream sends. Dropped before [`finish`](Self::finish), it cuts the stream off.
pub struct Sender {
    id: u32,
    queue: mpsc::UnboundedSender<Outgoing>,
    shared: Arc<Shared>,
    cut: CancellationToken,
    finished: bool,
}

impl Sender {
    /// Sends bytes; waits while the peer is slow.
    pub async fn send(&self, mut bytes: Bytes) -> io::Result<()> {
        while !bytes.is_empty() {
            if self.cut.is_cancelled() || self.finished {
                return Err(gone());
            }
            let piece = bytes.split_to(bytes.len().min(PIECE_BYTES_MAX));
            let room = self.shared.room.clone().acquire_owned().await.map_err(|_| gone())?;
            let frame = Frame::Data { id: self.id, fin: false, bytes: piece };
            self.queue.send((frame, Some(room))).map_err(|_| gone())?;
        }
        Ok(())
    }

    /// Says that nothing follows. The peer may go on.
    pub fn finish(&mut self) {
        if !std::mem::replace(&mut self.finished, true) {
            self.queue
                .send((Frame::Data { id: self.id, fin: true, bytes: Bytes::new() }, None))
                .ok();
            self.shared.finish(self.id, false);
        }
    }

    /// Cuts the stream off, also after [`finish`](Self::finish): what the peer still sends is not wanted.
    pub fn reset(mut self) {
        // When both sides have finished there is nothing to cut.
        let is_open = self.shared.streams.lock().contains_key(&self.id);
        if is_open {
            self.cut(Reset::Cancel);
        }
    }

    /// Returns when the peer, or the end of the connection, has cut the stream off.
    pub fn cut_off(&self) -> impl Future<Output = ()> + Send + use<> {
        self.cut.clone().cancelled_owned()
    }

    fn cut(&mut self, why: Reset) {
        self.finished = true;
        self.queue.send((Frame::Cut { id: self.id, why: why as u32 }, None)).ok();
        self.shared.cut(self.id);
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        if !self.finished && !self.cut.is_cancelled() {
            self.cut(Reset::Cancel);
        }
    }
}

/// A stream.
pub struct Stream {
    /// Its number.
    pub id: u32,
    /// What its opener said of it; names are in lower case.
    pub headers: Headers,
    /// What the peer sends; ends when the peer has finished or the stream is cut off.
    pub receiver: mpsc::Receiver<Bytes>,
    /// What we send.
    pub sender: Sender,
}

impl Stream {
    /// The value of a header, or "".
    pub fn header(&self, name: &str) -> &str {
        let mut found = self.headers.iter().filter(|(own, _)| own.eq_ignore_ascii_case(name));
        found.next().map_or("", |(_, value)| value)
    }

    /// Takes a stream that the peer has opened; it sends nothing before.
    pub async fn accept(&self) -> io::Result<()> {
        let room = self.sender.shared.room.clone().acquire_owned().await.map_err(|_| gone())?;
        let frame = Frame::Reply { id: self.id, fin: false };
        self.sender.queue.send((frame, Some(room))).map_err(|_| gone())
    }

    /// Sends a stream back that the peer has opened.
    pub fn refuse(mut self) {
        self.sender.cut(Reset::Refused);
    }
}

/// Our end of a connection. It ends in order when this and all streams are dropped.
pub struct Connection {
    queue: mpsc::UnboundedSender<Outgoing>,
    offered: mpsc::Receiver<Stream>,
    shared: Arc<Shared>,
    next: u32,
}

impl Connection {
    /// The next stream that the peer opens; `None` when there will be none.
    pub async fn next(&mut self) -> Option<Stream> {
        tokio::select! {
            biased;
            stream = self.offered.recv() => stream,
            () = self.shared.ended.cancelled() => None,
        }
    }

    /// Opens a stream.
    pub async fn open(&mut self, headers: Headers) -> io::Result<Stream> {
        let room = self.shared.room.clone().acquire_owned().await.map_err(|_| gone())?;
        let id = self.next;
        self.next += 2;
        let stream = stream(&self.shared, &self.queue, id, headers);
        let frame = Frame::Open { id, fin: false, headers: stream.headers.clone() };
        self.queue.send((frame, Some(room))).map_err(|_| gone())?;
        Ok(stream)
    }
}

fn stream(
    shared: &Arc<Shared>,
    queue: &mpsc::UnboundedSender<Outgoing>,
    id: u32,
    headers: Headers,
) -> Stream {
    let (unread, receiver) = mpsc::channel(UNREAD_PIECES_MAX);
    let cut = CancellationToken::new();
    let entry = Entry { unread: Some(unread), finished: false, cut: cut.clone() };
    shared.streams.lock().insert(id, entry);
    let sender = Sender { id, queue: queue.clone(), shared: shared.clone(), cut, finished: false };
    Stream { id, headers, receiver, sender }
}

/// Speaks SPDY over `reader` and `writer` while `work` runs, and sends the rest when it has ended.
///
/// When the peer ends the connection first, a server's work is dropped and the result is `None`:
/// nobody is left to serve. A client's work goes on with what has arrived; it must end when its
/// streams have, and [`Connection::next`] says that there will be no more.
pub async fn run<R, W, T, F>(
    reader: R,
    writer: W,
    side: Side,
    work: impl FnOnce(Connection) -> F,
) -> Option<T>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
    F: Future<Output = T>,
{
    // Without a bound of its own: pieces of data and answers need room first, and a stream has
    // two more frames at most, its end and a cut.
    let (queue, outgoing) = mpsc::unbounded_channel();
    let (offer, offered) = mpsc::channel(OFFERED_MAX);
    let room = Arc::new(Semaphore::new(UNSENT_PIECES_MAX));
    let ended = CancellationToken::new();
    let shared = Arc::new(Shared { streams: Mutex::default(), room, ended });
    let weak = queue.downgrade();
    let connection = Connection { queue, offered, shared: shared.clone(), next: side.first() };
    let guard = Guard(shared.clone());
    let mut read = pin!(read(FrameReader::new(reader), weak, offer, &shared, side));
    let mut write = pin!(write(FrameWriter::new(writer), outgoing, side));
    let result = {
        let mut work = pin!(work(connection));
        tokio::select! {
            result = &mut work => result,
            end = async { tokio::select! { end = &mut read => end, end = &mut write => end } } => {
                tracing::debug!("SPDY connection ended by its peer: {end:?}");
                guard.end();
                return match side {
                    Side::Client => Some(work.await),
                    Side::Server => None,
                };
            }
        }
    };
    // Reading goes on: a peer that cannot get rid of its bytes may not take ours.
    let sent = tokio::select! {
        _ = &mut read => false,
        end = &mut write => end.is_ok(),
    };
    if sent {
        tokio::time::timeout(LINGER, read).await.ok();
    }
    drop(guard);
    Some(result)
}

/// Hands frames out until the peer ends the connection.
async fn read<R: AsyncRead + Unpin>(
    mut frames: FrameReader<R>,
    queue: mpsc::WeakUnboundedSender<Outgoing>,
    offer: mpsc::Sender<Stream>,
    shared: &Arc<Shared>,
    side: Side,
) -> io::Result<()> {
    let mut newest = 0;
    while let Some(frame) = frames.next().await? {
        match frame {
            Frame::Open { id, fin, headers } => {
                let foreign = id % 2 != side.first() % 2;
                let full = shared.streams.lock().len() >= STREAMS_MAX;
                // After our last word nothing is taken any more.
                let Some(queue) = queue.upgrade() else { continue };
                if !foreign || id <= newest || full {
                    let why = if full { Reset::Refused } else { Reset::ProtocolError };
                    let Ok(room) = shared.room.clone().acquire_owned().await else { continue };
                    queue.send((Frame::Cut { id, why: why as u32 }, Some(room))).ok();
                    continue;
                }
                newest = id;
                let stream = stream(shared, &queue, id, headers);
                drop(queue);
                if fin {
                    shared.finish(id, true);
                }
                offer.send(stream).await.ok();
            }
            Frame::Reply { id, fin } => {
                if fin {
                    shared.finish(id, true);
                }
            }
            Frame::Data { id, fin, bytes } => {
                let unread = shared.streams.lock().get(&id).and_then(|entry| entry.unread.clone());
                // Who reads no more has no use for it.
                if let Some(unread) = unread
                    && !bytes.is_empty()
                {
                    unread.send(bytes).await.ok();
                }
                if fin {
                    shared.finish(id, true);
                }
            }
            Frame::Cut { id, .. } => shared.cut(id),
            Frame::Ping { id } if id % 2 != side.first() % 2 => {
                let Ok(room) = shared.room.clone().acquire_owned().await else { continue };
                if let Some(queue) = queue.upgrade() {
                    queue.send((Frame::Ping { id }, Some(room))).ok();
                }
            }
            Frame::Ping { .. } => {}
            Frame::GoAway => return Ok(()),
        }
    }
    Ok(())
}

/// Sends frames until nobody is left who could make one.
async fn write<W: AsyncWrite + Unpin>(
    mut frames: FrameWriter<W>,
    mut outgoing: mpsc::UnboundedReceiver<Outgoing>,
    side: Side,
) -> io::Result<()> {
    let mut ping = side.first();
    let first = tokio::time::Instant::now() + PING_INTERVAL;
    let mut interval = tokio::time::interval_at(first, PING_INTERVAL);
    loop {
        let next = tokio::select! {
            next = outgoing.recv() => next,
            _ = interval.tick() => {
                ping = ping.wrapping_add(2);
                Some((Frame::Ping { id: ping }, None))
            }
        };
        let Some((frame, room)) = next else { break };
        frames.write(&frame).await?;
        drop(room);
        while let Ok((frame, _room)) = outgoing.try_recv() {
            frames.write(&frame).await?;
        }
        frames.flush().await?;
    }
    frames.write(&Frame::GoAway).await?;
    frames.shutdown().await
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;
