//! Makes the requests for many objects of a stack at the same time, so that their writes share commits.

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};

use super::error::Result;

const CONCURRENT_REQUESTS: usize = 16;

/// Does all the work, and returns the results in its order.
pub(super) fn together<'a, T: Send + 'a>(
    work: impl IntoIterator<Item = impl Future<Output = T> + Send + 'a>,
) -> BoxFuture<'a, Vec<T>> {
    let work: Vec<BoxFuture<'a, T>> = work.into_iter().map(FutureExt::boxed).collect();
    stream::iter(work).buffered(CONCURRENT_REQUESTS).collect::<Vec<T>>().boxed()
}

/// Like [`together`], and returns the first failure once all the work has ended.
pub(super) fn all_together<'a>(
    work: impl IntoIterator<Item = impl Future<Output = Result<()>> + Send + 'a>,
) -> BoxFuture<'a, Result<()>> {
    together(work).map(|results| results.into_iter().collect::<Result<()>>()).boxed()
}
