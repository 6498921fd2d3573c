//! Tests with the real restic.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::fs::XattrFlags;
use tempfile::TempDir;

use super::backup::BackupJob;
use super::error::{Cause, Error, Result};
use super::program::Restic;
use super::*;
use crate::stdx::ids;
use crate::stdx::testing::skip::skipped;
use crate::volume_worker::capture::Baselines;
use crate::volume_worker::channel::Output;
use crate::volume_worker::creation;
use crate::volume_worker::job::{
    Backup, BackupOptions, Location, Member, Origin, Owner, Repository, Seed, Source,
};
use crate::volume_worker::lineage::Lineage;
use crate::volume_worker::tree::testing::Disk;
use crate::volume_worker::tree::{Metadata, Root, walk};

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
    /// Has a repository that release 0.2.0 made. Its key opens at once, which keeps these tests quick.
    fn new() -> Option<Self> {
        Self::with_seed(|_| serde_json::from_str(include_str!("seed-0.2.0.json")).unwrap())
    }

    fn with_seed(make_seed: fn(&str) -> Seed) -> Option<Self> {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("data");
        fs::create_dir(&volume).unwrap();
        if live_mount::with_mount(&volume, &volume, || ()).unwrap().is_none() {
            skipped("it needs root and Linux 5.10");
            return None;
        }

        let files = creation::Directory(directory.path().join("repository"));
        let location = Location::Directory(files.0.clone());
        let repository = Repository { location, password: "7f".repeat(32) };
        if matches!(Restic::new(&repository), Err(Error::NotInstalled)) {
            skipped("restic is not installed");
            return None;
        }

        let seed = make_seed(&repository.password);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(creation::plant(&files, &seed)).unwrap();

        let origin = Origin {
            namespace: "shop".to_owned(),
            claim: "db".to_owned(),
            handle: "a, b=c".to_owned(),
            capacity_bytes: 1 << 30,
            enforce_size: true,
            labels: [("app".to_owned(), "db".to_owned())].into(),
            lineage: lineage("own"),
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

    fn member(&self) -> Member {
        let source = Source {
            directory: self.volume.clone(),
            scratch: self.new_path(),
            cgroups: Vec::new(),
        };
        Member { source, origin: self.origin.clone() }
    }

    /// Makes volumes of the directories `data` and `log`.
    fn two_members(&self) -> [Member; 2] {
        ["data", "log"].map(|name| {
            let mut member = self.member();
            member.source.directory.push(name);
            member.origin.handle = name.to_owned();
            member
        })
    }

    fn backup(&self) -> Result<Backup> {
        Ok(backup(
            &self.repository,
            &[self.member()],
            &BackupOptions { is_manual: true, ..BackupOptions::default() },
            &self.output,
        )?
        .remove(0))
    }

    fn backup_with_read_back(&self) -> Result<Backup> {
        let options = BackupOptions { read_back: true, ..BackupOptions::default() };
        Ok(backup(&self.repository, &[self.member()], &options, &self.output)?.remove(0))
    }

    fn job<'a>(&'a self, volumes: &'a [Member]) -> BackupJob<'a> {
        BackupJob::new(&self.repository, volumes, &BackupOptions::default(), &self.output).unwrap()
    }

    /// Runs one script before the live pass, and one after it.
    fn disturbed_backups(
        &self,
        volumes: &[Member],
        before: &str,
        after: &str,
    ) -> Result<Vec<Backup>> {
        let mut job = self.job(volumes);
        let baselines = baselines(volumes);

        self.shell(before);
        let live = job.read_live(&baselines)?;
        self.shell(after);
        job.finish(baselines, live)
    }

    fn disturbed_backup(&self, before: &str, after: &str) -> Result<Backup> {
        Ok(self.disturbed_backups(&[self.member()], before, after)?.remove(0))
    }

    fn forget(&self, ids: &[String]) -> bool {
        let owner = Owner { cluster: "own".to_owned(), predecessors: vec!["lost".to_owned()] };
        forget(&self.repository, &owner, ids, true).unwrap()
    }

    /// Starts a backup that lasts until it is waited for.
    fn hold_lock(&self, cluster: &str) -> Child {
        let restic = Restic::for_cluster(&self.repository, cluster).unwrap();
        let mut command = restic.command(&["backup", "--stdin"]);
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();

        // restic holds its lock by the time that it has read more than a pipe holds.
        holder.stdin.as_mut().unwrap().write_all(&vec![0; 2 << 20]).unwrap();
        holder
    }

    fn restore(&self, backup: &Backup) -> Result<PathBuf> {
        let target = self.new_path();
        restore(&self.repository, &backup.id, &target, false, &self.output).map(|()| target)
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

fn after(previous: &[Backup]) -> BackupOptions {
    BackupOptions { previous: previous.to_vec(), ..BackupOptions::default() }
}

fn lineage(cluster: &str) -> Option<Box<Lineage>> {
    Some(Box::new(Lineage { cluster: cluster.to_owned(), ..Lineage::default() }))
}

fn baselines(volumes: &[Member]) -> Baselines {
    let sources: Vec<_> = volumes.iter().map(|volume| volume.source.clone()).collect();
    Baselines::take(&sources).unwrap()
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
    assert!(at_rest.disk_bytes.unwrap() < 4 << 20);
    let restored = fixture.assert_restores(&at_rest);
    assert!(restored.join("sparse").metadata().unwrap().blocks() < 4096);

    let changes = "echo two >>hard; mv a moved; rmdir empty; echo new >empty; rm fifo";
    let changed = fixture.disturbed_backup("", changes).unwrap();
    fixture.assert_restores(&changed);

    let volumes = [fixture.member()];
    let copied = fixture.job(&volumes).finish(baselines(&volumes), vec![None]).unwrap().remove(0);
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

    let mut killed = fixture.hold_lock("own");
    let mut other = fixture.hold_lock("copy");
    killed.kill().unwrap();
    killed.wait().unwrap();

    let ids = [empty.id.clone(), "gone".to_owned()];
    assert!(!fixture.forget(&ids));
    assert_eq!(fixture.count("locks"), 1);
    assert_eq!(check(&fixture.repository, 1, 1).unwrap(), None);

    assert!(other.wait().unwrap().success());
    assert!(fixture.forget(&ids));

    assert_eq!(fixture.count("snapshots"), 3, "the backup, its live pass and the foreign one");
    assert_eq!(fixture.count("locks"), 0);
    assert!(matches!(fixture.restore(&empty), Err(Error::NoSuchBackup(_))));
    fixture.assert_restores(&kept);
}

#[test]
fn a_new_repository_opens_only_with_its_password() {
    let Some(fixture) = Fixture::with_seed(|password| seed(password).unwrap()) else { return };
    assert_eq!(list(&fixture.repository).unwrap(), []);

    let wrong = Repository { password: "7e".repeat(32), ..fixture.repository.clone() };
    assert_fails(list(&wrong), Cause::WrongPassword);
}

#[test]
fn the_provisional_snapshots_of_other_clusters_stay() {
    let Some(fixture) = Fixture::new() else { return };
    for lineage in [lineage("own"), lineage("lost"), lineage("copy"), None] {
        let mut volumes = [fixture.member()];
        volumes[0].origin.lineage = lineage;
        fixture.job(&volumes).read_live(&baselines(&volumes)).unwrap();
    }

    assert!(fixture.forget(&[]));
    let left = snapshots::load(&Restic::new(&fixture.repository).unwrap()).unwrap();
    let clusters: Vec<_> = left.iter().map(|snapshot| snapshot.tag("cluster")).collect();
    assert_eq!(clusters, [Some("copy".to_owned()), None]);
}

#[test]
fn a_quiet_and_a_busy_volume_are_listed_with_one_time_and_their_annotations() {
    let Some(mut fixture) = Fixture::new() else { return };
    fixture.origin.annotations.insert("note".to_owned(), "a, b=c".to_owned());
    fixture.shell("mkdir data log; echo row >data/f; echo one >log/f");

    let volumes = fixture.two_members();
    let backups = fixture.disturbed_backups(&volumes, "", "echo two >>log/f").unwrap();
    assert_eq!(backups[0].time, backups[1].time);
    assert!(backups[0].fingerprint.is_some() && backups[1].fingerprint.is_none());

    let listed = list(&fixture.repository).unwrap();
    for (backup, volume) in backups.iter().zip(&volumes) {
        assert!(listed.contains(backup), "{listed:?}");
        assert_eq!(contents(&fixture.restore(backup).unwrap()), contents(&volume.source.directory));
    }

    let tags = Restic::new(&fixture.repository).unwrap().query(&["snapshots", "--json"]).unwrap();
    assert!(tags.contains("cluster=own"), "{tags}");
}

#[test]
fn only_volumes_that_are_all_unchanged_need_no_repository() {
    let Some(fixture) = Fixture::new() else { return };
    let Fixture { repository, output, .. } = &fixture;
    fixture.shell("mkdir data log; echo 1 >log/f; touch -d @1000 log/f");
    let volumes = fixture.two_members();
    let previous = backup(repository, &volumes, &after(&[]), output).unwrap();

    fixture.shell("rm ../repository/config");
    assert_eq!(backup(repository, &volumes, &after(&previous), output).unwrap(), previous);
    assert_fails(backup(repository, &volumes, &after(&previous[..1]), output), Cause::Missing);

    let mut relabelled = volumes.clone();
    relabelled[0].origin.labels.clear();
    assert_fails(backup(repository, &relabelled, &after(&previous), output), Cause::Missing);

    fixture.shell("echo 2 >log/f; touch -d @1000 log/f");
    assert_fails(backup(repository, &volumes, &after(&previous), output), Cause::Missing);
}

#[test]
fn a_backup_is_not_confirmed_without_its_snapshot_or_the_index_of_its_data() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shell("head -c 300000 /dev/urandom >file");
    let ids = [fixture.backup().unwrap().id, "1f".repeat(32)];
    assert!(confirm(&fixture.repository, &ids[..1]).unwrap());
    assert!(!confirm(&fixture.repository, &ids).unwrap());

    fixture.shell("find ../repository/data -type f -size +100k -delete");
    rebuild_index(&fixture.repository, "own").unwrap();
    assert!(!confirm(&fixture.repository, &ids[..1]).unwrap());
}

#[test]
fn no_backup_is_confirmed_while_a_pack_is_gone_or_cut_short() {
    for damage in ["-delete", "-exec truncate --size=1000 {} +"] {
        let Some(fixture) = Fixture::new() else { return };
        fixture.shell("head -c 300000 /dev/urandom >file");
        let ids = [fixture.backup().unwrap().id];
        assert!(confirm(&fixture.repository, &[]).unwrap());

        fixture.shell("chmod -R u+w ../repository/data");
        fixture.shell(&format!("find ../repository/data -type f -size +100k {damage}"));
        assert_fails(confirm(&fixture.repository, &ids), Cause::Damaged);
        assert_fails(confirm(&fixture.repository, &[]), Cause::Damaged);
    }
}

#[test]
fn huge_holes_are_refused_whenever_they_appear() {
    let Some(fixture) = Fixture::new() else { return };
    for result in [fixture.disturbed_backup("", "truncate -s 1T hole"), fixture.backup()] {
        assert!(matches!(result, Err(Error::TooSparse { .. })), "{result:?}");
    }
}

#[test]
#[ignore = "needs root; scripts/volume-test runs it"]
fn a_disk_within_its_reserve_is_backed_up_but_not_restored_to() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shell("head -c 4M /dev/urandom >file");
    let disk = Disk::format("mkfs.ext4");
    disk.fill_except(12 << 20);

    let mut member = fixture.member();
    member.source.scratch = disk.path.join("scratch");
    let id = fixture.disturbed_backups(&[member], "", "touch empty").unwrap().remove(0).id;

    let target = disk.path.join("target");
    disk.fill_except(17 << 20);
    let error = restore(&fixture.repository, &id, &target, false, &fixture.output).unwrap_err();
    assert!(error.to_string().contains("must stay free"), "{error}");

    disk.fill_except(19 << 20);
    restore(&fixture.repository, &id, &target, false, &fixture.output).unwrap();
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
    assert!(check(&fixture.repository, 1, 1).unwrap().unwrap().contains("is damaged"));
    assert_fails(fixture.restore(&backup), Cause::Damaged);

    // The index still lists the damaged data, so a new backup refers to it too.
    rebuild_index(&fixture.repository, "own").unwrap();
    assert!(matches!(fixture.backup_with_read_back(), Err(Error::NotReadBack(_))));
    assert_eq!(list(&fixture.repository).unwrap(), [backup]);
}

#[test]
fn lost_data_is_stored_again_once_the_index_is_rebuilt() {
    for lost in ["data -type f -size +100k", "data -type f -size -100k", "index -type f"] {
        let Some(fixture) = Fixture::new() else { return };
        fixture.shell(ODD_FILES);
        fixture.shell("head -c 300000 /dev/urandom >a/random");
        fixture.backup().unwrap();

        fixture.shell(&format!("find ../repository/{lost} -delete"));
        rebuild_index(&fixture.repository, "own").unwrap();

        let backup = fixture.backup_with_read_back().unwrap();
        assert!(backup.was_read_back);
        fixture.assert_restores(&backup);
    }
}

#[test]
fn a_repaired_or_shortened_backup_is_restored_only_on_request() {
    for tags in [
        &["--add=repaired"][..],
        &["--remove=bytes=4", "--add=bytes=5"],
        &["--remove=entries=2", "--add=entries=3"],
    ] {
        let Some(fixture) = Fixture::new() else { return };
        fixture.shell("echo one >file");
        let id = fixture.backup().unwrap().id;

        let restic = Restic::new(&fixture.repository).unwrap();
        assert!(restic.command(&["tag", &id]).args(tags).output().unwrap().status.success());
        let changed = list(&fixture.repository).unwrap().remove(0);

        assert!(matches!(fixture.restore(&changed), Err(Error::Incomplete)), "{tags:?}");
        restore(&fixture.repository, &changed.id, &fixture.new_path(), true, &fixture.output)
            .unwrap();
    }
}

#[test]
fn a_socket_is_not_missed_in_a_restore() {
    let Some(fixture) = Fixture::new() else { return };
    std::os::unix::net::UnixListener::bind(fixture.volume.join("socket")).unwrap();

    for backup in [fixture.backup(), fixture.disturbed_backup("", "echo new >file")] {
        assert!(!fixture.restore(&backup.unwrap()).unwrap().join("socket").exists());
    }
}

#[test]
fn an_unreadable_lock_is_removed_once_no_job_runs() {
    let Some(fixture) = Fixture::new() else { return };
    let mut other = fixture.hold_lock("copy");
    fixture.shell("echo cut >../repository/locks/$(echo cut | sha256sum | cut -c-64)");

    assert!(fixture.backup().is_err());
    assert_eq!(fixture.count("locks"), 2);

    assert!(other.wait().unwrap().success());
    fixture.assert_restores(&fixture.backup().unwrap());
}

#[test]
fn a_restore_test_reports_an_unreadable_or_missing_snapshot_as_damage() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shell("echo one >file");
    let id = fixture.backup().unwrap().id;

    for damage in ["chmod u+w $file && truncate --size=100 $file", "rm $file"] {
        fixture.shell(&format!("file=../repository/snapshots/{id} && {damage}"));
        let error = test_restore(&fixture.repository, &id, None, &fixture.output).unwrap_err();
        assert!(error.to_string().contains(crate::volume_worker::job::DAMAGE_FOUND), "{error}");
    }
}

#[test]
fn a_restore_test_notices_changed_bytes_with_and_without_scratch_space() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.shell("head -c 1M /dev/urandom >file");
    let id = fixture.backup().unwrap().id;
    let test =
        |target: Option<&Path>| test_restore(&fixture.repository, &id, target, &fixture.output);

    let target = fixture.new_path();
    assert!(test(Some(&target)).unwrap() && test(None).unwrap());
    assert_eq!(contents(&target), contents(&fixture.volume));

    fixture.shell("echo rot | dd of=$(ls -S ../repository/data/*/* | head -1) seek=9 conv=notrunc status=none");
    assert!(test(Some(&fixture.new_path())).is_err() && test(None).is_err());
}
