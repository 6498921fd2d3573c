//! Divides a tunnel into sessions, which are byte streams that the master opens.
//!
//! Each session carries one HTTP/2 connection with one request. An idle tunnel therefore has no HTTP/2
//! state, which takes about 50 KB. Sessions need no flow control, because HTTP/2 keeps reading while a stream
//! is stalled.
//!
//! A record is a kind (1 byte), a session ID (4) and the length of its payload (2), in big-endian order,
//! followed by the payload. Records of unknown kinds or sessions are ignored.

use std::collections::HashMap;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, ReadHalf, WriteHalf};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use super::{KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT};
use crate::interfaces::node::Connection;

const OPEN: u8 = 0;
const DATA: u8 = 1;
const CLOSE: u8 = 2;
const PING: u8 = 3;
const PONG: u8 = 4;

const SESSIONS_MAX: usize = 1000;
const PAYLOAD_BYTES_MAX: usize = 32 * 1024;
/// Sessions wait while this much is unsent.
const UNSENT_BYTES_MAX: usize = 64 * 1024;
/// The tunnel is not read while a session has this many unread records.
const UNREAD_RECORDS_MAX: usize = 16;
/// A node pings this much later than the master, so that normally only the master does.
const NODE_PING_DELAY: Duration = Duration::from_secs(5);

/// Starts to serve a session that the master has opened.
pub(super) type Accept<'a> = &'a (dyn Fn(Session) + Sync);

/// One end of a tunnel. It works while [`Sessions::run`] does.
#[derive(Default)]
pub(super) struct Sessions {
    state: Mutex<State>,
    has_unsent: Notify,
}

#[derive(Default)]
struct State {
    open: HashMap<u32, mpsc::Sender<Bytes>>,
    last_id: u32,
    unsent: Vec<u8>,
    /// The sessions that wait for room in `unsent`.
    blocked: Vec<Waker>,
    is_closed: bool,
}

impl State {
    fn append(&mut self, kind: u8, id: u32, payload: &[u8]) {
        self.unsent.put_u8(kind);
        self.unsent.put_u32(id);
        self.unsent.put_u16(payload.len() as u16);
        self.unsent.put_slice(payload);
    }

    fn take_unsent(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.blocked).into_iter().for_each(Waker::wake);
        std::mem::take(&mut self.unsent)
    }
}

struct CloseOnDrop<'a>(&'a Sessions);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.take_unsent();
        *state = State { is_closed: true, ..State::default() };
    }
}

