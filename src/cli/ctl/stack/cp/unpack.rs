//! Unpacks a container's tar archive on this machine, and never writes outside the destination.
//!
//! The container decides what is in the archive. So each path is opened one directory at a time from the
//! destination, and no symbolic link is followed, whether it has come from the archive or was there before.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufWriter, Read};
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno;
use tar::{Entry, EntryType, Header};

use super::{Owners, Placement};
use crate::cli::ctl::output::notice;

/// The size of each write to a large file. `io::copy` alone would use 8 KiB.
const WRITE_BYTES: u64 = 256 << 10;
const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);
const NEW_FILE: OFlags =
    OFlags::WRONLY.union(OFlags::CREATE).union(OFlags::EXCL).union(OFlags::CLOEXEC);

/// What an archive has been made of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Top {
    /// Its only entry has the file's name.
    File,
    /// Its paths start inside the directory.
    Directory,
}

/// What a file gets once it is complete.
struct Attributes {
    mode: Mode,
    owner: Option<(Uid, Gid)>,
    times: Timestamps,
}

struct Destination<'a> {
    root: OwnedFd,
    top: Top,
    name: &'a OsStr,
    owners: Owners,
    /// Their attributes are set last, because a mode may forbid writing, and each new file changes the time.
    directories: Vec<(PathBuf, Attributes)>,
}

pub(super) fn unpack(
    input: impl Read,
    top: Top,
    placement: &Placement,
    owners: Owners,
) -> Result<()> {
    let Placement { directory, name } = placement;
    let root = fs::open(directory, DIRECTORY, Mode::empty())
        .with_context(|| format!("cannot open the directory {}", directory.display()))?;
    let mut destination = Destination { root, top, name, owners, directories: Vec::new() };

    let mut archive = tar::Archive::new(input);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = destination.path_for(&entry.path()?)?;
        if !path.as_os_str().is_empty() {
            let written = destination.write(&path, &mut entry);
            written.with_context(|| format!("cannot write {}", directory.join(&path).display()))?;
        }
    }
    io::copy(&mut archive.into_inner(), &mut io::sink())?;

    for (path, attributes) in destination.directories.iter().rev() {
        let set = destination.open(path).and_then(|opened| attributes.apply(&opened));
        set.with_context(|| format!("cannot finish {}", directory.join(path).display()))?;
    }
    Ok(())
}

impl Attributes {
    fn of(header: &Header, owners: Owners) -> Result<Self> {
        let time = Timespec { tv_sec: header.mtime()?.try_into()?, tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };
        if owners == Owners::OfDestination {
            // A setuid bit would lend this user's rights to a program from the container.
            return Ok(Self {
                mode: Mode::from_raw_mode(header.mode()? & 0o1777),
                owner: None,
                times,
            });
        }

        let [user, group] = [header.uid()?, header.gid()?].map(i32::try_from);
        let owner = (Uid::from_raw(user?.unsigned_abs()), Gid::from_raw(group?.unsigned_abs()));
        Ok(Self { mode: Mode::from_raw_mode(header.mode()? & 0o7777), owner: Some(owner), times })
    }

    fn apply(&self, file: &OwnedFd) -> Result<()> {
        if let Some((user, group)) = self.owner {
            fs::fchown(file, Some(user), Some(group)).context("cannot set its owner")?;
        }
        fs::fchmod(file, self.mode)?;
        Ok(fs::futimens(file, &self.times)?)
    }
}

