//! What our HTTP/2 servers add to hyper: an executor, and responses to HEAD.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use http::{Response, header};
use http_body::Body;
use parking_lot::Mutex;

use crate::stdx::tasks::subtasks::Subtasks;

/// Removes the body of a response to HEAD, and keeps its length. hyper does that only for HTTP/1, and HTTP/2
/// clients treat a body as a protocol error.
pub(crate) fn omit_body<B: Body + Default>(response: &mut Response<B>) {
    let body = std::mem::take(response.body_mut());

    // A proxied response is already empty, whatever the length of its resource.
    if let Some(length) = body.size_hint().exact().filter(|length| *length > 0) {
        response.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
}

/// A hyper executor that runs the streams of one connection on the connection's own task. Clones share the
/// same queue.
///
/// Sending a watch event to 1,000 streams on 100 connections then takes 100 wakeups and socket writes
/// instead of 1,000. The drawback is that a CPU-heavy stream delays the others on its connection.
#[derive(Clone, Default)]
pub struct InlineExecutor(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for InlineExecutor {
    fn execute(&self, stream: F) {
        self.0.lock().push(Box::pin(stream));
    }
}

impl InlineExecutor {
    /// Polls `connection` and all of its streams until the connection ends.
    pub async fn run<C: Future>(self, connection: C) -> C::Output {
        let mut connection = pin!(connection);
        let mut subtasks = Subtasks::new();

        let running = subtasks.run(|subtasks, context| {
            let polled = connection.as_mut().poll(context);
            for stream in self.0.lock().drain(..) {
                subtasks.spawn(stream);
            }
            polled
        });
        running.await
    }

    /// Polls the futures until all have ended, including those that they add. For a client connection,
    /// whose I/O is itself one of the futures.
    pub(crate) async fn run_all(self) {
        let mut running = FuturesUnordered::new();
        poll_fn(|context| {
            loop {
                let polled = running.poll_next_unpin(context);
                let added = std::mem::take(&mut *self.0.lock());
                if added.is_empty() && polled != Poll::Ready(Some(())) {
                    return polled.map(drop);
                }
                running.extend(added);
            }
        })
        .await
    }
}
