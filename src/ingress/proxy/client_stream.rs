//! The stream below hyper or h2. It times out clients that are idle, send a head slowly, or do not read.
//!
//! One coarse timer per connection does this, so an ordinary request sets no timer for its client.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::CancellationToken;

use super::batch_delay::BatchDelay;
use super::connection::Client;
use super::framing::RequestScanner;
use super::transport::Transport;
use super::wake_filter::WakeFilter;

/// How long a client may take to send the head of a request.
pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(25);
/// After this many checks in which nothing was written and no request waited for a backend, the connection
/// is closed. That is at least nginx's 75 s, and above the 60 s that cloud load balancers keep connections.
const IDLE_CHECKS_MAX: u8 = 4;
/// How much HTTP/2 output is collected before it must be written.
const BATCH_BYTES_MAX: usize = 32 * 1024;
/// Enough for several small responses. A batch of this size does not wait for more.
const BATCH_CAPACITY: usize = 12 * 1024;

pub(super) struct ClientStream {
    pub transport: Transport,
    /// A byte that arrived while a request was waiting, and that hyper has not read yet.
    pub read_ahead: Option<u8>,
    client: Arc<Client>,
    /// Cancelling it closes the connection gracefully.
    stop: CancellationToken,
    /// `None` for HTTP/2.
    scanner: Option<RequestScanner>,
    /// Runs while a head is incomplete.
    head_timer: Option<Pin<Box<Sleep>>>,
    idle_timer: Pin<Box<Sleep>>,
    idle_filter: WakeFilter,
    idle_checks: u8,
    /// HTTP/2 frames that are written before the next read. h2 flushes after each DATA frame, which would
    /// cost a TLS record and a system call per response.
    batch: Vec<u8>,
    batch_delay: BatchDelay,
    /// Whether the last HTTP/2 read was pending, so that TLS holds no input.
    is_drained: bool,
}

impl ClientStream {
    pub(super) fn new(
        transport: Transport,
        client: Arc<Client>,
        is_http2: bool,
        stop: CancellationToken,
    ) -> Self {
        let scanner = (!is_http2).then(RequestScanner::default);
        let idle_timer = Box::pin(sleep(IDLE_CHECK_INTERVAL));
        Self {
            transport,
            read_ahead: None,
            client,
            stop,
            scanner,
            head_timer: None,
            idle_timer,
            idle_filter: WakeFilter::default(),
            idle_checks: 0,
            batch: Vec::new(),
            batch_delay: BatchDelay::default(),
            is_drained: false,
        }
    }

    pub(super) fn has_head_timed_out(&self) -> bool {
        self.head_timer.as_ref().is_some_and(|timer| timer.is_elapsed())
    }

    fn poll_idle_timer(&mut self, context: &mut Context<'_>) {
        while self
            .idle_filter
            .poll(context, |context| self.idle_timer.as_mut().poll(context))
            .is_ready()
        {
            self.idle_timer.as_mut().reset(Instant::now() + IDLE_CHECK_INTERVAL);
            let is_idle = self.client.waiting_requests.load(Ordering::Relaxed) == 0;
            self.idle_checks = if is_idle { self.idle_checks.saturating_add(1) } else { 0 };
            if self.idle_checks >= IDLE_CHECKS_MAX {
                self.stop.cancel();
            }
        }
    }

    /// Fails if an HTTP/1 client has left while its complete request waits for a backend.
    fn check_client_is_connected(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.scanner.as_ref().is_none_or(RequestScanner::is_inside_body)
            || self.read_ahead.is_some()
            || self.client.waiting_requests.load(Ordering::Relaxed) == 0
        {
            return Ok(());
        }

        let mut byte = [0];
        let mut buffer = ReadBuf::new(&mut byte);
        if Pin::new(&mut self.transport).poll_read(context, &mut buffer)?.is_ready() {
            self.read_ahead = Some(*buffer.filled().first().ok_or(io::ErrorKind::UnexpectedEof)?);
            context.waker().wake_by_ref();
        }
        Ok(())
    }

