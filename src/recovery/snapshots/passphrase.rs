//! Passphrases that a master generates for the snapshots that nobody configured.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::format::{Passphrase, read_passphrase_file};
use crate::certificates::{make_dir, write_secret};
use crate::stdx::crypto::aead;
use crate::stdx::ids;

/// Returns the file with the passphrase of the default snapshots in `dir`.
///
/// Like the store's keys, it is beside what it encrypts. That keeps Secrets out of single files and freed
/// disk blocks, and a copy of the directory can still be restored after the host is lost.
pub(crate) fn file_in(dir: &Path) -> PathBuf {
    dir.join("passphrase")
}

/// Reads the passphrase in `file`, after creating it if it does not exist. Does blocking I/O.
pub(super) fn read_or_generate(file: &Path) -> anyhow::Result<Passphrase> {
    if !file.exists() {
        make_dir(file.parent().context("the passphrase file has no directory")?)?;
        write_secret(file, &ids::hex(&aead::random::<32>()))?;
    }

    read_passphrase_file(Some(file))?.context("no passphrase")
}
