//! Lends the files of a node's pushed images to a backup, and takes those of a restore.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use tempfile::TempDir;

use super::layers::IMAGE_PREFIX;
use super::store::{Store, if_exists};
use crate::model::shared_images::ImageId;
use crate::runtime::Host;
use crate::runtime::volumes::system::run_on_blocking_thread;

/// The directory for backups and restores, in the store's directory.
const WORK: &str = "backups";

async fn with_store<T: Send + 'static>(
    host: &Host,
    work: impl FnOnce(&Store) -> Result<T> + Send + 'static,
) -> Result<T> {
    let store = Store::new(&host.config.data_dir);
    run_on_blocking_thread(move || work(&store)).await
}

/// Returns the images of which the node has all files.
pub(in crate::runtime) async fn stored_ids(host: &Host) -> Result<BTreeSet<ImageId>> {
    with_store(host, |store| {
        let mut ids = BTreeSet::new();
        for id in [store.named("")?, store.named(IMAGE_PREFIX)?].concat() {
            ids.extend(store.has(&id)?.then_some(id));
        }
        Ok(ids)
    })
    .await
}

/// Returns an empty directory on the store's disk. The leader has a node do one such job at a time, so this
/// also removes what a kill has left.
pub(in crate::runtime) async fn work_directory(host: &Host) -> Result<TempDir> {
    with_store(host, |store| {
        let parent = store.dir.join(WORK);
        store.create_directory()?;
        if_exists(fs::remove_dir_all(&parent))?;
        fs::create_dir(&parent)?;
        Ok(TempDir::new_in(parent)?)
    })
    .await
}

/// Returns a directory with a hard link to each file of an image.
pub(in crate::runtime) async fn link_files(host: &Host, id: &ImageId) -> Result<TempDir> {
    let work = work_directory(host).await?;
    let id = id.clone();

    with_store(host, move |store| {
        let files = match store.complete_config(&id)? {
            Some(config) => store.files(&config, |_| true),
            None => vec![store.path(&id)],
        };
        // An image may have a layer twice.
        for file in BTreeSet::from_iter(files) {
            fs::hard_link(&file, work.path().join(file.strip_prefix(&store.dir)?))?;
        }
        Ok(work)
    })
    .await
}

/// Moves restored files into the store. Their names are their digests, so none replaces other content.
pub(in crate::runtime) async fn add_files(host: &Host, directory: PathBuf) -> Result<()> {
    with_store(host, move |store| {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            // The sweep takes an old file for unused before the image is complete.
            fs::File::open(entry.path())?.set_modified(std::time::SystemTime::now())?;
            fs::rename(entry.path(), store.dir.join(entry.file_name()))?;
        }
        Ok(fs::File::open(&store.dir)?.sync_all()?)
    })
    .await
}
