//! Copies bytes in both directions: for a stream, or after a 101 response as for a WebSocket.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, sleep};

use super::response::RequestRecord;
use super::transport::Transport;

pub(super) struct Tunnel {
    pub backend: Transport,
    /// What the backend sent after its response head.
    pub from_backend: Bytes,
    /// The tunnel is closed when neither side has sent anything for this long.
    pub idle_timeout: Duration,
    pub record: RequestRecord,
}

impl Tunnel {
    /// Runs until both sides have closed. `from_client` is what the client sent after its request head.
    pub(super) async fn run(mut self: Box<Self>, mut client: Transport, from_client: Bytes) {
        let Self { backend, from_backend, idle_timeout, record } = &mut *self;
        let client = Side { transport: &mut client, received: from_client };
        let backend = Side { transport: backend, received: std::mem::take(from_backend) };

        let count = |copied: Copied| record.response_bytes += copied.to_client;
        let _ = copy_both_ways(client, backend, *idle_timeout, count).await;
    }
}

/// One of the two connections, and what has already been read from it.
pub(super) struct Side<'a> {
    pub transport: &'a mut Transport,
    pub received: Bytes,
}

/// Numbers of bytes.
#[derive(Clone, Copy)]
pub(super) struct Copied {
    pub to_backend: u64,
    pub to_client: u64,
}

/// Copies until both sides have closed, one fails, or neither has sent anything for `idle_timeout`. Each
/// call of `count` gets the bytes since the previous one.
pub(super) async fn copy_both_ways(
    client: Side<'_>,
    backend: Side<'_>,
    idle_timeout: Duration,
    mut count: impl FnMut(Copied),
) -> io::Result<()> {
    let mut upstream = Direction::new(client.received);
    let mut downstream = Direction::new(backend.received);
    let client = client.transport;
    let backend = backend.transport;
    let mut timer = pin!(sleep(idle_timeout));

    poll_fn(|context| {
        let sent = upstream.poll_copy(client, backend, context);
        let received = downstream.poll_copy(backend, client, context);

        let to_backend = std::mem::take(&mut upstream.bytes);
        let to_client = std::mem::take(&mut downstream.bytes);
        if to_backend > 0 || to_client > 0 {
            count(Copied { to_backend, to_client });
            timer.as_mut().reset(Instant::now() + idle_timeout);
        }

        if sent?.is_ready() & received?.is_ready() {
            return Poll::Ready(Ok(()));
        }
        timer.as_mut().poll(context).map(Ok)
    })
    .await
}

struct Direction {
    unsent: Bytes,
    bytes: u64,
    is_source_closed: bool,
    is_finished: bool,
}

impl Direction {
    fn new(unsent: Bytes) -> Self {
        Self { unsent, bytes: 0, is_source_closed: false, is_finished: false }
    }

    fn poll_copy(
        &mut self,
        source: &mut Transport,
        destination: &mut Transport,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.is_finished {
            while !self.unsent.is_empty() {
                let written = ready!(destination.poll_write_some(context, &self.unsent))?;
                self.unsent.advance(written);
                self.bytes += written as u64;
            }

            // An idle tunnel must not keep the last buffer.
            self.unsent = Bytes::new();
            ready!(Pin::new(&mut *destination).poll_flush(context))?;

            if self.is_source_closed {
                ready!(Pin::new(&mut *destination).poll_shutdown(context))?;
                self.is_finished = true;
            } else {
                self.unsent = ready!(source.poll_read_bytes(context))?;
                self.is_source_closed = self.unsent.is_empty();
            }
        }
        Poll::Ready(Ok(()))
    }
}
