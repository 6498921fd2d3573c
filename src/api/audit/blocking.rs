//! Makes a request wait for the delivery of its events, in the webhook's blocking modes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use parking_lot::Mutex;

use super::webhook::Receipt;
use crate::api::body::{self, Reply};

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The receipt of a request's latest event. It outlives the record, whose end queues the last one.
#[derive(Default)]
pub(super) struct Delivery {
    receipt: Mutex<Option<Receipt>>,
    has_failed: AtomicBool,
}

impl Delivery {
    pub(super) fn expect(&self, receipt: Receipt) {
        *self.receipt.lock() = Some(receipt);
    }

    /// Returns whether the event, if any, has been delivered. After one failure, a request waits no more.
    pub(super) async fn wait(&self) -> bool {
        if self.has_failed.load(Ordering::Relaxed) {
            return false;
        }
        let receipt = self.receipt.lock().take();
        let Some(receipt) = receipt else { return true };

        let outcome = Box::pin(tokio::time::timeout(DELIVERY_TIMEOUT, receipt)).await;
        let is_delivered = matches!(outcome, Ok(Ok(())));
        self.has_failed.store(!is_delivered, Ordering::Relaxed);
        is_delivered
    }

    /// Holds back the end of a response whose body is a part of the last event.
    pub(super) fn wait_at_end_of(self: Arc<Self>, reply: &mut Reply) {
        let end = stream::once(async move {
            self.wait().await;
            Ok(Bytes::new())
        });

        // `chain` drops the first stream when it ends, and with it the record.
        let data = std::mem::take(reply.body_mut()).into_data_stream();
        *reply.body_mut() = body::stream(data.chain(end));
    }
}
