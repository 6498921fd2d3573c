//! Slows down reading from the connections of a flood.
//!
//! Even a rejection costs CPU time, which is spent before its user is known and so cannot wait for a turn.
//! The connections that get delayed rejections therefore share a fixed rate of requests. They are read in
//! small pieces, so that the run queue stays short. The rest of a flood waits in the client's socket.
//!
//! The other connections of a flooding client are throttled with the first one. Otherwise each of them
//! would put a burst of requests into the run queue before its own first rejection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use super::FlowControl;
use crate::api::body::Reply;
use crate::api::pacer::Account;

/// The interval between the requests of all throttled connections together.
const REQUEST_INTERVAL: Duration = Duration::from_micros(150);
/// The most bytes that a throttled connection reads at once: about ten small requests.
const READ_BYTES: usize = 512;
const READ_INTERVAL: Duration = Duration::from_millis(1);
/// How long a connection stays throttled after a rejection, at least.
const THROTTLE_TIME: Duration = Duration::from_secs(2);

/// A response extension: the response is a rejection, and must be held back for this long.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RejectionDelay(pub Duration);

/// What the requests of a connection tell its [`Throttled`] stream.
#[derive(Default)]
pub(crate) struct Throttle {
    requests: AtomicU32,
    has_rejection: AtomicBool,
    /// The account of the last request that was served and paced.
    account: Mutex<Option<Arc<Account>>>,
}

impl Throttle {
    pub(crate) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Learns from a response whether it is a delayed rejection, and whose connection this is.
    pub(crate) fn record_reply(&self, reply: &mut Reply) {
        if reply.extensions().get::<RejectionDelay>().is_some() {
            self.has_rejection.store(true, Ordering::Relaxed);
        }
        if let Some(account) = reply.extensions_mut().remove::<Arc<Account>>() {
            *self.account.lock() = Some(account);
        }
    }

    /// Returns whether there was a rejection since the last call, or the connection's client is a flood.
    fn take_flooding(&self) -> bool {
        self.has_rejection.swap(false, Ordering::Relaxed)
            || self.account.lock().as_ref().is_some_and(|account| account.is_flooding())
    }
}

/// A connection's stream.
pub(crate) struct Throttled<S> {
    stream: S,
    throttle: Arc<Throttle>,
    /// When the requests that throttled connections have read so far are paid for.
    paid_at: Arc<Mutex<Instant>>,
    pause: Option<Pause>,
}

/// The state of a connection while it is throttled.
struct Pause {
    /// The earliest end.
    end: Instant,
    next_read: Pin<Box<Sleep>>,
}

impl FlowControl {
    /// Wraps the stream of a new connection.
    pub(crate) fn throttle<S>(&self, stream: S) -> (Throttled<S>, Arc<Throttle>) {
        let throttle = Arc::<Throttle>::default();
        let paid_at = self.throttle_paid_at.clone();
        (Throttled { stream, throttle: throttle.clone(), paid_at, pause: None }, throttle)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Throttled<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, throttle, paid_at, pause } = self.get_mut();
        if throttle.take_flooding() {
            let now = Instant::now();
            let start = || {
                throttle.requests.store(0, Ordering::Relaxed);
                Pause { end: now, next_read: Box::pin(tokio::time::sleep_until(now)) }
            };
            pause.get_or_insert_with(start).end = now + THROTTLE_TIME;
        }

        let Some(Pause { end, next_read }) = pause else {
            return Pin::new(stream).poll_read(context, buffer);
        };
        ready!(next_read.as_mut().poll(context));

        let mut bytes = [0; READ_BYTES];
        let mut piece = ReadBuf::new(&mut bytes[..READ_BYTES.min(buffer.remaining())]);
        let polled = Pin::new(stream).poll_read(context, &mut piece);
        let now = Instant::now();

        if polled.is_ready() {
            buffer.put_slice(piece.filled());
            // These are the requests of the previous piece, which have been parsed by now.
            let cost = REQUEST_INTERVAL * throttle.requests.swap(0, Ordering::Relaxed);
            let mut next = now + READ_INTERVAL;
            if !cost.is_zero() {
                let mut paid_at = paid_at.lock();
                *paid_at = now.max(*paid_at) + cost;
                next = next.max(*paid_at);
            }
            next_read.as_mut().reset(next);
        } else if now >= *end {
            *pause = None;
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Throttled<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::api::body;
    use crate::stdx::clock::{ManualClock, SystemClock};

    fn reply_with(extension: impl Clone + Send + Sync + 'static) -> Reply {
        let mut reply = Reply::new(body::full(""));
        reply.extensions_mut().insert(extension);
        reply
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_throttled_on_connections_that_had_no_rejection() {
        let clock = ManualClock::at(jiff::Timestamp::UNIX_EPOCH);
        let flow_control = FlowControl::new(clock.clone());
        let first_read = async |account: &Arc<Account>| {
            let (mut client, server) = tokio::io::duplex(1 << 20);
            let (mut stream, throttle) = flow_control.throttle(server);
            throttle.record_reply(&mut reply_with(account.clone()));
            let mut buffer = vec![0; 10 * READ_BYTES];
            client.write_all(&buffer).await.unwrap();
            stream.read(&mut buffer).await.unwrap()
        };
        let (flood, busy) = (flow_control.pacer.new_account(), flow_control.pacer.new_account());
        busy.charge(Duration::from_secs(1));
        assert!(flood.charge_rejection(Duration::from_secs(1)));
        assert_eq!(first_read(&flood).await, READ_BYTES);
        assert_eq!(first_read(&busy).await, 10 * READ_BYTES);
        clock.advance(Duration::from_secs(1));
        assert_eq!(first_read(&flood).await, 10 * READ_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_connections_share_a_rate_until_their_floods_end() {
        let flow_control = FlowControl::new(SystemClock::shared());
        let flood = async || {
            let (mut client, server) = tokio::io::duplex(1 << 20);
            let (mut stream, throttle) = flow_control.throttle(server);
            let mut buffer = vec![0; 100 * READ_BYTES];
            client.write_all(&buffer).await.unwrap();
            throttle.record_reply(&mut reply_with(RejectionDelay(Duration::ZERO)));
            let began = Instant::now();
            for _ in 0..100 {
                assert_eq!(stream.read(&mut buffer).await.unwrap(), READ_BYTES);
                (0..20).for_each(|_| throttle.count_request());
            }
            let elapsed = began.elapsed();
            tokio::time::sleep(THROTTLE_TIME).await;
            assert!(stream.read(&mut buffer).now_or_never().is_none());
            client.write_all(&buffer).await.unwrap();
            assert_eq!(stream.read(&mut buffer).await.unwrap(), buffer.len());
            elapsed
        };
        let (first, second) = tokio::join!(flood(), flood());
        let requests = first.max(second).as_micros() / REQUEST_INTERVAL.as_micros();
        assert!((3800..4400).contains(&requests), "{first:?} {second:?}");
    }
}
