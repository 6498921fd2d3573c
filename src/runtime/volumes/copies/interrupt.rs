//! The cancellation of a request, with a reason for the volume's owner.

use std::sync::{Arc, OnceLock};

use tokio_util::sync::CancellationToken;

#[derive(Clone, Default)]
pub(in crate::runtime) struct Interrupt {
    token: CancellationToken,
    reason: Arc<OnceLock<&'static str>>,
}

impl Interrupt {
    pub(super) fn new(token: CancellationToken) -> Self {
        Self { token, reason: Arc::default() }
    }

    pub(super) fn raise(&self, reason: &'static str) {
        self.reason.get_or_init(|| reason);
        self.token.cancel();
    }

    pub(super) fn is_raised(&self) -> bool {
        self.token.is_cancelled()
    }

    pub(super) async fn raised(&self) -> &'static str {
        self.token.cancelled().await;

        // The other cause without a reason is a dropped response, whose message nobody reads.
        self.reason.get().copied().unwrap_or("clusterd is stopping on the node")
    }
}
