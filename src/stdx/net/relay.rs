//! Copies an upgraded connection to another one, without losing what a peer sent before it left.

use std::pin::pin;
use std::time::Duration;

use futures::future::poll_immediate;
use tokio::io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// How long input that a client sent before it left may take to reach its receiver.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The most bytes that are copied with one write.
const COPY_BYTES: usize = 64 << 10;

/// Copies in both directions until both have ended.
///
/// Unlike with `copy_bidirectional`, a failure of one direction does not abort the other. A client may
/// write and disconnect at once, and its last bytes are then still on their way when writing to it fails.
pub(crate) async fn relay(one: impl AsyncRead + AsyncWrite, other: impl AsyncRead + AsyncWrite) {
    let (from_one, to_one) = io::split(one);
    let (from_other, to_other) = io::split(other);
    let mut forward = pin!(copy_and_close(from_one, to_other));
    let mut backward = pin!(copy_and_close(from_other, to_one));

    let (first, second) = tokio::select! {
        first = &mut forward => (first, futures::future::Either::Left(backward)),
        first = &mut backward => (first, futures::future::Either::Right(forward)),
    };

    match first {
        // After a half-close, the other direction may last for any time.
        Ok(()) => drop(second.await),
        Err(error) => {
            tracing::debug!(%error, "proxied stream failed");
            timeout(DRAIN_TIMEOUT, second).await.ok();
        }
    }
}

async fn copy_and_close(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let copied = copy(&mut from, &mut to).await;
    let closed = to.shutdown().await;

    // A sender that nobody reads might stop reading too, and never get the other direction's bytes.
    if copied.is_err() {
        timeout(DRAIN_TIMEOUT, io::copy(&mut from, &mut io::sink())).await.ok();
    }
    copied.and(closed)
}

/// Like `io::copy`, which would encrypt and send each 8 KiB by itself.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(COPY_BYTES);
    loop {
        // TLS and HTTP/2 return one record for each read, although more may be ready.
        let mut read = from.read_buf(&mut buffer).await;
        while matches!(read, Ok(1..))
            && buffer.len() < COPY_BYTES
            && let Some(next) = poll_immediate(from.read_buf(&mut buffer)).await
        {
            read = next;
        }

        // What came before an error or the end is still passed on.
        to.write_all(&buffer).await?;
        to.flush().await?;
        buffer.clear();
        if read? == 0 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, duplex};

    #[tokio::test]
    async fn what_was_read_before_an_error_is_copied() {
        let chunks = [Ok(&b"one "[..]), Ok(b"two"), Err(io::Error::other("reset"))];
        let mut from = tokio_util::io::StreamReader::new(futures::stream::iter(chunks));
        let mut to = Vec::new();

        assert!(copy(&mut from, &mut to).await.is_err());
        assert_eq!(to, b"one two");
    }

    #[tokio::test(start_paused = true)]
    async fn input_arrives_although_its_sender_has_left() {
        let (mut client, near) = duplex(100_000);
        let (far, mut server) = duplex(16);
        client.write_all(&[1; 100_000]).await.unwrap();
        drop(client);

        let serving = async move {
            server.write_all(&[2; 100_000]).await.unwrap();
            let mut received = Vec::new();
            server.read_to_end(&mut received).await.unwrap();
            received.len()
        };
        assert_eq!(tokio::join!(relay(near, far), serving).1, 100_000);
    }
}
