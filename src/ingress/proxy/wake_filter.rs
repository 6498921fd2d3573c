//! Skips polls of a future that has not woken its task.
//!
//! A connection's task is polled twice per request, but its idle timer and its stop token rarely change.
//! Polling them takes locks and clones wakers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Guards one future. `None` unless its last poll was pending.
#[derive(Default)]
pub(super) struct WakeFilter(Option<Arc<RecordingWaker>>);

struct RecordingWaker {
    was_woken: AtomicBool,
    task: Waker,
}

impl Wake for RecordingWaker {
    fn wake(self: Arc<Self>) {
        self.was_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl WakeFilter {
    /// Calls `poll`, unless its last call was pending and has not woken this task since.
    pub(super) fn poll(
        &mut self,
        context: &Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<()>,
    ) -> Poll<()> {
        if let Some(last) = &self.0
            && !last.was_woken.load(Ordering::Acquire)
            && last.task.will_wake(context.waker())
        {
            return Poll::Pending;
        }

        let task = context.waker().clone();
        let waker = Arc::new(RecordingWaker { was_woken: AtomicBool::new(false), task });
        let result = poll(&mut Context::from_waker(&waker.clone().into()));
        self.0 = result.is_pending().then_some(waker);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task() -> Arc<RecordingWaker> {
        Arc::new(RecordingWaker { was_woken: AtomicBool::new(false), task: Waker::noop().clone() })
    }

    #[test]
    fn polls_again_only_after_a_wake_or_for_another_task() {
        let mut filter = WakeFilter::default();
        let mut waker_if_polled = |task: &Waker| {
            let mut waker = None;
            let _ = filter.poll(&Context::from_waker(task), |context| {
                waker = Some(context.waker().clone());
                Poll::Pending
            });
            waker
        };
        let first = task();
        let first_waker = Waker::from(first.clone());
        let waker = waker_if_polled(&first_waker).unwrap();
        assert!(waker_if_polled(&first_waker).is_none());
        waker.wake();
        assert!(first.was_woken.load(Ordering::Acquire));
        assert!(waker_if_polled(&first_waker).is_some());
        assert!(waker_if_polled(&task().into()).is_some());
    }
}
