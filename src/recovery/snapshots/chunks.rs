//! Bridges a blocking writer to an async consumer through a bounded channel of chunks.
//!
//! An error is sent as the last item, so the consumer can distinguish it from the end and discard partial
//! output.

use std::io::{self, Write};
use std::panic::AssertUnwindSafe;

use tokio::sync::mpsc;

use crate::stdx::tasks::blocking::spawn_blocking;

/// A function that writes a snapshot to the given writer.
pub type Producer = Box<dyn FnOnce(&mut dyn Write) -> anyhow::Result<()> + Send>;

/// A chunk of output, or the error that ended it.
pub type Chunk = io::Result<Vec<u8>>;

/// Runs `produce` on a blocking thread and returns its output in chunks of `length` bytes; the last may
/// be shorter. At most two chunks are buffered.
pub fn spawn_producer(produce: Producer, length: usize) -> mpsc::Receiver<Chunk> {
    let (sender, chunks) = mpsc::channel(1);
    spawn_blocking(move || {
        let mut out = ChunkWriter { chunk: Vec::new(), length, sender };
        let produced = std::panic::catch_unwind(AssertUnwindSafe(|| produce(&mut out)));
        let last = match produced {
            Ok(Ok(())) => Ok(std::mem::take(&mut out.chunk)),
            Ok(Err(error)) => Err(io::Error::other(format!("{error:#}"))),
            Err(_) => Err(io::Error::other("the writer panicked")),
        };

        // The receiver may already have been dropped.
        let _ = out.sender.blocking_send(last);
    });
    chunks
}

struct ChunkWriter {
    chunk: Vec<u8>,
    length: usize,
    sender: mpsc::Sender<Chunk>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == self.length {
            let chunk = std::mem::take(&mut self.chunk);
            let sent = self.sender.blocking_send(Ok(chunk));
            sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        }

        let taken = bytes.len().min(self.length - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn collect_chunk_lengths(produce: Producer) -> (Vec<usize>, Option<String>) {
        let (mut chunks, mut lengths) = (spawn_producer(produce, 10), Vec::new());
        while let Some(chunk) = chunks.recv().await {
            match chunk {
                Ok(chunk) => lengths.push(chunk.len()),
                Err(error) => return (lengths, Some(error.to_string())),
            }
        }
        (lengths, None)
    }

    #[tokio::test]
    async fn chunks_have_a_fixed_size_and_an_error_comes_last() {
        let write =
            |count: usize| -> Producer { Box::new(move |out| Ok(out.write_all(&vec![1; count])?)) };
        assert_eq!(collect_chunk_lengths(write(0)).await, (vec![0], None));
        assert_eq!(collect_chunk_lengths(write(10)).await, (vec![10], None));
        assert_eq!(collect_chunk_lengths(write(25)).await, (vec![10, 10, 5], None));
        let failing: Producer = Box::new(|out| {
            out.write_all(&[1; 15])?;
            anyhow::bail!("no more")
        });
        assert_eq!(collect_chunk_lengths(failing).await, (vec![10], Some("no more".to_owned())));
        let panicking: Producer = Box::new(|_| panic!("in the middle"));
        assert!(collect_chunk_lengths(panicking).await.1.is_some());
    }
}
