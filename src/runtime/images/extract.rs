//! Unpacks a container's exported root filesystem into a directory, for an image volume.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tar::EntryType;

/// The empty files and the symlink that Docker adds to every container.
const DOCKER_FILES: [&str; 6] =
    [".dockerenv", "dev/console", "etc/hostname", "etc/hosts", "etc/mtab", "etc/resolv.conf"];
/// The directories that Docker adds to every container, innermost first.
const DOCKER_DIRECTORIES: [&str; 6] = ["dev/pts", "dev/shm", "dev", "etc", "proc", "sys"];
const SETUID_AND_SETGID: u32 = 0o6000;

/// Unpacks an archive into the new directory `root`. Nothing is written outside it, and the result holds no
/// device, pipe or setuid program.
pub(super) fn unpack_root_filesystem(archive: impl Read, root: &Path) -> io::Result<()> {
    fs::create_dir(root)?;
    fs::set_permissions(root, fs::Permissions::from_mode(0o755))?;

    let mut archive = tar::Archive::new(archive);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(rustix::process::geteuid().is_root());
    archive.set_mask(SETUID_AND_SETGID);
    archive.set_overwrite(false);

    for entry in archive.entries()? {
        let mut entry = entry?;
        let is_special = matches!(
            entry.header().entry_type(),
            EntryType::Char | EntryType::Block | EntryType::Fifo
        );
        let path = entry.path()?.into_owned();
        let is_from_docker =
            entry.size() == 0 && DOCKER_FILES.iter().any(|file| path == Path::new(file));

        // `unpack_in` refuses paths that leave `root` through `..`, a symlink or a hard link.
        if !is_special && !is_from_docker {
            entry.unpack_in(root)?;
        }
    }

    for directory in DOCKER_DIRECTORIES.map(|directory| root.join(directory)) {
        // Remove the directories that Docker added. Removal fails harmlessly if the image has files in
        // them.
        if !directory.parent().is_some_and(|parent| parent != root && parent.is_symlink()) {
            fs::remove_dir(directory).ok();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an archive from types, paths and link targets. Its files are empty and setuid.
    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, path, target) in entries {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_mode(0o4755);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(0);
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_link_name_literal(target).unwrap();
            header.set_cksum();
            builder.append(&header, io::empty()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn only_the_plain_files_of_the_image_are_unpacked() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        let entries = [
            (EntryType::Regular, ".dockerenv", ""),
            (EntryType::Directory, "etc/", ""),
            (EntryType::Regular, "etc/hosts", ""),
            (EntryType::Char, "device", ""),
            (EntryType::Regular, "program", ""),
        ];
        unpack_root_filesystem(archive(&entries).as_slice(), &root).unwrap();
        assert_eq!(fs::read_dir(&root).unwrap().count(), 1);
        assert_eq!(root.join("program").metadata().unwrap().permissions().mode() & 0o7777, 0o755);
    }

    #[test]
    fn nothing_outside_the_directory_is_changed() {
        let dir = tempfile::tempdir().unwrap();
        let outside = dir.path().join("outside");
        fs::create_dir_all(outside.join("pts")).unwrap();
        fs::set_permissions(&outside, fs::Permissions::from_mode(0o700)).unwrap();
        let link = (EntryType::Symlink, "dev", "../outside");
        let entries = [
            (EntryType::Regular, "../outside/file", ""),
            (EntryType::Regular, "dev/file", ""),
            (EntryType::Directory, "dev", ""),
            (EntryType::Link, "file", "../outside/pts"),
        ];
        for (index, entry) in entries.into_iter().enumerate() {
            let root = dir.path().join(index.to_string());
            unpack_root_filesystem(archive(&[link, entry]).as_slice(), &root).ok();
            assert!(root.join("dev").is_symlink() && !root.join("file").exists(), "{entry:?}");
            assert_eq!(fs::read_dir(&outside).unwrap().count(), 1, "{entry:?}");
            assert_eq!(outside.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        }
    }
}
