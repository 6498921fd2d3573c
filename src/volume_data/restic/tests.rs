//! Tests with the real restic.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::XattrFlags;
use tempfile::TempDir;

use super::backup::BackupJob;
use super::error::{Cause, Error, Result};
use super::program::Restic;
use super::*;
use crate::stdx::skip::skipped;
use crate::stdx::{aead, ids};
use crate::volume_data::capture::Baseline;
use crate::volume_data::channel::Output;
use crate::volume_data::creation;
use crate::volume_data::job::{Backup, Location, Origin, Repository, Source};
use crate::volume_data::tree::{Metadata, Root, walk};

const ODD_FILES: &str = r#"
    mkdir -p a/b volume empty && echo one >a/b/file && ln a/b/file hard && mkfifo fifo
    echo odd >"$(printf 'odd\377\n"\\*')" && : >./-nothing
    ln -s /etc outside && ln -s "$(printf '\376')" a/odd-link
    truncate -s 16M sparse && echo end >>sparse
    chown -h 1234:5678 . hard outside && chmod 6751 hard && chmod 2750 ."#;

/// A volume and a repository.
struct Fixture {
    directory: TempDir,
    volume: PathBuf,
    repository: Repository,
    origin: Origin,
    output: Output,
}

impl Fixture {
    fn new() -> Option<Self> {
        Self::with_password(&ids::hex(&aead::random::<32>()))
    }

    fn with_password(password: &str) -> Option<Self> {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("data");
        fs::create_dir(&volume).unwrap();
        if live_mount::with_mount(&volume, &volume, || ()).unwrap().is_none() {
            skipped("it needs root and Linux 5.10");
            return None;
        }

        let seed = match seed(password) {
            Err(Error::NotInstalled) => {
                skipped("restic is not installed");
                return None;
            }
            seed => seed.unwrap(),
        };

        let files = creation::Directory(directory.path().join("repository"));
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(creation::plant(&files, &seed)).unwrap();

        let location = Location::Directory(files.0);
        let repository = Repository { location, password: password.to_owned() };
        let origin = Origin {
            namespace: "shop".to_owned(),
            claim: "db".to_owned(),
            handle: "a, b=c".to_owned(),
            capacity_bytes: 1 << 30,
            enforce_size: true,
            ..Origin::default()
        };
        Some(Self { directory, volume, repository, origin, output: Output::new(io::sink()) })
    }

    fn shell(&self, script: &str) {
        let status = Command::new("sh").args(["-ec", script]).current_dir(&self.volume).status();
        assert!(status.unwrap().success(), "{script}");
    }

    fn new_path(&self) -> PathBuf {
        self.directory.path().join(ids::suffix(8))
    }

    fn source(&self) -> Source {
        Source { directory: self.volume.clone(), scratch: self.new_path(), cgroups: Vec::new() }
    }

    fn backup(&self) -> Result<Backup> {
        backup(&self.repository, &self.source(), &self.origin, true, &self.output)
    }

    fn job<'a>(&'a self, source: &'a Source) -> BackupJob<'a> {
        BackupJob::new(&self.repository, source, &self.origin, false, &self.output).unwrap()
    }

    /// Runs one script before the live pass, and one after it.
    fn disturbed_backup(&self, before: &str, after: &str) -> Result<Backup> {
        let source = self.source();
        let mut job = self.job(&source);
        let baseline = Baseline::take(&source)?;

        self.shell(before);
        let live = job.read_live(&baseline, None)?;
        self.shell(after);
        job.finish(baseline, live)
    }

    fn restore(&self, backup: &Backup) -> Result<PathBuf> {
        let target = self.new_path();
        restore(&self.repository, &backup.id, &target, &self.output).map(|()| target)
    }

    fn assert_restores(&self, backup: &Backup) -> PathBuf {
        let restored = self.restore(backup).unwrap();
        assert_eq!(contents(&restored), contents(&self.volume));
        restored
    }

    fn count(&self, part: &str) -> usize {
        self.directory.path().join("repository").join(part).read_dir().unwrap().count()
    }
}

#[derive(Debug, PartialEq)]
struct Content {
    path: PathBuf,
    metadata: Metadata,
    linked_to: u32,
    checksum: Option<u32>,
}

fn contents(directory: &Path) -> Vec<Content> {
    let listing = walk(&Root::open(directory).unwrap(), None).unwrap().listing;

    let mut contents = Vec::new();
    for (index, entry) in listing.entries().iter().enumerate() {
        let path = listing.path(index);
        let data = entry.owns_data().then(|| fs::read(directory.join(&path)).unwrap());
        let checksum = data.as_deref().map(crc32fast::hash);

        // A staged file's time is off by a nanosecond.
        let mut metadata = entry.metadata.clone();
        metadata.modified_nanos |= 1;
        contents.push(Content { path, metadata, linked_to: entry.linked_to, checksum });
    }
    contents
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T>, cause: Cause) {
    let error = result.unwrap_err();
    assert!(error.is(cause), "{error}");
}

