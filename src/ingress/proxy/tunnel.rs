//! Copies bytes in both directions after a 101 response, as for a WebSocket.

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
        let mut upstream = Direction::new(from_client);
        let mut downstream = Direction::new(std::mem::take(&mut self.from_backend));
        let mut timer = pin!(sleep(self.idle_timeout));

        let _: io::Result<()> = poll_fn(|context| {
            let before = (upstream.bytes, downstream.bytes);
            let sent = upstream.poll_copy(&mut client, &mut self.backend, context);
            let received = downstream.poll_copy(&mut self.backend, &mut client, context);
            self.record.response_bytes = downstream.bytes;
            if sent?.is_ready() & received?.is_ready() {
                return Poll::Ready(Ok(()));
            }

            if before != (upstream.bytes, downstream.bytes) {
                timer.as_mut().reset(Instant::now() + self.idle_timeout);
            }
            timer.as_mut().poll(context).map(Ok)
        })
        .await;
    }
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
