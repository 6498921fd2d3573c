//! The local ends of a remote process's streams: this process's own, or a thread that handles an archive.
//!
//! A dump has many gigabytes, so each copy of its bytes and each change of thread counts. Threads therefore
//! exchange whole messages with the connection, and a file is written without another thread.

use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::AsFd;

use bytes::Bytes;
use futures::{StreamExt, stream};
use rustix::buffer::spare_capacity;
use rustix::io::retry_on_intr;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};

use crate::object::well_known::channel::STDIN;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The largest message of input, with its channel byte.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// The most input that fits into one message.
pub const INPUT_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 1;
/// How many messages of input, or batches of output, may wait between a thread and the connection.
const QUEUED_MAX: usize = 4;

/// The input of a remote process, as messages that begin with the channel byte.
pub struct Input(mpsc::Receiver<io::Result<Vec<u8>>>);

/// Feeds an [`Input`], which ends when this is dropped. Each write becomes one message, and may block.
pub struct InputWriter(mpsc::Sender<io::Result<Vec<u8>>>);

impl Input {
    /// Returns an input, and the writer that feeds it.
    pub fn pipe() -> (Self, InputWriter) {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        (Self(receiver), InputWriter(sender))
    }

    /// Starts to read this process's standard input.
    pub fn standard() -> Self {
        Self::read_from(io::stdin())
    }

    fn read_from(source: impl AsFd + Send + 'static) -> Self {
        let (input, InputWriter(queue)) = Self::pipe();
        drop(spawn_blocking(move || {
            while let Some(read) = read_message(&source).transpose() {
                let has_failed = read.is_err();
                if queue.blocking_send(read).is_err() || has_failed {
                    break;
                }
            }
        }));
        input
    }

    /// Returns the next message, or `None` at the end. Cancelling it loses nothing.
    pub(super) async fn next_message(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.0.recv().await.transpose()
    }
}

/// Reads once, directly into a message. Returns `None` at the end of the source.
fn read_message(source: impl AsFd) -> io::Result<Option<Vec<u8>>> {
    let mut message = Vec::with_capacity(MESSAGE_BYTES_MAX);
    message.push(STDIN);

    let length = retry_on_intr(|| rustix::io::read(&source, spare_capacity(&mut message)))?;
    Ok((length > 0).then_some(message))
}

fn input_message(bytes: &[u8]) -> Vec<u8> {
    [&[STDIN], bytes].concat()
}

impl InputWriter {
    /// Sends one message from asynchronous code.
    pub async fn send(&self, bytes: &[u8]) -> io::Result<()> {
        self.0.send(Ok(input_message(bytes))).await.map_err(closed)
    }
}

impl Write for InputWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(INPUT_BYTES_MAX);
        self.0.blocking_send(Ok(input_message(&bytes[..length]))).map_err(closed)?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn closed<T>(_: mpsc::error::SendError<T>) -> io::Error {
    io::ErrorKind::BrokenPipe.into()
}

/// Where the output of a remote process goes.
pub enum Output {
    /// A regular file. A write to it waits for no other process, so it needs no thread.
    File(File),
    /// The reader of [`Output::pipe`].
    Queue(mpsc::Sender<Vec<Bytes>>),
    Writer(Box<dyn AsyncWrite + Send + Unpin>),
}

impl Output {
    pub fn writer(writer: impl AsyncWrite + Send + Unpin + 'static) -> Self {
        Self::Writer(Box::new(writer))
    }

    /// Returns an output, and a blocking reader of it that ends when the output is dropped.
    pub fn pipe() -> (Self, impl Read + Send) {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        let pieces = ReceiverStream::new(receiver).flat_map(stream::iter).map(io::Result::Ok);
        (Self::Queue(sender), SyncIoBridge::new(StreamReader::new(pieces)))
    }

