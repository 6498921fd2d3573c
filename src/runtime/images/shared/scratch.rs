//! Temporary files for images in transit. They have no name, so not even a crash leaves one behind.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt};
use tokio::time::timeout;

use super::archive::{ArchiveError, IMAGE_BYTES_MAX};
use super::store::{Store, has_room};
use crate::model::shared_images::PART_BYTES;
use crate::runtime::engine::ArchiveStream;
use crate::runtime::volumes::system::run_on_blocking_thread;

/// Writes fail before the disk is full.
pub(super) struct Scratch(File);

impl Scratch {
    /// Guards the writes to a file that the caller removes.
    pub(super) fn new(file: File) -> Self {
        Self(file)
    }

    /// Fails unless the disk has `room` bytes to spare.
    pub(super) async fn create(store: &Store, room: u64) -> Result<Self> {
        let store = store.clone();
        run_on_blocking_thread(move || {
            let scratch = Self(store.unnamed_file()?);
            scratch.check_room(room)?;
            Ok(scratch)
        })
        .await
    }

    fn check_room(&self, bytes: u64) -> io::Result<()> {
        if has_room(&rustix::fs::fstatvfs(&self.0)?, bytes) {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::StorageFull, "the data directory's disk is nearly full"))
    }

    /// The timeout is for each [`PART_BYTES`], so that a trickle counts as a failure.
    pub(super) async fn fill(
        mut self,
        chunks: ArchiveStream,
        part_timeout: Duration,
    ) -> Result<File> {
        let mut chunks = chunks.fuse().boxed();
        loop {
            let part = timeout(part_timeout, next_part(&mut chunks)).await;
            let part = part.context("the transfer has stalled")??;
            if part.is_empty() {
                return Ok(self.finish()?);
            }

            self = run_on_blocking_thread(move || {
                self.write_all(&part)?;
                Ok(self)
            })
            .await?;
        }
    }

    /// Returns the file, to be read from its start.
    pub(super) fn finish(mut self) -> io::Result<File> {
        self.0.rewind()?;
        Ok(self.0)
    }
}

impl Write for Scratch {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.stream_position()? > IMAGE_BYTES_MAX {
            return Err(io::Error::other(ArchiveError::LargeImage));
        }

        self.check_room(bytes.len() as u64)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

async fn next_part(chunks: &mut ArchiveStream) -> io::Result<Vec<u8>> {
    let mut part = Vec::new();
    while part.len() < PART_BYTES
        && let Some(chunk) = chunks.try_next().await?
    {
        part.extend_from_slice(&chunk);
    }
    Ok(part)
}
