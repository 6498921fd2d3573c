//! The streams of an HTTP/2 connection, run by the connection's own task.
//!
//! Why not a task each: what a thousand clients on a hundred connections are told at once then wakes a
//! hundred tasks and is a hundred writes to the network, and not ten times as many of both. The price is
//! that a stream which computes for long holds up the others of its connection.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;

/// What hyper gives the streams of one connection to; clones share them.
#[derive(Clone, Default)]
pub struct Streams(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, stream: F) {
        self.0.lock().push(Box::pin(stream));
    }
}

impl Streams {
    /// Runs the connection and every stream that it begins, until the connection ends.
    pub async fn run<C: Future>(self, connection: C) -> C::Output {
        let mut connection = pin!(connection);
        let mut running = FuturesUnordered::new();
        poll_fn(|context| {
            if let Poll::Ready(end) = connection.as_mut().poll(context) {
                return Poll::Ready(end);
            }
            // Those that it has just begun. What they answer wakes the connection, which sends all of
            // it at once.
            running.extend(std::mem::take(&mut *self.0.lock()));
            while let Poll::Ready(Some(())) = running.poll_next_unpin(context) {}
            Poll::Pending
        })
        .await
    }
}
