//! The seats that a request holds, and the response body that keeps one while it has data ready.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;

use super::level::Level;
use super::queue_set::Rejection;
use crate::api::body::{Body, Reply};
use crate::api::pacer::{Account, Paced, Turn};

/// How long a response body may keep its seat. A slow reader must not block its level.
const BODY_SEAT_TIME_MAX: Duration = Duration::from_secs(1);
/// A response body needs a turn each time it has sent this much.
const TURN_BYTES: usize = 64 * 1024;
/// The CPU time to copy, encrypt and send one byte. It is spent on the connection's task, unmeasured.
const NANOS_PER_BYTE: u64 = 2;

/// A request's place in its priority level. Dropping it frees the seats, or leaves the queue.
pub(super) struct Seat {
    pub level: Arc<Level>,
    pub id: u64,
}

impl Seat {
    /// Completes when the request may run.
    pub(super) fn poll_started(&self, context: &Context<'_>) -> Poll<()> {
        match self.level.state.lock().queue_set.requests.get_mut(&self.id) {
            Some(request) if request.started.is_none() => {
                request.waker = Some(context.waker().clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let now = self.level.clock.monotonic();
        let request = self.level.state.lock().queue_set.remove(now, self.id);
        if let Some(request) = request.filter(|request| request.started.is_none()) {
            request.info.schema.stats.count_rejection(Rejection::TimeOut);
        }
    }
}

/// The permission to serve a request.
pub(crate) struct Permit {
    pub(super) seat: Seat,
    /// The account to charge, unless the client is the only one.
    pub(super) account: Option<Arc<Account>>,
}

impl Permit {
    /// Runs the request's handler within its user's share of the CPU.
    pub(crate) async fn run<T>(
        &self,
        handler: Pin<&mut (dyn Future<Output = T> + Send + '_)>,
    ) -> T {
        match &self.account {
            Some(account) => account.run(Paced::EveryPoll, handler).await,
            None => handler.await,
        }
    }

    /// Ends the request. A streamed body keeps one seat until it first has to wait, which a watch does
    /// after its initial events. It needs no more, because it copies only one chunk at a time.
    ///
    /// The reply carries the account to the connection's [`super::Throttle`].
    pub(crate) fn finish(self, mut reply: Reply) -> Reply {
        let Self { seat, account } = self;
        if let Some(account) = &account {
            reply.extensions_mut().insert(account.clone());
        }

        if let Some(length) = reply.body().size_hint().exact() {
            if let Some(account) = account {
                account.charge(Duration::from_nanos(length * NANOS_PER_BYTE));
            }
            return reply;
        }

        let now = seat.level.clock.monotonic();
        seat.level.state.lock().queue_set.keep_one_seat(now, seat.id, now + BODY_SEAT_TIME_MAX);
        let seat = Some(seat);
        reply.map(|body| PacedBody { body, seat, account, unpaid: 0, turn: None }.boxed_unsync())
    }
}

struct PacedBody {
    body: Body,
    seat: Option<Seat>,
    account: Option<Arc<Account>>,
    /// The bytes sent since the last charge.
    unpaid: usize,
    turn: Option<Turn>,
}

impl http_body::Body for PacedBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        if let Some(turn) = &mut this.turn {
            let _granted_or_stopped = ready!(Pin::new(turn).poll(context));
            this.turn = None;
        }

        let polled = Pin::new(&mut this.body).poll_frame(context);
        let Poll::Ready(Some(Ok(frame))) = &polled else {
            this.seat = None;
            return polled;
        };

        if let Some(account) = &this.account {
            this.unpaid += frame.data_ref().map_or(0, Bytes::len);
            if this.unpaid >= TURN_BYTES {
                let bytes = std::mem::take(&mut this.unpaid) as u64;
                account.charge(Duration::from_nanos(bytes * NANOS_PER_BYTE));
                this.turn = account.turn();
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
