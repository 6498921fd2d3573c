//! Holds back a batch of HTTP/2 output for one turn of the event loop, so that more responses can join it.
//!
//! A write costs about as much for eight small responses as for one. No timer is involved: on an idle node,
//! the turn is one system call that does not wait.

use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;

use super::wake_filter::WakeFilter;

#[derive(Default)]
pub(super) enum BatchDelay {
    #[default]
    NotStarted,
    /// The filter is needed because `yield_now` ends at its second poll, whatever has caused that.
    Running {
        turn: BoxFuture<'static, ()>,
        filter: WakeFilter,
    },
    Over,
}

impl BatchDelay {
    /// It is ready when the batch must be written, which is at once unless more responses are expected.
    pub(super) fn poll(&mut self, context: &Context<'_>, expects_more: bool) -> Poll<()> {
        if expects_more && matches!(self, Self::NotStarted) {
            let turn = Box::pin(tokio::task::yield_now());
            *self = Self::Running { turn, filter: WakeFilter::default() };
        }

        let Self::Running { turn, filter } = self else { return Poll::Ready(()) };
        ready!(filter.poll(context, |context| turn.as_mut().poll(context)));

        // h2 has yet to encode the responses that arrived during the turn.
        *self = Self::Over;
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use super::*;

    #[tokio::test]
    async fn a_batch_waits_for_one_turn_and_only_if_more_is_expected() {
        let context = Context::from_waker(Waker::noop());
        let mut delay = BatchDelay::default();
        assert!(delay.poll(&context, false).is_ready());

        let mut polls = 0;
        poll_fn(|context| {
            polls += 1;
            delay.poll(context, true)
        })
        .await;
        assert!(polls > 1);
        assert!(delay.poll(&context, true).is_ready());
    }
}