impl Sessions {
    /// Opens a session on the master's end.
    pub(super) fn open(self: &Arc<Self>) -> io::Result<Session> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(io::Error::other("the tunnel is closed"));
        }
        if state.open.len() >= SESSIONS_MAX || state.unsent.len() >= 4 * UNSENT_BYTES_MAX {
            return Err(io::Error::other("too many open requests; retry later"));
        }

        let id = state.last_id.wrapping_add(1);
        state.last_id = id;
        // It is sent together with the session's first data.
        state.append(OPEN, id, &[]);
        Ok(self.add(&mut state, id))
    }

    fn add(self: &Arc<Self>, state: &mut State, id: u32) -> Session {
        let (sender, records) = mpsc::channel(UNREAD_RECORDS_MAX);
        state.open.insert(id, sender);
        Session { tunnel: self.clone(), id, records, unread: Bytes::new() }
    }

    /// Transfers records until the connection closes or stays silent. `accept` is `None` on the master.
    pub(super) async fn run(
        self: &Arc<Self>,
        connection: Connection,
        accept: Option<Accept<'_>>,
    ) -> io::Result<()> {
        let _close = CloseOnDrop(self);
        let (reader, writer) = tokio::io::split(connection);
        let end = tokio::select! {
            biased;
            end = self.receive(reader, accept) => end,
            end = self.send(writer) => end,
        };

        match end {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            end => end,
        }
    }

    async fn send(&self, mut writer: WriteHalf<Connection>) -> io::Result<()> {
        loop {
            self.has_unsent.notified().await;
            // A session's first frames come from several tasks, and should share one write.
            if !self.state.lock().open.is_empty() {
                tokio::task::yield_now().await;
            }

            let records = self.state.lock().take_unsent();
            writer.write_all(&records).await?;
            writer.flush().await?;
        }
    }

    /// Sends a PING or PONG, unless enough other records are on their way.
    fn send_keep_alive(&self, kind: u8) {
        let mut state = self.state.lock();
        if state.unsent.len() < UNSENT_BYTES_MAX {
            state.append(kind, 0, &[]);
        }
        self.has_unsent.notify_one();
    }

    async fn receive(
        self: &Arc<Self>,
        mut reader: ReadHalf<Connection>,
        accept: Option<Accept<'_>>,
    ) -> io::Result<()> {
        let delay = if accept.is_some() { NODE_PING_DELAY } else { Duration::ZERO };
        let silent = |_| io::Error::new(io::ErrorKind::TimedOut, "no answer to a ping");
        loop {
            let mut record = pin!(self.receive_record(&mut reader, accept));
            if let Ok(result) = timeout(KEEP_ALIVE_INTERVAL + delay, &mut record).await {
                result?;
                continue;
            }

            self.send_keep_alive(PING);
            timeout(KEEP_ALIVE_TIMEOUT - delay, record).await.map_err(silent)??;
        }
    }

    async fn receive_record(
        self: &Arc<Self>,
        reader: &mut ReadHalf<Connection>,
        accept: Option<Accept<'_>>,
    ) -> io::Result<()> {
        let mut header = [0; 7];
        reader.read_exact(&mut header).await?;
        let [kind, id @ .., high, low] = header;
        let id = u32::from_be_bytes(id);
        let length = u16::from_be_bytes([high, low]);

        let mut payload = vec![0; length.into()];
        reader.read_exact(&mut payload).await?;

        match (kind, accept) {
            (OPEN, Some(accept)) => {
                let session = self.add(&mut self.state.lock(), id);
                if self.state.lock().open.len() <= SESSIONS_MAX {
                    accept(session);
                }
            }
            (DATA, _) if length > 0 => {
                let session = self.state.lock().open.get(&id).cloned();
                if let Some(session) = session {
                    // This fails if the session was dropped meanwhile.
                    let _ = session.send(payload.into()).await;
                }
            }
            (CLOSE, _) => drop(self.state.lock().open.remove(&id)),
            (PING, _) => self.send_keep_alive(PONG),
            _ => {}
        }
        Ok(())
    }
}

/// A byte stream. Dropping it closes both directions.
pub(super) struct Session {
    tunnel: Arc<Sessions>,
    id: u32,
    records: mpsc::Receiver<Bytes>,
    unread: Bytes,
}

impl AsyncRead for Session {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            self.unread = ready!(self.records.poll_recv(context)).unwrap_or_default();
        }
        let length = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Session {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.tunnel.state.lock();
        // An error would keep the caller from reading what it has already received.
        if !state.open.contains_key(&self.id) {
            return Poll::Ready(Ok(bytes.len()));
        }

        if state.unsent.len() >= UNSENT_BYTES_MAX {
            if !state.blocked.iter().any(|waker| waker.will_wake(context.waker())) {
                state.blocked.push(context.waker().clone());
            }
            return Poll::Pending;
        }

        let length = bytes.len().min(PAYLOAD_BYTES_MAX);
        state.append(DATA, self.id, &bytes[..length]);
        self.tunnel.has_unsent.notify_one();
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let mut state = self.tunnel.state.lock();
        if state.open.remove(&self.id).is_some() {
            state.append(CLOSE, self.id, &[]);
            self.tunnel.has_unsent.notify_one();
        }

        if state.open.is_empty() {
            state.open = HashMap::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_silent_tunnel_is_closed() {
        let (master, node) = (Arc::<Sessions>::default(), Arc::<Sessions>::default());
        let (near, far) = tokio::io::duplex(64);
        let mut master_end = pin!(master.run(Box::new(near), None));
        let mut node_end = pin!(node.run(Box::new(far), Some(&drop)));
        let both = futures::future::select(&mut master_end, &mut node_end);
        assert!(timeout(Duration::from_secs(101), both).await.is_err());

        let (mut session, start) = (master.open().unwrap(), Instant::now());
        assert_eq!(master_end.await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(start.elapsed() <= KEEP_ALIVE_INTERVAL + KEEP_ALIVE_TIMEOUT);
        assert_eq!(session.read(&mut [0]).await.unwrap(), 0);
        assert!(master.open().is_err());
    }

    #[test]
    fn the_number_of_sessions_is_limited() {
        let master = Arc::<Sessions>::default();
        let mut open: Vec<_> = std::iter::from_fn(|| master.open().ok()).collect();
        assert_eq!(open.len(), SESSIONS_MAX);
        open.pop();
        assert!(master.open().is_ok());
    }
}
