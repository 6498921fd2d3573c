//! Ends the blocking work of a request when nobody waits for its result any more.
//!
//! Nothing can interrupt a thread, so long work asks [`is_abandoned`] between its steps. The answer belongs
//! to the thread, so that code far below the handler needs no parameter for it.

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use tokio::task::JoinError;

use crate::stdx::tasks::blocking::spawn_blocking;

thread_local! {
    /// The request for which this thread works. It dangles once the request has ended.
    static REQUEST: RefCell<Option<Weak<()>>> = const { RefCell::new(None) };
}

/// Runs `work` on a blocking thread. If this future is dropped, [`is_abandoned`] becomes true there.
pub(crate) async fn spawn_for_request<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let waiting = Arc::new(());
    let request = Arc::downgrade(&waiting);

    spawn_blocking(move || {
        REQUEST.set(Some(request));
        let _release = ReleaseThread;
        work()
    })
    .await
}

/// Whether this thread works for a request that has ended. It is false outside [`spawn_for_request`].
pub(crate) fn is_abandoned() -> bool {
    REQUEST.with_borrow(|request| request.as_ref().is_some_and(|it| it.strong_count() == 0))
}

/// Forgets the request, also after a panic, because the pool gives the thread to other work.
struct ReleaseThread;

impl Drop for ReleaseThread {
    fn drop(&mut self) {
        REQUEST.set(None);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn work_learns_that_its_request_has_ended() {
        assert!(!spawn_for_request(is_abandoned).await.unwrap());

        let (resume, paused) = std::sync::mpsc::channel::<()>();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let request =
            spawn_for_request(move || paused.recv().map(|()| sender.send(is_abandoned())));
        assert!(request.now_or_never().is_none());

        resume.send(()).unwrap();
        assert_eq!(receiver.await, Ok(true));
        assert!(!spawn_blocking(is_abandoned).await.unwrap());
    }
}