    /// Returns this process's standard output, without Rust's line buffer. That would split each write at its
    /// last newline, and take another change of thread for the flush.
    pub fn standard() -> Self {
        let Ok(file) = io::stdout().as_fd().try_clone_to_owned().map(File::from) else {
            return Self::writer(tokio::io::stdout());
        };

        if file.metadata().is_ok_and(|metadata| metadata.is_file()) {
            return Self::File(file);
        }
        Self::writer(tokio::fs::File::from_std(file))
    }

    /// Writes and flushes all pieces, with one system call if possible.
    pub(super) async fn write(&mut self, mut pieces: Vec<Bytes>) -> io::Result<()> {
        pieces.retain(|piece| !piece.is_empty());
        if pieces.is_empty() {
            return Ok(());
        }

        match self {
            Self::Queue(queue) => queue.send(pieces).await.map_err(closed),
            Self::File(file) => {
                let mut slices = as_slices(&pieces);
                let mut unwritten = slices.as_mut_slice();
                while !unwritten.is_empty() {
                    let written = file.write_vectored(unwritten)?;
                    advance(&mut unwritten, written)?;
                }
                Ok(())
            }
            Self::Writer(writer) => {
                let mut slices = as_slices(&pieces);
                let mut unwritten = slices.as_mut_slice();
                while !unwritten.is_empty() {
                    let written = writer.write_vectored(unwritten).await?;
                    advance(&mut unwritten, written)?;
                }
                writer.flush().await
            }
        }
    }
}

fn as_slices(pieces: &[Bytes]) -> Vec<IoSlice<'_>> {
    pieces.iter().map(|piece| IoSlice::new(piece)).collect()
}

fn advance(unwritten: &mut &mut [IoSlice<'_>], written: usize) -> io::Result<()> {
    if written == 0 {
        return Err(io::ErrorKind::WriteZero.into());
    }
    IoSlice::advance_slices(unwritten, written);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns more bytes than a queue holds, in a pattern that shows a change of their order.
    fn dump() -> Vec<u8> {
        (0..3_000_000).map(|index| (index % 251) as u8).collect()
    }

    async fn content(mut input: Input) -> Vec<u8> {
        let mut content = Vec::new();
        while let Some(message) = input.next_message().await.unwrap() {
            assert!(message[0] == STDIN && message.len() <= MESSAGE_BYTES_MAX);
            content.extend_from_slice(&message[1..]);
        }
        content
    }

    #[tokio::test]
    async fn a_file_gets_all_output_and_is_read_whole_as_input() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let pieces = dump().chunks(1000).map(Bytes::copy_from_slice).collect();
        Output::File(file.reopen().unwrap()).write(pieces).await.unwrap();

        assert!(content(Input::read_from(file.reopen().unwrap())).await == dump());
    }

    #[tokio::test]
    async fn a_failed_read_is_not_the_end_of_the_input() {
        let directory = tempfile::tempdir().unwrap();
        let mut input = Input::read_from(File::open(directory.path()).unwrap());

        assert_eq!(input.next_message().await.unwrap_err().kind(), io::ErrorKind::IsADirectory);
    }

    #[tokio::test]
    async fn a_thread_reads_all_output_and_writes_it_as_input() {
        let (mut output, mut reader) = Output::pipe();
        let (input, mut writer) = Input::pipe();
        let copying = spawn_blocking(move || {
            let mut all = Vec::new();
            reader.read_to_end(&mut all)?;
            writer.write_all(&all)
        });

        for piece in dump().chunks(100_000) {
            output.write(vec![Bytes::new(), Bytes::copy_from_slice(piece)]).await.unwrap();
        }
        drop(output);

        assert!(content(input).await == dump());
        copying.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_pipe_without_its_other_end_is_broken() {
        let (mut output, _) = Output::pipe();
        let (_, writer) = Input::pipe();

        for result in [output.write(vec!["a".into()]).await, writer.send(b"a").await] {
            assert_eq!(result.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        }
    }
}
