//! Turns a point in time into a tree of files.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use super::Capture;
use crate::volume_worker::tree::{At, Root, space};

impl Capture {
    /// Fills the empty `directory`, and uses up the staged copies. Every other file is a hole with its size
    /// and time. `has_parent` says whether restic will compare the tree with a live snapshot.
    pub(crate) fn build_tree(&self, directory: &Path, has_parent: bool) -> io::Result<()> {
        let listing = &self.listing;
        let root = Root::open(directory)?;
        let has_nanos = fs::metadata(directory).at("inspect", directory)?.ctime_nsec() != 0;
        space::require(&root, 0, listing.entries().len() as u64).at("fill", directory)?;

        for index in listing.indices().skip(1) {
            let path = listing.path(index);
            if let Some(first) = listing[index].first_link() {
                root.link(&listing.path(first), &path)?;
            } else if let Some(staged) = self.staged(index) {
                root.move_in(&staged, &path)?;
            } else {
                root.create(&path, &listing[index].metadata)?;
            }
        }

        for index in listing.indices().rev() {
            let mut metadata = listing[index].metadata.clone();

            // Data can change while the size and the time do not, and restic would then take a staged file
            // for a hole. So its time is off by the smallest step that the file system keeps.
            if has_parent && self.staged(index).is_some() {
                if has_nanos {
                    metadata.modified_nanos ^= 1;
                } else {
                    metadata.modified_seconds = metadata.modified_seconds.saturating_add(1);
                }
            }
            root.set_metadata(&listing.path(index), &metadata)?;
        }
        Ok(())
    }
}
