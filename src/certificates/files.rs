//! Reads and writes the keys and certificates in `DATA/pki`.
//!
//! A certificate and its key are handled as a pair, because the order of the two writes determines what
//! can be recovered after a crash.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::{Error, Result};
use crate::stdx::os::files::replace;
use crate::stdx::tasks::blocking::run_in_place;

fn file_error(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::File { path, source }
}

/// Creates a directory and its parents with mode 0700.
pub fn make_dir(path: &Path) -> Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(file_error(path))
}

/// Reads a file, or returns `None` if it does not exist.
pub fn read(path: &Path) -> Result<Option<String>> {
    match run_in_place(|| fs::read_to_string(path)) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error(path)(error)),
    }
}

/// Replaces a file's content, with mode 0600.
pub fn write(path: &Path, text: &str) -> Result<()> {
    replace(path, text.as_bytes()).map_err(file_error(path))
}

/// Removes a file durably, if it exists.
pub(crate) fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        removed => removed.map_err(file_error(path))?,
    }

    let Some(dir) = path.parent() else { return Ok(()) };
    fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(file_error(dir))
}

/// A certificate and its key, `STEM.crt` and `STEM.key`.
pub(super) struct CertKeyFiles {
    pub(super) certificate: PathBuf,
    key: PathBuf,
}

impl CertKeyFiles {
    pub(super) fn new(dir: &Path, stem: &str) -> Self {
        Self { certificate: dir.join(format!("{stem}.crt")), key: dir.join(format!("{stem}.key")) }
    }

    /// Reads the certificate and the key. Either may be missing.
    pub fn read(&self) -> Result<(Option<String>, Option<String>)> {
        Ok((read(&self.certificate)?, read(&self.key)?))
    }

    /// Writes the key and then the certificate, which can be reissued from the key after a crash.
    pub(super) fn write(&self, certificate: &str, key: &str) -> Result<()> {
        write(&self.key, key)?;
        write(&self.certificate, certificate)
    }
}
