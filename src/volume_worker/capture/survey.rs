//! Tracks which files may differ from what was read of them.
//!
//! An equal stamp does not always prove equal data. The kernel sets the time when a write begins, not when
//! it ends, and for a mapped page only when that turns dirty. A file is *settled* once both cases are ruled
//! out: from then on, no change leaves its stamp as it is.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::time::Duration;

use jiff::Timestamp;

use super::mappings::mapped_inodes;
use crate::volume_worker::tree::{At, Entry, Root, Walk, blocks, walk_since};

/// How long a direct or asynchronous write is assumed to take at most. Another process cannot wait for one.
pub(super) const DIRECT_WRITE_MAX: Duration = Duration::from_secs(2);
/// How long the kernel is assumed to throttle one buffered write at most.
const BUFFERED_WRITE_MAX: Duration = Duration::from_secs(300);

pub(super) struct Survey {
    pub walk: Walk,
    /// For each entry, whether it is a regular file that may have changed since the first walk.
    pub needs_copy: Vec<bool>,
    mapped: HashSet<u64>,
    pub has_pods: bool,
    /// tmpfs never writes pages back, so a mapped file there cannot be settled.
    is_in_memory: bool,
}

impl Survey {
    pub(super) fn first(root: &Root, has_pods: bool, moment: Timestamp) -> io::Result<Self> {
        let is_in_memory = rustix::fs::fstatfs(root)?.f_type == libc::TMPFS_MAGIC;
        let walk = walk_since(root, None, moment)?;
        let mapped = mapped_inodes()?;
        let mut survey = Self { walk, needs_copy: Vec::new(), mapped, has_pods, is_in_memory };

        for index in survey.walk.listing.indices() {
            let is_file = survey.walk.listing[index].metadata.is_file();
            let needs_copy = is_file && !survey.settle(root, index)?;
            survey.needs_copy.push(needs_copy);
        }

        Ok(survey)
    }

    /// Walks the directory again.
    pub(super) fn repeat(&mut self, root: &Root, moment: Timestamp) -> io::Result<()> {
        let next = walk_since(root, Some(&self.walk), moment)?;
        let counterparts = next.listing.counterparts(&self.walk.listing);

        let mut needs_copy = Vec::with_capacity(counterparts.len());
        for (entry, earlier) in next.listing.entries().iter().zip(counterparts) {
            let is_unchanged = earlier.is_some_and(|it| self.is_unchanged(it as usize, entry));
            needs_copy.push(entry.metadata.is_file() && !is_unchanged);
        }

        self.walk = next;
        self.needs_copy = needs_copy;
        Ok(())
    }

    fn is_unchanged(&self, index: usize, now: &Entry) -> bool {
        let earlier = &self.walk.listing[index];

        // Renaming a directory can make another hard link the first, which the caller may not have read.
        !self.needs_copy[index]
            && earlier.stamp == now.stamp
            && earlier.metadata == now.metadata
            && earlier.owns_data() == now.owns_data()
    }

    /// Must be called between a walk and [`Self::settle`]. The first write to a later mapping changes the
    /// stamp.
    pub(super) fn find_mappings(&mut self) -> io::Result<()> {
        self.mapped = mapped_inodes()?;
        Ok(())
    }

    pub(super) fn is_mapped(&self, entry: &Entry) -> bool {
        self.mapped.contains(&entry.stamp.inode)
    }

    /// Whether the last walk is a point in time without any staged file.
    pub(super) fn is_quiet(&self) -> bool {
        self.walk.disturbed_at.is_none() && !self.needs_copy.contains(&true)
    }

    /// One entry for each inode that needs a copy.
    pub(super) fn files_to_copy(&self) -> impl Iterator<Item = usize> {
        let listing = &self.walk.listing;
        let mut seen = HashSet::new();
        listing
            .indices()
            .filter(move |&it| self.needs_copy[it] && seen.insert(listing[it].stamp.inode))
    }

    /// Tries to settle a regular file, and returns whether it is settled.
    pub(super) fn settle(&self, root: &Root, index: usize) -> io::Result<bool> {
        let entry = &self.walk.listing[index];
        let Some(age) = self.walk.age(entry.stamp) else { return Ok(false) };
        let is_mapped = self.is_mapped(entry);
        if (self.has_pods && age < DIRECT_WRITE_MAX) || (is_mapped && self.is_in_memory) {
            return Ok(false);
        }

        let may_be_in_write = self.has_pods && age < BUFFERED_WRITE_MAX;
        if !is_mapped && !may_be_in_write {
            return Ok(true);
        }

        let path = self.walk.listing.path(index);
        let Some(file) = root.open_file(&path, entry.stamp.inode)? else { return Ok(false) };
        wait_for_buffered_write(&file).at("read", &path)?;

        if is_mapped {
            // Clean pages are write-protected, so the next write to one sets the file's time.
            file.sync_data().at("sync", &path)?;
        }
        Ok(true)
    }
}

/// A write holds the inode's lock. ext4 and Btrfs take it to look for data, and XFS to read.
fn wait_for_buffered_write(file: &File) -> io::Result<()> {
    blocks::next_data(file, 0)?;
    blocks::read(file, 0, &mut [0])
}
