//! Copies files out of a container and into it, as `docker cp` does. The container need not run.

use bollard::Docker;
use bollard::query_parameters::{
    ContainerArchiveInfoOptions, DownloadFromContainerOptions, UploadToContainerOptions,
};
use futures::{StreamExt, TryStreamExt};

use super::convert::to_engine_error;
use crate::runtime::engine::{ArchiveStream, EngineError, PathKind, Result};

/// The bits of Go's `os.FileMode`, in which Docker reports the type of a file.
const DIRECTORY: u32 = 1 << 31;
const SYMLINK: u32 = 1 << 27;

pub(super) async fn path_kind(client: &Docker, id: &str, path: &str) -> Result<PathKind> {
    let options = ContainerArchiveInfoOptions { path: path.to_owned() };
    let found = client.get_container_archive_info(id, Some(options)).await;

    match found.map_err(to_engine_error) {
        Ok(file) if file.file_mode & SYMLINK != 0 => Ok(PathKind::Link(file.link_target)),
        Ok(file) if file.file_mode & DIRECTORY != 0 => Ok(PathKind::Directory),
        Ok(_) => Ok(PathKind::File),
        Err(EngineError::NotFound(_)) => Ok(PathKind::Missing),
        Err(error) => Err(error),
    }
}

pub(super) async fn export(client: &Docker, id: &str, path: &str) -> Result<ArchiveStream> {
    let options = DownloadFromContainerOptions { path: path.to_owned() };
    let archive = client.download_from_container(id, Some(options));
    let mut archive = archive.map_err(to_engine_error).boxed();

    // The first item tells whether the path exists.
    let first = archive.next().await.transpose()?;
    Ok(futures::stream::iter(first.map(Ok)).chain(archive).map_err(std::io::Error::other).boxed())
}

pub(super) async fn import(
    client: &Docker,
    id: &str,
    directory: &str,
    archive: ArchiveStream,
) -> Result<()> {
    let options = UploadToContainerOptions {
        path: directory.to_owned(),
        // Otherwise a file in the archive would delete a directory of that name, with all that is in it.
        no_overwrite_dir_non_dir: Some("true".to_owned()),
        ..UploadToContainerOptions::default()
    };
    let body = bollard::body_try_stream(archive);
    client.upload_to_container(id, Some(options), body).await.map_err(to_engine_error)
}
