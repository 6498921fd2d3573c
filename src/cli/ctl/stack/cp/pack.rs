//! Writes a file or a directory of this machine as a tar archive.

use std::fs;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use tar::{Builder, Header};

use super::Owners;
use crate::cli::ctl::output::notice;
use crate::cli::ctl::streaming::local::INPUT_BYTES_MAX;

/// An archive pads the content of each file with zeros, to a multiple of this.
const BLOCK_BYTES: u64 = 512;

/// Packs `source` under the name `name`. With an empty name, it packs only the content of the directory.
pub(super) fn pack(output: impl Write, source: &Path, name: &Path, owners: Owners) -> Result<()> {
    let mut archive = Builder::new(BufWriter::with_capacity(INPUT_BYTES_MAX, output));
    let mut pending = vec![Entry { source: source.to_owned(), name: name.to_owned() }];

    while let Some(entry) = pending.pop() {
        let added = entry.add_to(&mut archive, owners, &mut pending);
        added.with_context(|| format!("cannot copy {}", entry.source.display()))?;
    }
    Ok(archive.into_inner()?.flush()?)
}

struct Entry {
    source: PathBuf,
    /// The path in the archive.
    name: PathBuf,
}

impl Entry {
    /// Adds the entry to the archive, and the children of a directory to `pending`.
    fn add_to(
        &self,
        archive: &mut Builder<impl Write>,
        owners: Owners,
        pending: &mut Vec<Self>,
    ) -> Result<()> {
        let metadata = self.source.symlink_metadata()?;
        let mut header = Header::new_gnu();
        header.set_metadata(&metadata);
        if owners == Owners::OfDestination {
            header.set_uid(0);
            header.set_gid(0);
        }

        let kind = metadata.file_type();
        if kind.is_file() {
            let mut content = fs::File::open(&self.source)?.take(metadata.len());
            archive.append_data(&mut header, &self.name, io::empty())?;

            // This reads directly into the output's buffer. `append_data` would read 8 KiB at a time.
            let length = io::copy(&mut content, archive.get_mut())?;
            ensure!(length == metadata.len(), "it has become shorter while it was read");

            let padding = length.next_multiple_of(BLOCK_BYTES) - length;
            io::copy(&mut io::repeat(0).take(padding), archive.get_mut())?;
        } else if kind.is_symlink() {
            archive.append_link(&mut header, &self.name, self.source.read_link()?)?;
        } else if !kind.is_dir() && !kind.is_fifo() {
            notice!("Warning: {} is left out: it is a socket or a device", self.source.display());
        } else if !self.name.as_os_str().is_empty() {
            archive.append_data(&mut header, &self.name, io::empty())?;
        }

        if kind.is_dir() {
            for child in self.source.read_dir()? {
                let child = child?;
                pending
                    .push(Self { source: child.path(), name: self.name.join(child.file_name()) });
            }
        }
        Ok(())
    }
}
