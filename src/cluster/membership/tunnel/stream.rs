//! A stream to a node that can be read to its end after the node has closed it.
//!
//! A node that closes an HTTP/2 stream also resets it, and from then on every write and flush fails. A
//! caller that stopped at such an error would lose the data that the node sent last.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Reports the errors of writes, flushes and shutdowns only after all received data has been read.
pub(super) struct NodeStream<S> {
    inner: S,
    has_read_all: bool,
}

impl<S> NodeStream<S> {
    pub(super) fn new(inner: S) -> Self {
        Self { inner, has_read_all: false }
    }

    fn defer_error<T>(&self, result: io::Result<T>, success: T) -> Poll<io::Result<T>> {
        Poll::Ready(if self.has_read_all { result } else { Ok(result.unwrap_or(success)) })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for NodeStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let remaining = buffer.remaining();
        let result = ready!(Pin::new(&mut self.inner).poll_read(context, buffer));
        self.has_read_all |= remaining > 0 && buffer.remaining() == remaining;
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for NodeStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.inner).poll_write(context, bytes));
        self.defer_error(result, bytes.len())
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.inner).poll_flush(context));
        self.defer_error(result, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.inner).poll_shutdown(context));
        self.defer_error(result, ())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn writes_to_a_closed_stream_fail_only_after_its_data_is_read() {
        let (master, mut node) = tokio::io::duplex(64);
        node.write_all(b"last line").await.unwrap();
        drop(node);
        let mut master = NodeStream::new(master);
        master.write_all(b"input").await.unwrap();
        let mut received = String::new();
        master.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "last line");
        let error = master.write_all(b"input").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
