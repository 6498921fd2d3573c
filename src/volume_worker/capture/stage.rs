//! The copies of changed files in the scratch directory.
//!
//! A copy is named after its source's inode, so that a renamed file, such as a recycled log segment, keeps
//! it.

use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;

use super::patch::patch;
use super::snapshot::Subvolume;
use super::survey::Survey;
use crate::volume_worker::job::Source;
use crate::volume_worker::tree::{At, Entry, Root, Stamp, space};

const COPYING: &str = "make a temporary copy of";
/// The pods are not using their cores meanwhile. More threads would only wait for the memory.
pub(super) const THREADS_IN_PAUSE: u64 = 4;

pub(super) struct Stage {
    directory: PathBuf,
    copies: HashMap<u64, Staged>,
    /// Whether the last attempt at a reflink succeeded.
    has_reflinks: bool,
    /// With this, nothing is copied before the end of the pause.
    subvolume: Option<Subvolume>,
    /// How long a rehearsal has taken to update the copies. It is zero if there was none.
    pub expected_pause: Duration,
}

struct Staged {
    size: u64,
    /// The source's stamp, if it was settled. The copy is exact for as long as the source has it.
    exact_for: Option<Stamp>,
}

impl Stage {
    pub(super) fn new(source: &Source) -> Self {
        Self {
            directory: source.scratch.join("staged"),
            copies: HashMap::new(),
            has_reflinks: false,
            subvolume: Subvolume::of(source),
            expected_pause: Duration::ZERO,
        }
    }

    pub(super) fn create_directory(&self) -> io::Result<()> {
        let directory = &self.directory;
        DirBuilder::new().recursive(true).mode(0o700).create(directory).at("create", directory)
    }

    pub(super) fn find(&self, entry: &Entry) -> Option<PathBuf> {
        let inode = entry.stamp.inode;
        self.copies.contains_key(&inode).then(|| self.path(inode))
    }

    fn path(&self, inode: u64) -> PathBuf {
        self.directory.join(inode.to_string())
    }

    /// How much would have to be copied, and not only compared.
    pub(super) fn new_bytes(&self, survey: &Survey) -> u64 {
        if self.has_reflinks || self.subvolume.is_some() {
            return 0;
        }

        let mut bytes = 0_u64;
        for index in survey.files_to_copy() {
            let entry = &survey.walk.listing[index];
            let staged = self.copies.get(&entry.stamp.inode).map_or(0, |copy| copy.size);
            bytes = bytes.saturating_add(entry.metadata.size.saturating_sub(staged));
        }
        bytes
    }

    pub(super) fn remove_unused(&mut self, survey: &Survey) -> io::Result<()> {
        let mut unused: HashSet<u64> = self.copies.keys().copied().collect();
        for index in survey.files_to_copy() {
            unused.remove(&survey.walk.listing[index].stamp.inode);
        }

        for inode in unused {
            let path = self.path(inode);
            fs::remove_file(&path).at("remove", &path)?;
            self.copies.remove(&inode);
        }
        Ok(())
    }

    /// Copies a file that may be changing, to leave less for the pause.
    pub(super) fn copy_live(
        &mut self,
        root: &Root,
        survey: &Survey,
        index: usize,
        threads: u64,
    ) -> io::Result<()> {
        let entry = &survey.walk.listing[index];
        if self.is_exact(entry) || self.subvolume.is_some() {
            return Ok(());
        }

        let path = survey.walk.listing.path(index);
        let Some(source) = root.open_file(&path, entry.stamp.inode)? else { return Ok(()) };
        let exact_for = survey.settle(root, index)?.then_some(entry.stamp);

        let copy = self.open_copy(entry, exact_for).at(COPYING, &path)?;
        if !self.reflink(&source, &copy) {
            patch(&source, &copy, entry.metadata.size, threads).at(COPYING, &path)?;
        }
        Ok(())
    }

