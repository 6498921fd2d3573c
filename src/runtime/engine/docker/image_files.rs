//! Reads small files out of a container through Docker's archive API.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bollard::Docker;
use bollard::query_parameters::DownloadFromContainerOptionsBuilder;
use bytes::Bytes;
use futures::StreamExt;

use super::{EngineError, Result, convert};

/// Maximum size of a file with its archive's headers. The image's author chooses the size.
const ARCHIVE_BYTES_MAX: usize = 256 << 10;
const SYMLINKS_MAX: usize = 8;

#[derive(Debug, PartialEq, Eq)]
enum Entry {
    File(Bytes),
    Symlink(PathBuf),
}

pub(super) async fn read_all(client: &Docker, id: &str, paths: &[&str]) -> Result<Vec<Bytes>> {
    let mut files = Vec::new();
    for path in paths {
        files.push(match read(client, id, path).await {
            Err(EngineError::NotFound(_)) => Bytes::new(),
            other => other?,
        });
    }
    Ok(files)
}

async fn read(client: &Docker, id: &str, name: &str) -> Result<Bytes> {
    let mut path = PathBuf::from(name);
    for _ in 0..=SYMLINKS_MAX {
        let archive = download(client, id, &path).await?;
        match first_entry(&archive) {
            Ok(Entry::File(content)) => return Ok(content),
            // Docker resolves the new path inside the container's root.
            Ok(Entry::Symlink(target)) => path = path.parent().unwrap_or(&path).join(target),
            Err(error) => return Err(EngineError::Failed(format!("cannot read {name}: {error}"))),
        }
    }
    Err(EngineError::Failed(format!("cannot read {name}: too many levels of symbolic links")))
}

async fn download(client: &Docker, id: &str, path: &Path) -> Result<Vec<u8>> {
    let path = path.to_string_lossy();
    let options = DownloadFromContainerOptionsBuilder::default().path(&path).build();
    let mut chunks = client.download_from_container(id, Some(options)).boxed();

    let mut archive = Vec::new();
    while let Some(chunk) = chunks.next().await {
        archive.extend_from_slice(&chunk.map_err(convert::to_engine_error)?);
        if archive.len() > ARCHIVE_BYTES_MAX {
            let limit = ARCHIVE_BYTES_MAX >> 10;
            return Err(EngineError::Failed(format!("{path} is larger than {limit} KiB")));
        }
    }
    Ok(archive)
}

fn first_entry(archive: &[u8]) -> io::Result<Entry> {
    let mut archive = tar::Archive::new(archive);
    let entry = archive.entries()?.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    if let Some(target) = entry.link_name()? {
        return Ok(Entry::Symlink(target.into_owned()));
    }

    let mut content = Vec::new();
    entry.take(ARCHIVE_BYTES_MAX as u64).read_to_end(&mut content)?;
    Ok(Entry::File(content.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_holds_a_file_or_a_link() {
        let mut header = tar::Header::new_gnu();
        header.set_size(4);
        let mut file = tar::Builder::new(Vec::new());
        file.append_data(&mut header, "passwd", &b"root"[..]).unwrap();
        assert_eq!(first_entry(&file.into_inner().unwrap()).unwrap(), Entry::File("root".into()));

        header.set_size(0);
        header.set_entry_type(tar::EntryType::Symlink);
        let mut link = tar::Builder::new(Vec::new());
        link.append_link(&mut header, "passwd", "../lib/passwd").unwrap();
        let expected = Entry::Symlink("../lib/passwd".into());
        assert_eq!(first_entry(&link.into_inner().unwrap()).unwrap(), expected);

        assert!(first_entry(&[]).is_err());
    }
}