#[test]
fn all_kinds_of_files_survive_each_way_of_reading_them() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shell(ODD_FILES);
    for name in [".", "a", "sparse"] {
        let path = fixture.volume.join(name);
        rustix::fs::setxattr(path, "user.note", b"\xff\0", XattrFlags::empty()).unwrap();
    }

    let at_rest = fixture.backup().unwrap();
    assert_eq!(at_rest.origin, fixture.origin);
    assert_eq!(at_rest.bytes, (16 << 20) + 12);
    let restored = fixture.assert_restores(&at_rest);
    assert!(restored.join("sparse").metadata().unwrap().blocks() < 4096);

    let changes = "echo two >>hard; mv a moved; rmdir empty; echo new >empty; rm fifo";
    let changed = fixture.disturbed_backup("", changes).unwrap();
    fixture.assert_restores(&changed);

    let source = fixture.source();
    let copied = fixture.job(&source).finish(Baseline::take(&source).unwrap(), None).unwrap();
    fixture.assert_restores(&copied);
    assert_eq!(list(&fixture.repository).unwrap(), [at_rest, changed, copied]);
}

#[test]
fn a_change_that_keeps_the_size_and_the_time_is_backed_up() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shell("echo 1 >file; touch -d @1000 file");

    let during = fixture.disturbed_backup("", "echo 2 >file; touch -d @1000 file").unwrap();

    // The mark that makes the next pass read it again.
    assert_ne!(fixture.volume.join("file").metadata().unwrap().atime(), 1000);
    fixture.assert_restores(&during);

    fixture.shell("echo 3 >file; touch -d @1000 file");
    fixture.assert_restores(&fixture.backup().unwrap());
}

#[test]
fn a_placeholder_never_becomes_a_backup() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shell("mkdir a; echo data >a/file");

    for hide in ["mv a b", "mv a b; ln -s b a"] {
        let result = fixture.disturbed_backup(hide, "rm -f a; mv b a");
        assert!(matches!(result, Err(Error::NotRead(_))), "{result:?}");
    }
    assert_eq!(list(&fixture.repository).unwrap(), []);
}

#[test]
fn the_live_mount_follows_no_link_and_is_private() {
    let directory = tempfile::tempdir().unwrap();
    let volume = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/", volume.path().join("link")).unwrap();

    let link = directory.path().join("link");
    let listed = live_mount::with_mount(volume.path(), directory.path(), || link.read_dir());
    let Some(listed) = listed.unwrap() else { return skipped("it needs root and Linux 5.10") };

    assert_eq!(listed.unwrap_err().raw_os_error(), Some(libc::ELOOP));
    assert!(!link.is_symlink());
}

#[test]
fn forgetting_passes_a_dead_lock_and_keeps_parents_and_foreign_snapshots() {
    let Some(fixture) = Fixture::new() else { return };
    let empty = fixture.backup().unwrap();
    fixture.assert_restores(&empty);
    let kept = fixture.disturbed_backup("", "echo new >file").unwrap();

    let restic = Restic::new(&fixture.repository).unwrap();
    restic.query(&["backup", fixture.volume.to_str().unwrap()]).unwrap();

    // restic holds its lock by the time that it has read more than a pipe holds.
    let (stdin, mut feed) = io::pipe().unwrap();
    let mut holder =
        restic.command(&["backup", "--stdin"]).stdin(stdin).stdout(Stdio::null()).spawn().unwrap();
    feed.write_all(&vec![0; 2 << 20]).unwrap();

    let ids = [empty.id.clone(), "gone".to_owned()];
    assert_fails(forget(&fixture.repository, &ids, true), Cause::Locked);
    check(&fixture.repository, 1, 1).unwrap();

    holder.kill().unwrap();
    holder.wait().unwrap();
    forget(&fixture.repository, &ids, true).unwrap();

    assert_eq!(fixture.count("snapshots"), 3, "the backup, its live pass and the foreign one");
    assert_eq!(fixture.count("locks"), 0);
    assert!(matches!(fixture.restore(&empty), Err(Error::NoSuchBackup(_))));
    fixture.assert_restores(&kept);
}

#[test]
fn only_a_password_that_could_be_guessed_is_stretched() {
    for (password, is_stretched) in [("hunter2", true), (&"7f".repeat(32), false)] {
        let Some(fixture) = Fixture::with_password(password) else { return };
        assert_eq!(list(&fixture.repository).unwrap(), []);
        check(&fixture.repository, 1, 1).unwrap();

        let mut keys = fixture.directory.path().join("repository/keys").read_dir().unwrap();
        let key = fs::read(keys.next().unwrap().unwrap().path()).unwrap();
        let key: serde_json::Value = serde_json::from_slice(&key).unwrap();
        // restic picks its cost by timing this machine, so only our own is known.
        assert_eq!(key["N"].as_u64().unwrap() > 16, is_stretched, "{key}");

        let wrong = Repository { password: "7e".repeat(32), ..fixture.repository.clone() };
        assert_fails(list(&wrong), Cause::WrongPassword);
    }
}

#[test]
fn a_repository_without_its_config_is_missing() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shell("rm ../repository/config");

    assert_fails(fixture.backup(), Cause::Missing);
    assert_fails(list(&fixture.repository), Cause::Missing);
}

#[test]
fn a_damaged_pack_fails_the_check_and_the_restore() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shell("head -c 300000 /dev/urandom >file");
    let backup = fixture.backup().unwrap();

    fixture.shell(
        "pack=$(find ../repository/data -type f -size +100k)
         dd if=/dev/zero of=$pack seek=9 count=1 conv=notrunc status=none",
    );
    assert_fails(check(&fixture.repository, 1, 1), Cause::Damaged);
    assert_fails(fixture.restore(&backup), Cause::Damaged);
}