    /// h2 tries to read once for each stream that it accepts. Asking the runtime is cheaper than asking TLS.
    fn poll_read_frames(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_drained {
            ready!(self.transport.socket().poll_read_ready(context))?;
        }

        let result = Pin::new(&mut self.transport).poll_read(context, buffer);
        self.is_drained = result.is_pending();
        result
    }

    fn poll_write_batch_when_due(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if (1..BATCH_CAPACITY).contains(&self.batch.len()) {
            let expects_more = self.client.waiting_requests.load(Ordering::Relaxed) > 0;
            ready!(self.batch_delay.poll(context, expects_more));
        }
        self.poll_write_batch(context)
    }

    fn poll_write_batch(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.batch.is_empty() {
            let result = self.transport.poll_write_some(context, &self.batch);
            self.after_write(result.is_ready(), context);
            let written = ready!(result)?;
            self.batch = self.batch.split_off(written);
        }

        let result = Pin::new(&mut self.transport).poll_flush(context);
        if result.is_pending() {
            self.poll_idle_timer(context);
        }
        result
    }

    fn after_write(&mut self, is_ready: bool, context: &mut Context<'_>) {
        if is_ready {
            self.idle_checks = 0;
            self.client.has_been_sent_to.store(true, Ordering::Relaxed);
        } else {
            self.poll_idle_timer(context);
        }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.scanner.is_none()
            && let Poll::Ready(Err(error)) = this.poll_write_batch_when_due(context)
        {
            return Poll::Ready(Err(error));
        }

        let start = buffer.filled().len();
        let result = match this.read_ahead.take_if(|_| buffer.remaining() > 0) {
            Some(byte) => {
                buffer.put_slice(&[byte]);
                Poll::Ready(Ok(()))
            }
            None if this.scanner.is_none() => this.poll_read_frames(context, buffer),
            None => Pin::new(&mut this.transport).poll_read(context, buffer),
        };

        match (&mut this.scanner, result.is_ready()) {
            (Some(scanner), true) => {
                if scanner.scan(&mut buffer.filled_mut()[start..]) {
                    this.head_timer = None;
                }
                if !scanner.masked_targets.is_empty() {
                    this.client.masked_targets.extend(scanner.masked_targets.drain(..));
                }
                if scanner.is_ambiguous() {
                    this.client.has_ambiguous_length.store(true, Ordering::Relaxed);
                }
            }
            (Some(scanner), false) if scanner.is_inside_head() => {
                let timer = this.head_timer.get_or_insert_with(|| Box::pin(sleep(HEAD_TIMEOUT)));
                return timer.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()));
            }
            (None, true) => {}
            (_, false) => this.poll_idle_timer(context),
        }
        result
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.scanner.is_none() {
            if self.batch.len() >= BATCH_BYTES_MAX {
                ready!(self.poll_write_batch(context))?;
            }

            let start = self.batch.len();
            if start == 0 {
                // The next poll of the connection reads, and so writes the batch.
                context.waker().wake_by_ref();
                self.batch.reserve(BATCH_CAPACITY);
                self.batch_delay = BatchDelay::default();
            }
            slices.iter().for_each(|slice| self.batch.extend_from_slice(slice));
            return Poll::Ready(Ok(self.batch.len() - start));
        }

        let result = Pin::new(&mut self.transport).poll_write_vectored(context, slices);
        self.after_write(result.is_ready(), context);
        result
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.batch.is_empty() {
            ready!(self.poll_write_batch(context))?;
        }
        // hyper flushes in every poll of an HTTP/1 connection.
        Poll::Ready(self.check_client_is_connected(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_batch(context))?;
        let result = Pin::new(&mut self.transport).poll_shutdown(context);
        if result.is_pending() {
            self.poll_idle_timer(context);
        }
        result
    }
}
