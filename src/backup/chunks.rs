//! From whoever writes (and may block) to whoever sends (and may not), a bounded piece at a time.
//!
//! Why the failure travels as the last piece: who receives must tell an end from a break, and keep
//! nothing that is not whole.

use std::io::{self, Write};
use std::panic::AssertUnwindSafe;

use tokio::sync::mpsc;

use super::storage::Produce;

/// A part of what is written, or why there is no more.
pub type Piece = io::Result<Vec<u8>>;

/// Runs `produce` beside; its bytes come in pieces of this length, the last may be shorter. At most
/// two of them are in memory.
pub fn beside(produce: Produce, length: usize) -> mpsc::Receiver<Piece> {
    let (sender, pieces) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        let mut out = Cutter { piece: Vec::new(), length, sender };
        let produced = std::panic::catch_unwind(AssertUnwindSafe(|| produce(&mut out)));
        let last = match produced {
            Ok(Ok(())) => Ok(std::mem::take(&mut out.piece)),
            Ok(Err(error)) => Err(io::Error::other(format!("{error:#}"))),
            Err(_) => Err(io::Error::other("the writer panicked")),
        };
        // Whoever does not listen any more needs no last piece.
        let _ = out.sender.blocking_send(last);
    });
    pieces
}

struct Cutter {
    piece: Vec<u8>,
    length: usize,
    sender: mpsc::Sender<Piece>,
}

impl Write for Cutter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.piece.len() == self.length {
            let piece = std::mem::take(&mut self.piece);
            let sent = self.sender.blocking_send(Ok(piece));
            sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        }
        let taken = bytes.len().min(self.length - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn all(produce: Produce) -> (Vec<usize>, Option<String>) {
        let (mut pieces, mut lengths) = (beside(produce, 10), Vec::new());
        while let Some(piece) = pieces.recv().await {
            match piece {
                Ok(piece) => lengths.push(piece.len()),
                Err(error) => return (lengths, Some(error.to_string())),
            }
        }
        (lengths, None)
    }

    #[tokio::test]
    async fn pieces_are_of_one_length_and_a_failure_comes_last() {
        let write =
            |count: usize| -> Produce { Box::new(move |out| Ok(out.write_all(&vec![1; count])?)) };
        assert_eq!(all(write(0)).await, (vec![0], None));
        assert_eq!(all(write(10)).await, (vec![10], None));
        assert_eq!(all(write(25)).await, (vec![10, 10, 5], None));
        let failing: Produce = Box::new(|out| {
            out.write_all(&[1; 15])?;
            anyhow::bail!("no more")
        });
        assert_eq!(all(failing).await, (vec![10], Some("no more".to_owned())));
        let panicking: Produce = Box::new(|_| panic!("in the middle"));
        assert!(all(panicking).await.1.is_some());
    }
}
