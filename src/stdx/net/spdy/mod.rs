//! SPDY/3.1 client and server connections, which multiplex streams over an upgraded connection.
//!
//! Kubernetes clients still use SPDY for exec, attach and port-forward, but almost nothing else does, so
//! it is implemented here. Like those clients, it relies on TCP flow control: an unread stream fills its
//! queue and then blocks the whole connection. Pings detect a dead peer, so that this cannot last
//! forever.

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

use frame::{CHUNK_BYTES_MAX, Frame, FrameReader, FrameWriter, Reset};
pub use headers::Headers;

/// Maximum number of open streams per connection. Further streams are refused.
const STREAMS_MAX: usize = 1024;
/// Maximum number of incoming streams waiting to be accepted. Reading blocks when it is reached.
const INCOMING_STREAMS_MAX: usize = 16;
/// Maximum number of unread chunks per stream. Reading blocks when it is reached.
const UNREAD_CHUNKS_MAX: usize = 8;
/// Maximum number of unsent chunks per connection. Senders wait when it is reached.
const UNSENT_CHUNKS_MAX: usize = 32;
/// Interval between pings. Writing one fails if the peer is gone.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait for the peer to close after our last frame. Its data is read and discarded meanwhile,
/// because closing a socket with unread data resets it and can lose our last frames.
pub(crate) const LINGER: Duration = Duration::from_secs(5);

/// The role of this end of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The client, which opens streams with odd IDs.
    Client,
    /// The server, which opens streams with even IDs.
    Server,
}

impl Side {
    const fn first_stream_id(self) -> u32 {
        match self {
            Self::Client => 1,
            Self::Server => 2,
        }
    }
}

type Outgoing = (Frame, Option<OwnedSemaphorePermit>);

/// The connection's state for one stream.
struct StreamState {
    /// The queue of received data for the stream's reader; `None` once the peer has sent FIN.
    unread: Option<mpsc::Sender<Bytes>>,
    /// Whether we have sent FIN.
    finished: bool,
    closed: CancellationToken,
}

/// State shared by a connection and its streams.
struct SharedConnectionState {
    streams: Mutex<HashMap<u32, StreamState>>,
    /// One permit per chunk that may be queued for sending.
    send_permits: Arc<Semaphore>,
    ended: CancellationToken,
}

impl SharedConnectionState {
    /// Records a FIN from one side, and removes the stream once both sides have sent one.
    fn record_fin(&self, id: u32, by_peer: bool) {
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

    fn reset_stream(&self, id: u32) {
        if let Some(entry) = self.streams.lock().remove(&id) {
            entry.closed.cancel();
        }
    }
}

/// Resets all streams when the connection ends or its future is dropped.
struct ResetStreamsOnDrop(Arc<SharedConnectionState>);

impl ResetStreamsOnDrop {
    /// Resets all streams. Data that was already received can still be read.
    fn reset_all_streams(&self) {
        self.0.ended.cancel();
        self.0.send_permits.close();
        self.0.streams.lock().drain().for_each(|(_, entry)| entry.closed.cancel());
    }
}

impl Drop for ResetStreamsOnDrop {
    fn drop(&mut self) {
        self.reset_all_streams();
    }
}

fn closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the SPDY stream is closed")
}

/// The sending half of a stream. Dropping it before [`finish`](Self::finish) resets the stream.
pub struct Sender {
    id: u32,
    queue: mpsc::UnboundedSender<Outgoing>,
    shared: Arc<SharedConnectionState>,
    closed: CancellationToken,
    finished: bool,
}

impl Sender {
    /// Sends data, waiting if the connection's send queue is full.
    pub async fn send(&self, mut bytes: Bytes) -> io::Result<()> {
        while !bytes.is_empty() {
            if self.closed.is_cancelled() || self.finished {
                return Err(closed_error());
            }
            let chunk = bytes.split_to(bytes.len().min(CHUNK_BYTES_MAX));
            let permit = self
                .shared
                .send_permits
                .clone()
                .acquire_owned()
                .await
                .map_err(|_| closed_error())?;
            let frame = Frame::Data { id: self.id, fin: false, bytes: chunk };
            self.queue.send((frame, Some(permit))).map_err(|_| closed_error())?;
        }
        Ok(())
    }

    /// Half-closes the stream by sending FIN. The peer can still send.
    pub fn finish(&mut self) {
        if !std::mem::replace(&mut self.finished, true) {
            self.queue
                .send((Frame::Data { id: self.id, fin: true, bytes: Bytes::new() }, None))
                .ok();
            self.shared.record_fin(self.id, false);
        }
    }

