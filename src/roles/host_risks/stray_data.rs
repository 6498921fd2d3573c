//! Finds running containers that keep data in a place that is deleted with the container or its pod.
//!
//! It reads `/proc` and lists Docker's anonymous volumes. It opens no file of a container, and touches no
//! PVC, whose server may hang. Everything here blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::model::risk::{Observation, Risk, StrayData};
use crate::stdx::os::mounts::{self, Mount};

/// These limits keep one container from using up the time for all. A database opens its files early.
const PROCESSES_PER_CONTAINER_MAX: usize = 16;
const ENTRIES_MAX: usize = 128;

/// The files by which the directories of PostgreSQL, MySQL, MariaDB and MongoDB are known.
const SERVER_FILES: [&str; 3] = ["PG_VERSION", "ibdata1", "WiredTiger.wt"];
/// The file extensions of SQLite and similar libraries, and of Redis where it is told to keep every write.
const EXTENSIONS: [&str; 4] = ["db", "sqlite", "sqlite3", "aof"];
/// The directories in which database files are meant to be temporary.
const THROWAWAY_DIRECTORIES: [&str; 5] = ["tmp", "run", "cache", ".cache", "nssdb"];

/// Returns the directories whose data would be lost. The diagnosis finds their pods.
pub(super) fn examine() -> Vec<Observation> {
    let mut containers = BTreeMap::<String, Vec<PathBuf>>::new();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let cgroups = fs::read_to_string(process.path().join("cgroup")).unwrap_or_default();
        if let Some(id) = cgroups.split(['/', '-', '.', '\n']).find(|word| is_docker_id(word)) {
            containers.entry(id.to_owned()).or_default().push(process.path());
        }
    }

    let mut seen = Vec::new();
    for (id, mut processes) in containers {
        processes.truncate(PROCESSES_PER_CONTAINER_MAX);

        // A copy of a directory includes those below it, which come right after it.
        let mut directories = Vec::from_iter(stray_directories(&processes));
        directories.dedup_by(|inner, outer| inner.starts_with(outer));
        for directory in directories {
            let directory = directory.display().to_string();
            // A master of release 0.4.0 reads only the detail, and needs it in this form.
            let observation = Risk::DataOutsidePvc.seen(format!("{id} {directory}"));
            let stray_data = Some(StrayData { container_id: id.clone(), directory });
            seen.push(Observation { stray_data, ..observation });
        }
    }
    seen
}

fn is_docker_id(word: &str) -> bool {
    word.len() == 64 && word.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Returns the paths in one container at which data would be lost. `processes` are the directories in `/proc`
/// of its processes.
fn stray_directories(processes: &[PathBuf]) -> BTreeSet<PathBuf> {
    let mounts = mounts::of_process(&processes[0]).unwrap_or_default();
    let mut found = BTreeSet::new();

    for process in processes {
        let files =
            written_files(process).filter(|file| is_database(file) && is_temporary(file, &mounts));
        found.extend(files.filter_map(|file| Some(file.parent()?.to_owned())));

        // An idle PostgreSQL has no telling file open, but works in its directory.
        let link = process.join("cwd");
        if let Ok(directory) = link.read_link()
            && is_temporary(&directory, &mounts)
            && SERVER_FILES.iter().any(|name| link.join(name).symlink_metadata().is_ok())
        {
            found.insert(directory);
        }
    }

    // Some programs open their database only for each request. And a container of an earlier release may have
    // an anonymous volume on top of its PVC.
    for Mount { point, .. } in mounts.iter().filter(|mount| is_anonymous(mount)) {
        let covers_volume = point.parent().is_some_and(|parent| !is_temporary(parent, &mounts));
        let mut files =
            entries(&processes[0].join("root").join(point.strip_prefix("/").unwrap_or(point)));
        if files.any(|file| covers_volume || is_database(&point.join(file.file_name()))) {
            found.insert(point.clone());
        }
    }
    found
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().take(ENTRIES_MAX).flatten()
}

/// Returns the files that a process has opened for writing. The mode of a descriptor's link shows that.
fn written_files(process: &Path) -> impl Iterator<Item = PathBuf> {
    let links = entries(&process.join("fd"));
    let written =
        links.filter(|link| link.metadata().is_ok_and(|link| link.mode() & libc::S_IWUSR != 0));
    written.filter_map(|link| link.path().read_link().ok())
}

fn is_database(file: &Path) -> bool {
    let has_extension = EXTENSIONS.iter().any(|known| file.extension() == Some(known.as_ref()));
    let is_throwaway =
        file.iter().any(|name| THROWAWAY_DIRECTORIES.iter().any(|known| name == *known));
    SERVER_FILES.iter().any(|name| file.ends_with(name)) || (has_extension && !is_throwaway)
}

/// Whether a path is in the container's own layer, an anonymous volume or an `emptyDir` on the disk.
fn is_temporary(path: &Path, mounts: &[Mount]) -> bool {
    let enclosing = mounts.iter().filter(|mount| path.starts_with(&mount.point));
    enclosing.max_by_key(|mount| mount.point.as_os_str().len()).is_some_and(|mount| {
        mount.point == Path::new("/")
            || is_anonymous(mount)
            || mount.root.iter().any(|name| name == "kubernetes.io~empty-dir")
    })
}

fn is_anonymous(mount: &Mount) -> bool {
    let name = mount.root.iter().nth_back(1).and_then(|name| name.to_str());
    mount.root.ends_with("_data") && name.is_some_and(is_docker_id)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Examines a process that has a PVC on `/pvc`, and that has one file open or in an anonymous volume.
    fn strays(file: &str, is_open: bool) -> Vec<PathBuf> {
        let process = tempfile::tempdir().unwrap();
        let anonymous = format!("/docker/volumes/{}/_data", "a".repeat(64));
        let table = format!(
            "1 1 0:1 / / rw\n2 1 8:1 /storage/pvc-1 /pvc rw\n3 2 8:1 {anonymous} /pvc/inner rw\n\
             4 1 8:1 {anonymous} /declared rw\n5 1 8:1 /kubernetes.io~empty-dir/a /empty rw\n"
        );
        fs::write(process.path().join("mountinfo"), table).unwrap();

        if is_open {
            fs::create_dir(process.path().join("fd")).unwrap();
            symlink(file, process.path().join("fd/3")).unwrap();
        } else {
            fs::create_dir_all(process.path().join(format!("root{file}"))).unwrap();
        }
        Vec::from_iter(stray_directories(&[process.path().to_owned()]))
    }

    #[test]
    fn a_database_is_stray_only_where_it_would_be_lost() {
        assert_eq!(strays("/app/shop.sqlite", true), [Path::new("/app")]);
        assert_eq!(strays("/empty/ibdata1", true), [Path::new("/empty")]);
        assert_eq!(strays("/declared/PG_VERSION", false), [Path::new("/declared")]);
        assert_eq!(strays("/pvc/inner/photo.jpg", false), [Path::new("/pvc/inner")]);

        for harmless in ["/pvc/shop.db", "/var/cache/index.db", "/app/access.log"] {
            assert!(strays(harmless, true).is_empty(), "{harmless}");
        }
        assert!(strays("/declared/access.log", false).is_empty());
    }
}
