//! What travels between two masters: frames with their length before them, and signs of life.
//!
//! One side speaks and the other listens; who wants to answer has a connection of his own. A frame
//! of no length says only "I am here", and it is all that the listener ever sends: as long as it has
//! heard something since it last said so. Why not leave this to TCP: a link that is cut in one
//! direction looks well for minutes, and after it is whole again TCP would wait as long once more.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use crate::store::TXN_BYTES_MAX;

/// Each side gives a sign of life this often.
pub const SIGN_INTERVAL: Duration = Duration::from_millis(500);
/// A connection without one for this long is dead.
pub const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Largest frame in bytes: the largest transaction and what Raft puts around it.
const FRAME_BYTES_MAX: usize = 2 * TXN_BYTES_MAX;
/// Bytes that are written, and read, at once.
const PIECE_BYTES: usize = 64 * 1024;

fn late(_: tokio::time::error::Elapsed) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::TimedOut, "the other master is silent")
}

fn wrong(what: String) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, what)
}

fn append(buffer: &mut BytesMut, frame: &[u8]) {
    buffer.put_u32(frame.len() as u32);
    buffer.extend_from_slice(frame);
}

/// Writes one frame.
pub async fn write(to: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> std::io::Result<()> {
    let mut buffer = BytesMut::with_capacity(frame.len() + 4);
    append(&mut buffer, frame);
    to.write_all(&buffer).await?;
    to.flush().await
}

/// Reads one frame; `heard` is set with each piece of it.
pub async fn read(
    from: &mut (impl AsyncRead + Unpin),
    heard: &AtomicBool,
) -> std::io::Result<Vec<u8>> {
    let length = timeout(SILENCE_MAX, from.read_u32()).await.map_err(late)?? as usize;
    heard.store(true, Ordering::Relaxed);
    if length > FRAME_BYTES_MAX {
        return Err(wrong(format!("a message of {length} bytes")));
    }
    let mut frame = Vec::with_capacity(length.min(PIECE_BYTES));
    while frame.len() < length {
        let mut rest = (&mut *from).take((length - frame.len()).min(PIECE_BYTES) as u64);
        if timeout(SILENCE_MAX, rest.read_buf(&mut frame)).await.map_err(late)?? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        heard.store(true, Ordering::Relaxed);
    }
    Ok(frame)
}

/// Sends what comes out of `queue` until either side ends; `taken` is told how many bytes left it.
pub async fn speak(
    stream: impl AsyncRead + AsyncWrite,
    queue: &mut Receiver<Vec<u8>>,
    taken: impl Fn(usize),
) -> std::io::Result<()> {
    let (mut ear, mut mouth) = tokio::io::split(stream);
    let speak = async {
        let mut buffer = BytesMut::new();
        loop {
            let mut next = match timeout(SIGN_INTERVAL, queue.recv()).await {
                Ok(Some(frame)) => Some(frame),
                Ok(None) => return Ok(()),
                Err(_) => {
                    append(&mut buffer, &[]);
                    None
                }
            };
            while let Some(frame) = next {
                taken(frame.len());
                append(&mut buffer, &frame);
                next = if buffer.len() < PIECE_BYTES { queue.try_recv().ok() } else { None };
            }
            mouth.write_all(&buffer).await?;
            mouth.flush().await?;
            buffer.clear();
        }
    };
    let listen = async {
        let heard = AtomicBool::new(false);
        loop {
            if !read(&mut ear, &heard).await?.is_empty() {
                return Err(wrong("an answer where none belongs".to_owned()));
            }
        }
    };
    tokio::select! {
        end = speak => end,
        end = listen => end,
    }
}

/// Gives each frame that comes to `take`, until the connection ends or `take` says so.
pub async fn listen(
    stream: impl AsyncRead + AsyncWrite,
    mut take: impl FnMut(&[u8]) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let (mut ear, mut mouth) = tokio::io::split(stream);
    let heard = AtomicBool::new(true);
    let listen = async {
        loop {
            let frame = read(&mut ear, &heard).await?;
            if !frame.is_empty() {
                take(&frame)?;
            }
        }
    };
    let nod = async {
        let mut ticks = tokio::time::interval(SIGN_INTERVAL);
        loop {
            ticks.tick().await;
            if heard.swap(false, Ordering::Relaxed) {
                write(&mut mouth, &[]).await?;
            }
        }
    };
    tokio::select! {
        end = listen => end,
        end = nod => end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;

    #[tokio::test(start_paused = true)]
    async fn frames_of_all_sizes_arrive_in_order_and_silence_ends_the_connection() {
        let (near, far) = tokio::io::duplex(1024);
        let frames: Vec<Vec<u8>> =
            [1, 3, 200_000, 7].into_iter().map(|size| vec![size as u8; size]).collect();
        let (sender, mut queue) = tokio::sync::mpsc::channel(10);
        for frame in &frames {
            sender.try_send(frame.clone()).unwrap();
        }
        let taken = AtomicUsize::new(0);
        // Nothing to say for long: signs of life keep the connection.
        let quiet = async {
            tokio::time::sleep(10 * SILENCE_MAX).await;
            drop(sender);
        };
        let mut heard = Vec::new();
        let listening = listen(far, |frame| {
            heard.push(frame.to_vec());
            Ok(())
        });
        let count = |bytes: usize| {
            taken.fetch_add(bytes, Ordering::Relaxed);
        };
        let (spoken, listened, ()) = tokio::join!(speak(near, &mut queue, count), listening, quiet);
        spoken.unwrap();
        assert!(listened.is_err(), "the other side has gone");
        assert!(heard == frames);
        assert_eq!(taken.into_inner(), 200_011);

        let (near, _far) = tokio::io::duplex(1024);
        let (_sender, mut queue) = tokio::sync::mpsc::channel(1);
        let silent = speak(near, &mut queue, |_| {}).await;
        assert_eq!(silent.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_length_beyond_reason_is_refused_before_it_is_read() {
        let (mut near, mut far) = tokio::io::duplex(1024);
        near.write_u32(u32::MAX).await.unwrap();
        let refused = read(&mut far, &AtomicBool::new(false)).await.unwrap_err();
        assert_eq!(refused.kind(), std::io::ErrorKind::InvalidData);
    }
}