    /// Resets the stream, discarding further data from the peer. Also works after
    /// [`finish`](Self::finish).
    pub fn reset(mut self) {
        // A stream that both sides have finished needs no reset.
        let is_open = self.shared.streams.lock().contains_key(&self.id);
        if is_open {
            self.send_reset(Reset::Cancel);
        }
    }

    /// Completes when the stream is reset or the connection closes.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        self.closed.clone().cancelled_owned()
    }

    fn send_reset(&mut self, status: Reset) {
        self.finished = true;
        self.queue.send((Frame::RstStream { id: self.id, status: status as u32 }, None)).ok();
        self.shared.reset_stream(self.id);
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        if !self.finished && !self.closed.is_cancelled() {
            self.send_reset(Reset::Cancel);
        }
    }
}

/// A bidirectional stream.
pub struct Stream {
    /// The stream ID.
    pub id: u32,
    /// The headers of the SYN_STREAM frame, with lower-case names.
    pub headers: Headers,
    /// Data from the peer. It ends on FIN or reset.
    pub receiver: mpsc::Receiver<Bytes>,
    /// The sending half.
    pub sender: Sender,
}

impl Stream {
    /// Returns the value of a header, or "" if it is missing.
    pub fn header(&self, name: &str) -> &str {
        let mut found = self.headers.iter().filter(|(own, _)| own.eq_ignore_ascii_case(name));
        found.next().map_or("", |(_, value)| value)
    }

    /// Accepts an incoming stream. The peer waits for this before it sends data.
    pub async fn accept(&self) -> io::Result<()> {
        let permit = self
            .sender
            .shared
            .send_permits
            .clone()
            .acquire_owned()
            .await
            .map_err(|_| closed_error())?;
        let frame = Frame::SynReply { id: self.id, fin: false };
        self.sender.queue.send((frame, Some(permit))).map_err(|_| closed_error())
    }

    /// Rejects an incoming stream with `REFUSED_STREAM`.
    pub(crate) fn refuse(mut self) {
        self.sender.send_reset(Reset::Refused);
    }
}

/// A handle to a connection, which closes gracefully once it and all its streams are dropped.
pub struct Connection {
    queue: mpsc::UnboundedSender<Outgoing>,
    incoming: mpsc::Receiver<Stream>,
    shared: Arc<SharedConnectionState>,
    next: u32,
}

impl Connection {
    /// Returns the next incoming stream, or `None` when the connection has closed.
    pub async fn next(&mut self) -> Option<Stream> {
        tokio::select! {
            biased;
            stream = self.incoming.recv() => stream,
            () = self.shared.ended.cancelled() => None,
        }
    }

    /// Opens a stream.
    pub async fn open(&mut self, headers: Headers) -> io::Result<Stream> {
        let permit =
            self.shared.send_permits.clone().acquire_owned().await.map_err(|_| closed_error())?;

        let id = self.next;
        self.next += 2;
        let stream = new_stream(&self.shared, &self.queue, id, headers);
        let frame = Frame::SynStream { id, fin: false, headers: stream.headers.clone() };
        self.queue.send((frame, Some(permit))).map_err(|_| closed_error())?;
        Ok(stream)
    }
}

fn new_stream(
    shared: &Arc<SharedConnectionState>,
    queue: &mpsc::UnboundedSender<Outgoing>,
    id: u32,
    headers: Headers,
) -> Stream {
    let (unread, receiver) = mpsc::channel(UNREAD_CHUNKS_MAX);
    let closed = CancellationToken::new();
    let entry = StreamState { unread: Some(unread), finished: false, closed: closed.clone() };
    shared.streams.lock().insert(id, entry);

    let sender =
        Sender { id, queue: queue.clone(), shared: shared.clone(), closed, finished: false };
    Stream { id, headers, receiver, sender }
}

/// Runs a SPDY connection over `reader` and `writer` for as long as the session future `work` runs, then
/// flushes and closes the connection.
///
/// If the peer closes the connection first, a server drops `work` and returns `None`. A client lets
/// `work` consume the data already received, so `work` must finish once its streams end and
/// [`Connection::next`] returns `None`.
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
    let drain = match side {
        Side::Client => Drain::Yes,
        Side::Server => Drain::No,
    };
    run_connection(reader, writer, side, drain, work).await
}

/// Whether a session goes on after the peer has closed the connection, to consume what was received.
#[derive(Clone, Copy)]
pub(crate) enum Drain {
    Yes,
    No,
}