impl Destination<'_> {
    /// Returns the path from the root for a path in the archive. It has only plain names.
    fn path_for(&self, in_archive: &Path) -> Result<PathBuf> {
        let mut names = Vec::new();
        for component in in_archive.components() {
            match component {
                Component::Normal(name) => names.push(name),
                Component::CurDir | Component::RootDir => {}
                _ => bail!("the container has sent the path {in_archive:?}, which leads outside"),
            }
        }

        if self.top == Top::File {
            ensure!(names.len() == 1, "the container has sent more than the file: {in_archive:?}");
            names.clear();
        }
        Ok([self.name].into_iter().chain(names).collect())
    }

    fn open(&self, directory: &Path) -> Result<OwnedFd> {
        let mut opened = self.root.try_clone()?;
        for name in directory {
            opened = fs::openat(&opened, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())
                .with_context(|| format!("{} is no directory", name.display()))?;
        }
        Ok(opened)
    }

    /// Returns the directory that has a path, and the path's last name.
    fn open_parent<'p>(&self, path: &'p Path) -> Result<(OwnedFd, &'p OsStr)> {
        let name = path.file_name().context("the path has no name")?;
        Ok((self.open(path.parent().unwrap_or(Path::new("")))?, name))
    }

    fn write(&mut self, path: &Path, entry: &mut Entry<impl Read>) -> Result<()> {
        let attributes = Attributes::of(entry.header(), self.owners)?;
        let (parent, name) = self.open_parent(path)?;
        let kind = entry.header().entry_type();

        if kind.is_dir() {
            match fs::mkdirat(&parent, name, Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => drop(self.open(path)?),
                Err(error) => return Err(error.into()),
            }
            self.directories.push((path.to_owned(), attributes));
            return Ok(());
        }
        if kind.is_character_special() || kind.is_block_special() {
            notice!("Warning: {} is left out: it is a device", path.display());
            return Ok(());
        }

        // An existing file is replaced, and not overwritten, because it may be a link to another one.
        match fs::unlinkat(&parent, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }

        let target = entry.link_name()?.unwrap_or_default().into_owned();
        match kind {
            EntryType::Symlink => fs::symlinkat(&target, &parent, name)?,
            EntryType::Fifo => fs::mknodat(&parent, name, FileType::Fifo, attributes.mode, 0)?,
            EntryType::Link => {
                let target = self.path_for(&target)?;
                let (target_parent, target_name) = self.open_parent(&target)?;
                return Ok(fs::linkat(
                    &target_parent,
                    target_name,
                    &parent,
                    name,
                    AtFlags::empty(),
                )?);
            }
            _ => {
                let file = File::from(fs::openat(&parent, name, NEW_FILE, Mode::RUSR)?);
                let mut file =
                    BufWriter::with_capacity(entry.size().min(WRITE_BYTES) as usize, file);
                ensure!(io::copy(entry, &mut file)? == entry.size(), "the archive is cut off");
                return attributes.apply(&file.into_inner()?.into());
            }
        }

        if let Some((user, group)) = attributes.owner {
            fs::chownat(&parent, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use super::*;
    use crate::cli::ctl::stack::cp::pack::pack;

    /// Returns an archive of empty entries, each with its type, path and link target.
    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, path, target) in entries {
            let mut header = Header::new_old();
            header.set_entry_type(*kind);
            header.set_mode(0o755);
            header.set_mtime(1);
            header.set_size(0);
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_link_name_literal(target).unwrap();
            header.set_cksum();
            builder.append(&header, io::empty()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn a_directory_arrives_with_its_links_and_modes_but_no_setuid_bit() {
        let root = tempfile::tempdir().unwrap();
        let source = root.path().join("source");
        std::fs::create_dir_all(source.join("bin")).unwrap();
        std::fs::write(source.join("bin/tool"), [0, 255, 10]).unwrap();
        std::fs::set_permissions(source.join("bin/tool"), PermissionsExt::from_mode(0o4750))
            .unwrap();
        symlink("/etc/passwd", source.join("link")).unwrap();

        let mut packed = Vec::new();
        pack(&mut packed, &source, Path::new(""), Owners::OfDestination).unwrap();
        std::fs::create_dir(root.path().join("copy")).unwrap();
        let placement = Placement { directory: root.path().to_owned(), name: "copy".into() };
        unpack(&packed[..], Top::Directory, &placement, Owners::OfDestination).unwrap();

        let copy = root.path().join("copy");
        assert_eq!(std::fs::read(copy.join("bin/tool")).unwrap(), [0, 255, 10]);
        assert_eq!(copy.join("bin/tool").metadata().unwrap().mode() & 0o7777, 0o750);
        assert_eq!(copy.join("link").read_link().unwrap(), Path::new("/etc/passwd"));
    }

    #[test]
    fn an_archive_writes_nothing_outside_the_destination() {
        use EntryType::{Directory, Link, Regular, Symlink};

        let root = tempfile::tempdir().unwrap();
        let outside = root.path().join("outside");
        std::fs::create_dir(&outside).unwrap();
        std::fs::write(outside.join("file"), "kept").unwrap();

        for (entries, is_accepted) in [
            (&[(Regular, "../outside/file", "")][..], false),
            (&[(Symlink, "way", "../outside"), (Regular, "way/file", "")], false),
            (&[(Symlink, "way", "../outside"), (Directory, "way", "")], false),
            (&[(Symlink, "way", "../outside"), (Link, "file", "way/file")], false),
            (&[(Link, "file", "../outside/file")], false),
            (&[(Symlink, "file", "../outside/file"), (Regular, "file", "")], true),
        ] {
            let inside = tempfile::tempdir_in(root.path()).unwrap();
            let placement = Placement { directory: inside.path().to_owned(), name: "".into() };
            let unpacked =
                unpack(&archive(entries)[..], Top::Directory, &placement, Owners::OfDestination);

            assert_eq!(unpacked.is_ok(), is_accepted, "{entries:?}");
            assert_eq!(std::fs::read(outside.join("file")).unwrap(), b"kept");
            assert_eq!(outside.join("file").metadata().unwrap().nlink(), 1);
        }
    }
}
