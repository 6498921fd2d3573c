//! Whether the host is shutting down, which admission and the Node's status read.

use std::sync::atomic::{AtomicBool, Ordering};

/// Whether the host is shutting down.
#[derive(Default)]
pub(crate) struct ShutdownState(AtomicBool);

impl ShutdownState {
    pub(super) fn begin(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    /// Returns whether a shutdown was in progress.
    pub(super) fn cancel(&self) -> bool {
        self.0.swap(false, Ordering::SeqCst)
    }

    pub fn is_shutting_down(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }

    /// Returns upstream's reason and message for rejecting a new pod while the node shuts down.
    pub(in crate::runtime) fn check_admission(&self) -> Option<(String, String)> {
        let message = "Pod was rejected as the node is shutting down.";
        self.is_shutting_down().then(|| ("NodeShutdown".to_owned(), message.to_owned()))
    }
}
