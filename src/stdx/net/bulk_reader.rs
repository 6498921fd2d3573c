//! Reads a socket in large pieces while much data arrives on it.
//!
//! rustls reads 4 KiB at a time, so a stream of 500 MB would take more than 100,000 system calls. A plain
//! `BufReader` would cost each of a master's idle connections its buffer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

const BUFFER_BYTES: usize = 64 << 10;

/// A stream that has a read buffer only from a read that fills the caller's, until it has to wait.
#[derive(Debug)]
pub(crate) struct BulkReader<S> {
    stream: S,
    unread: BytesMut,
    is_buffering: bool,
}

impl<S> BulkReader<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, unread: BytesMut::new(), is_buffering: false }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BulkReader<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, unread, is_buffering } = self.get_mut();
        if !*is_buffering {
            ready!(Pin::new(stream).poll_read(context, buffer))?;
            *is_buffering = buffer.remaining() == 0;
            return Poll::Ready(Ok(()));
        }

        if unread.is_empty() {
            unread.reserve(BUFFER_BYTES);
            let polled = poll_read_buf(Pin::new(stream), context, unread);
            if unread.is_empty() {
                *unread = BytesMut::new();
                *is_buffering = false;
                return polled.map_ok(drop);
            }
        }

        let length = unread.len().min(buffer.remaining());
        buffer.put_slice(&unread[..length]);
        unread.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BulkReader<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_util::io::InspectReader;

    use super::*;

    #[tokio::test]
    async fn small_reads_share_a_large_one_and_a_waiting_stream_has_no_buffer() {
        let (mut sender, receiver) = tokio::io::duplex(1 << 20);
        let sent = Vec::from_iter((0..4096 * 33).map(|index| (index % 251) as u8));
        sender.write_all(&sent).await.unwrap();

        let mut reads = 0;
        let mut reader = BulkReader::new(InspectReader::new(receiver, |_: &[u8]| reads += 1));
        let mut piece = [0; 4096];
        for expected in sent.chunks(piece.len()) {
            reader.read_exact(&mut piece).await.unwrap();
            assert_eq!(piece, expected);
        }

        assert!(reader.read(&mut piece).now_or_never().is_none());
        assert_eq!(reader.unread.capacity(), 0);
        drop(reader);
        assert_eq!(reads, 3);
    }
}