/// Like [`run`], with a choice of what happens when the peer closes first.
pub(crate) async fn run_connection<T, F: Future<Output = T>>(
    reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin,
    side: Side,
    drain: Drain,
    work: impl FnOnce(Connection) -> F,
) -> Option<T> {
    // The queue is bounded indirectly: data and replies need a send permit, and each stream adds at most
    // two more frames (FIN and RST_STREAM).
    let (queue, outgoing) = mpsc::unbounded_channel();
    let (incoming_sender, incoming) = mpsc::channel(INCOMING_STREAMS_MAX);
    let send_permits = Arc::new(Semaphore::new(UNSENT_CHUNKS_MAX));
    let ended = CancellationToken::new();
    let shared = Arc::new(SharedConnectionState { streams: Mutex::default(), send_permits, ended });
    let weak = queue.downgrade();
    let connection =
        Connection { queue, incoming, shared: shared.clone(), next: side.first_stream_id() };

    let guard = ResetStreamsOnDrop(shared.clone());
    let mut read = pin!(read_loop(FrameReader::new(reader), weak, incoming_sender, &shared, side));
    let mut write = pin!(write_loop(FrameWriter::new(writer), outgoing, side));

    let result = {
        let mut work = pin!(work(connection));
        tokio::select! {
            result = &mut work => result,
            end = async { tokio::select! { end = &mut read => end, end = &mut write => end } } => {
                tracing::debug!(result = ?end, "SPDY connection closed by peer");
                guard.reset_all_streams();
                return match drain {
                    Drain::Yes => Some(work.await),
                    Drain::No => None,
                };
            }
        }
    };

    // Keep reading, because a peer that is blocked on writing may not read our data.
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

/// Dispatches incoming frames until the peer closes the connection.
async fn read_loop<R: AsyncRead + Unpin>(
    mut frames: FrameReader<R>,
    queue: mpsc::WeakUnboundedSender<Outgoing>,
    incoming_sender: mpsc::Sender<Stream>,
    shared: &Arc<SharedConnectionState>,
    side: Side,
) -> io::Result<()> {
    let mut last_id = 0;
    while let Some(frame) = frames.next().await? {
        match frame {
            Frame::SynStream { id, fin, headers } => {
                let from_peer = id % 2 != side.first_stream_id() % 2;
                let full = shared.streams.lock().len() >= STREAMS_MAX;
                // Ignore new streams once our side has closed.
                let Some(queue) = queue.upgrade() else { continue };

                if !from_peer || id <= last_id || full {
                    let status = if full { Reset::Refused } else { Reset::ProtocolError };
                    let Ok(permit) = shared.send_permits.clone().acquire_owned().await else {
                        continue;
                    };
                    queue.send((Frame::RstStream { id, status: status as u32 }, Some(permit))).ok();
                    continue;
                }

                last_id = id;
                let stream = new_stream(shared, &queue, id, headers);
                drop(queue);
                if fin {
                    shared.record_fin(id, true);
                }
                incoming_sender.send(stream).await.ok();
            }
            Frame::SynReply { id, fin } => {
                if fin {
                    shared.record_fin(id, true);
                }
            }
            Frame::Data { id, fin, bytes } => {
                let unread = shared.streams.lock().get(&id).and_then(|entry| entry.unread.clone());
                // Discard the data if the receiver was dropped.
                if let Some(unread) = unread
                    && !bytes.is_empty()
                {
                    unread.send(bytes).await.ok();
                }
                if fin {
                    shared.record_fin(id, true);
                }
            }
            Frame::RstStream { id, .. } => shared.reset_stream(id),
            Frame::Ping { id } if id % 2 != side.first_stream_id() % 2 => {
                let Ok(permit) = shared.send_permits.clone().acquire_owned().await else {
                    continue;
                };
                if let Some(queue) = queue.upgrade() {
                    queue.send((Frame::Ping { id }, Some(permit))).ok();
                }
            }
            Frame::Ping { .. } => {}
            Frame::GoAway => return Ok(()),
        }
    }
    Ok(())
}

/// Writes queued frames and pings until all senders are dropped.
async fn write_loop<W: AsyncWrite + Unpin>(
    mut frames: FrameWriter<W>,
    mut outgoing: mpsc::UnboundedReceiver<Outgoing>,
    side: Side,
) -> io::Result<()> {
    let mut ping = side.first_stream_id();
    let start = tokio::time::Instant::now() + PING_INTERVAL;
    let mut interval = tokio::time::interval_at(start, PING_INTERVAL);

    loop {
        let next = tokio::select! {
            next = outgoing.recv() => next,
            _ = interval.tick() => {
                ping = ping.wrapping_add(2);
                Some((Frame::Ping { id: ping }, None))
            }
        };
        let Some((frame, permit)) = next else { break };

        frames.write(&frame).await?;
        drop(permit);
        // Frames that are already queued share one flush.
        while let Ok((frame, _permit)) = outgoing.try_recv() {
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
