//! The seats that a request holds, and the response body that keeps one while it has data ready.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;

use super::level::Level;
use super::queue_set::Rejection;
use crate::api::body::{Body, Reply};
use crate::api::pacer::{Account, Paced};
use crate::stdx::clock::SharedClock;

/// How long a response body may keep its seat. A slow reader must not block its level.
const BODY_SEAT_TIME_MAX: Duration = Duration::from_secs(1);
/// A response body needs a turn each time it has sent this much.
const TURN_BYTES: usize = 64 * 1024;
/// It also needs one when it has encoded objects for this long.
const TURN_TIME: Duration = Duration::from_millis(1);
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
        let clock = seat.level.clock.clone();
        let seat = Some(seat);
        reply.map(|body| {
            PacedBody { body, seat, account, clock, unpaid: 0, busy: Duration::ZERO, turn: None }
                .boxed_unsync()
        })
    }
}

struct PacedBody {
    body: Body,
    seat: Option<Seat>,
    account: Option<Arc<Account>>,
    clock: SharedClock,
    /// The bytes sent since the last charge.
    unpaid: usize,
    /// The time spent in the body since the last charge, or since it last had to wait.
    busy: Duration,
    turn: Option<BoxFuture<'static, ()>>,
}

impl PacedBody {
    /// Charges the work so far, and decides what the next chunk must wait for.
    fn end_turn(&mut self) {
        let sending =
            Duration::from_nanos(std::mem::take(&mut self.unpaid) as u64 * NANOS_PER_BYTE);
        let busy = std::mem::take(&mut self.busy);
        if let Some(account) = &self.account {
            account.charge(sending + busy);
        }

        if let Some(turn) = self.account.as_ref().and_then(Account::turn) {
            self.turn = Some(Box::pin(async move {
                let _granted_or_stopped = turn.await;
            }));
        } else if busy >= TURN_TIME {
            // A client that reads fast enough would never let this task wait.
            self.turn = Some(Box::pin(tokio::task::yield_now()));
        }
    }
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
            ready!(turn.as_mut().poll(context));
            this.turn = None;
        }

        let started = this.clock.monotonic();
        let polled = Pin::new(&mut this.body).poll_frame(context);
        this.busy += this.clock.monotonic().saturating_sub(started);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => this.unpaid += frame.data_ref().map_or(0, Bytes::len),
            _ => this.seat = None,
        }

        let has_sent_enough = this.account.is_some() && this.unpaid >= TURN_BYTES;
        if has_sent_enough || this.busy >= TURN_TIME {
            this.end_turn();
        } else if polled.is_pending() {
            this.busy = Duration::ZERO;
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