    /// Makes a file's copy exact. Returns false if the file has changed since the walk.
    pub(super) fn copy_paused(
        &mut self,
        root: &Root,
        survey: &Survey,
        index: usize,
    ) -> io::Result<bool> {
        let entry = &survey.walk.listing[index];
        if self.is_exact(entry) {
            return Ok(true);
        }

        let path = survey.walk.listing.path(index);
        let Some(source) = root.open_file(&path, entry.stamp.inode)? else { return Ok(false) };

        let copy = self.open_copy(entry, None).at(COPYING, &path)?;
        if !self.reflink(&source, &copy) {
            let size = entry.metadata.size;
            let differed = patch(&source, &copy, size, THREADS_IN_PAUSE).at(COPYING, &path)?;

            // Only the data shows a process that is not paused and writes through a mapping.
            let must_recheck = differed && survey.is_mapped(entry);
            if must_recheck && patch(&source, &copy, size, THREADS_IN_PAUSE).at(COPYING, &path)? {
                return Ok(false);
            }
        }

        Ok(Stamp::of(&source).at("inspect", &path)? == entry.stamp)
    }

    pub(super) fn sync_disk(&self) -> io::Result<()> {
        rustix::fs::syncfs(Root::open(&self.directory)?).at("sync the disk of", &self.directory)
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        self.subvolume.as_ref().map_or(Ok(()), Subvolume::flush)
    }

    /// Takes a snapshot in the pause that began at `moment`, and returns whether there is one. Even on Btrfs,
    /// the host may lack the program, or have a swap file in the subvolume.
    pub(super) fn take_snapshot(&mut self, moment: Timestamp) -> bool {
        self.subvolume.take_if(|subvolume| subvolume.take_snapshot(moment).is_err());
        self.uses_snapshots()
    }

    pub(super) fn uses_snapshots(&self) -> bool {
        self.subvolume.is_some()
    }

    /// Returns the volume as it is in the snapshot, if there is one.
    pub(super) fn open_snapshot(&self) -> io::Result<Option<Root>> {
        self.subvolume.as_ref().map_or(Ok(None), Subvolume::open_snapshot)
    }

    pub(super) fn remove_snapshot(&mut self) -> io::Result<()> {
        self.subvolume.as_mut().map_or(Ok(()), Subvolume::remove_snapshot)
    }

    /// Makes the copies that the pause has left out.
    pub(super) fn copy_from_snapshot(&mut self, survey: &Survey) -> io::Result<()> {
        let Some(root) = self.open_snapshot()? else { return Ok(()) };

        for index in survey.files_to_copy() {
            let entry = &survey.walk.listing[index];
            let path = survey.walk.listing.path(index);
            let size = entry.metadata.size;

            let source = match root.open_file(&path, entry.stamp.inode)? {
                Some(file) if file.metadata()?.len() == size => file,
                _ => return Err(io::Error::other("it changed in the pause")).at(COPYING, &path),
            };

            let copy = self.open_copy(entry, None).at(COPYING, &path)?;
            if !self.reflink(&source, &copy) {
                patch(&source, &copy, size, 1).at(COPYING, &path)?;
            }
        }

        self.remove_snapshot()
    }

    fn is_exact(&self, entry: &Entry) -> bool {
        let Some(copy) = self.copies.get(&entry.stamp.inode) else { return false };
        copy.exact_for == Some(entry.stamp) && copy.size == entry.metadata.size
    }

    fn open_copy(&mut self, entry: &Entry, exact_for: Option<Stamp>) -> io::Result<File> {
        let path = self.path(entry.stamp.inode);
        let copy =
            File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        space::require(&copy, 0, 1)?;

        let size = entry.metadata.size;
        copy.set_len(size)?;
        self.copies.insert(entry.stamp.inode, Staged { size, exact_for });
        Ok(copy)
    }

    /// File systems refuse reflinks with many different errors, and Btrfs does so for single files. A real
    /// fault shows again in the ordinary copy.
    fn reflink(&mut self, source: &File, copy: &File) -> bool {
        self.has_reflinks = rustix::fs::ioctl_ficlone(copy, source).is_ok();
        self.has_reflinks
    }
}
