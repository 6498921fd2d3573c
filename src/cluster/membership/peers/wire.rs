//! The framing of the peer protocol: length-prefixed frames and heartbeats.
//!
//! A connection carries messages in one direction; responses use the peer's own connection. An empty
//! frame is a heartbeat. The receiver sends only heartbeats, and only if it has received data since its
//! previous one. TCP alone would take minutes to detect a one-way partition, and as long again to recover
//! from it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use crate::store::TXN_BYTES_MAX;

pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A connection that delivers no data for this long is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum frame size: the largest transaction plus Raft overhead.
const FRAME_BYTES_MAX: usize = 2 * TXN_BYTES_MAX;
/// Size of read and write batches.
const CHUNK_BYTES: usize = 64 * 1024;

fn timeout_io_error(_: tokio::time::error::Elapsed) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::TimedOut, "no heartbeat from the peer")
}

fn invalid_data(what: String) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, what)
}

fn append_frame(buffer: &mut BytesMut, frame: &[u8]) {
    buffer.put_u32(frame.len() as u32);
    buffer.extend_from_slice(frame);
}

/// Writes one frame.
pub async fn write(to: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> std::io::Result<()> {
    let mut buffer = BytesMut::with_capacity(frame.len() + 4);
    append_frame(&mut buffer, frame);
    to.write_all(&buffer).await?;
    to.flush().await
}

/// Reads one frame, setting `received` whenever data arrives.
pub async fn read(
    from: &mut (impl AsyncRead + Unpin),
    received: &AtomicBool,
) -> std::io::Result<Vec<u8>> {
    let length = timeout(IDLE_TIMEOUT, from.read_u32()).await.map_err(timeout_io_error)?? as usize;
    received.store(true, Ordering::Relaxed);
    if length > FRAME_BYTES_MAX {
        return Err(invalid_data(format!("frame of {length} bytes exceeds the limit")));
    }

    let mut frame = Vec::with_capacity(length.min(CHUNK_BYTES));
    while frame.len() < length {
        let mut rest = (&mut *from).take((length - frame.len()).min(CHUNK_BYTES) as u64);
        if timeout(IDLE_TIMEOUT, rest.read_buf(&mut frame)).await.map_err(timeout_io_error)?? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        received.store(true, Ordering::Relaxed);
    }
    Ok(frame)
}

/// Sends the frames in `queue` until the queue or the connection is closed. Calls `on_dequeue` with the
/// size of each dequeued frame.
pub async fn send_frames(
    stream: impl AsyncRead + AsyncWrite,
    queue: &mut Receiver<Vec<u8>>,
    on_dequeue: impl Fn(usize),
) -> std::io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let send_frames = async {
        let mut buffer = BytesMut::new();
        loop {
            let mut next = match timeout(HEARTBEAT_INTERVAL, queue.recv()).await {
                Ok(Some(frame)) => Some(frame),
                Ok(None) => return Ok(()),
                Err(_) => {
                    append_frame(&mut buffer, &[]);
                    None
                }
            };

            while let Some(frame) = next {
                on_dequeue(frame.len());
                append_frame(&mut buffer, &frame);
                next = if buffer.len() < CHUNK_BYTES { queue.try_recv().ok() } else { None };
            }

            writer.write_all(&buffer).await?;
            writer.flush().await?;
            buffer.clear();
        }
    };

    let receive_frames = async {
        let received = AtomicBool::new(false);
        loop {
            if !read(&mut reader, &received).await?.is_empty() {
                return Err(invalid_data("unexpected frame from the receiver".to_owned()));
            }
        }
    };

    tokio::select! {
        end = send_frames => end,
        end = receive_frames => end,
    }
}

/// Passes each received frame to `on_frame` until the callback fails or the connection is closed.
pub async fn receive_frames(
    stream: impl AsyncRead + AsyncWrite,
    mut on_frame: impl FnMut(&[u8]) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let received = AtomicBool::new(true);

    let receive_frames = async {
        loop {
            let frame = read(&mut reader, &received).await?;
            if !frame.is_empty() {
                on_frame(&frame)?;
            }
        }
    };

    let heartbeats = async {
        let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
        loop {
            ticks.tick().await;
            if received.swap(false, Ordering::Relaxed) {
                write(&mut writer, &[]).await?;
            }
        }
    };

    tokio::select! {
        end = receive_frames => end,
        end = heartbeats => end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;

    #[tokio::test(start_paused = true)]
    async fn frames_arrive_in_order_and_missing_heartbeats_time_out() {
        let (local, remote) = tokio::io::duplex(1024);
        let frames: Vec<Vec<u8>> =
            [1, 3, 200_000, 7].into_iter().map(|size| vec![size as u8; size]).collect();
        let (sender, mut queue) = tokio::sync::mpsc::channel(10);
        for frame in &frames {
            sender.try_send(frame.clone()).unwrap();
        }
        let on_dequeue = AtomicUsize::new(0);
        // Heartbeats keep an idle connection open.
        let idle = async {
            tokio::time::sleep(10 * IDLE_TIMEOUT).await;
            drop(sender);
        };
        let mut received = Vec::new();
        let receiving = receive_frames(remote, |frame| {
            received.push(frame.to_vec());
            Ok(())
        });
        let count = |bytes: usize| {
            on_dequeue.fetch_add(bytes, Ordering::Relaxed);
        };
        let (sent, receive_result, ()) =
            tokio::join!(send_frames(local, &mut queue, count), receiving, idle);
        sent.unwrap();
        assert!(receive_result.is_err(), "the sender has closed the connection");
        assert!(received == frames);
        assert_eq!(on_dequeue.into_inner(), 200_011);

        let (local, _far) = tokio::io::duplex(1024);
        let (_sender, mut queue) = tokio::sync::mpsc::channel(1);
        let result = send_frames(local, &mut queue, |_| {}).await;
        assert_eq!(result.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn an_oversized_frame_is_rejected_before_it_is_read() {
        let (mut local, mut remote) = tokio::io::duplex(1024);
        local.write_u32(u32::MAX).await.unwrap();
        let rejected = read(&mut remote, &AtomicBool::new(false)).await.unwrap_err();
        assert_eq!(rejected.kind(), std::io::ErrorKind::InvalidData);
    }
}
