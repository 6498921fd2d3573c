//! Tests that a capture is one point in time, or fails.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::slice;

use tempfile::TempDir;

use super::{Baseline, Baselines, Capture};
use crate::volume_worker::job::Source;
use crate::volume_worker::tree::testing::{Disk, memory_directory};

/// Writes a rising number to the start of `a` and then to its end, through a mapping. With an argument, it
/// does so once for each line of input. Otherwise it never stops, and also writes the number to `b`.
const WRITER: &str = "
import itertools, mmap, os, sys
a, b = (os.open(name, os.O_RDWR | os.O_CREAT) for name in 'ab')
os.write(a, b'x' * (1 << 20))
numbers = memoryview(mmap.mmap(a, 0)).cast('Q')
for number in itertools.count(1):
    numbers[0] = number
    numbers[-1] = number
    if not sys.argv[1:]: os.pwrite(b, number.to_bytes(8, sys.byteorder), 0)
    if sys.argv[1:] or number == 1: print(flush=True)
    if sys.argv[1:]: input()
";

struct Writer {
    process: Child,
    output: BufReader<ChildStdout>,
    cgroups: Vec<PathBuf>,
}

impl Writer {
    fn start(source: &Source, arguments: &[&str]) -> Self {
        let mut command = Command::new("python3");
        command.args(["-c", WRITER]).args(arguments).current_dir(&source.directory);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

        let output = BufReader::new(process.stdout.take().unwrap());
        let mut writer = Self { process, output, cgroups: source.cgroups.clone() };
        for cgroup in &source.cgroups {
            fs::create_dir(cgroup).unwrap();
            fs::write(cgroup.join("cgroup.procs"), writer.process.id().to_string()).unwrap();
        }

        assert_eq!(writer.output.skip_until(b'\n').unwrap(), 1);
        writer
    }

    fn step(&mut self) {
        self.process.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        assert_eq!(self.output.skip_until(b'\n').unwrap(), 1);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        self.cgroups.iter().for_each(|cgroup| fs::remove_dir(cgroup).unwrap());
    }
}

fn source_in(directory: &Path) -> Source {
    let volume = directory.join("volume");
    fs::create_dir_all(&volume).unwrap();
    Source { directory: volume, scratch: directory.join("scratch"), cgroups: Vec::new() }
}

fn staged(capture: &Capture, name: &str) -> Option<Vec<u8>> {
    let index = capture.listing.find(Path::new(name)).unwrap();
    capture.staged(index).map(|path| fs::read(path).unwrap())
}

/// Creates two volumes. The file `b` of a writer in the first is in the second.
fn two_sources_in(directory: &Path) -> [Source; 2] {
    let sources = ["data", "log"].map(|name| source_in(&directory.join(name)));
    std::os::unix::fs::symlink(sources[1].directory.join("b"), sources[0].directory.join("b"))
        .unwrap();
    sources
}

/// Reads the writer's files as a backup would, and checks that they are in a state that they really had.
fn capture_numbers(sources: &[Source; 2]) -> io::Result<u64> {
    let baselines = Baselines::take(sources)?;
    let live_a = fs::read(sources[0].directory.join("a"))?;
    let live_b = fs::read(sources[1].directory.join("b"))?;
    let captures = baselines.capture()?.volumes;

    let a = staged(&captures[0], "a").unwrap_or(live_a);
    let b = staged(&captures[1], "b").unwrap_or(live_b);
    let numbers = [b.first_chunk(), a.last_chunk(), a.first_chunk()];
    let numbers = numbers.map(|bytes| u64::from_ne_bytes(*bytes.unwrap()));
    assert!(numbers.is_sorted() && numbers[2] - numbers[0] <= 1, "{numbers:?}");

    sources.iter().try_for_each(|source| fs::remove_dir_all(&source.scratch))?;
    Ok(numbers[0])
}

#[test]
fn only_changed_and_unread_files_are_staged() {
    let directory = memory_directory();
    let source = source_in(directory.path());
    for name in ["changed", "same", "unread"] {
        fs::write(source.directory.join(name), "old").unwrap();
    }

    let mut baselines = Baselines::take(slice::from_ref(&source)).unwrap();
    let baseline = &mut baselines.volumes[0];
    baseline.mark_unread(baseline.listing().find(Path::new("unread")).unwrap());

    let mut file = File::options().write(true).open(source.directory.join("changed")).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all(b"new").unwrap();
    file.set_modified(modified).unwrap();

    let capture = baselines.capture().unwrap().volumes.remove(0);
    assert_eq!(staged(&capture, "changed").unwrap(), b"new");
    assert_eq!(staged(&capture, "unread").unwrap(), b"old");
    assert_eq!(staged(&capture, "same"), None);
}

#[test]
fn volumes_are_quiet_only_as_of_one_moment() {
    let directory = memory_directory();
    let sources = two_sources_in(directory.path());
    let mut baselines = Baselines::take(&sources).unwrap();
    let moment = baselines.quiet_at().unwrap();
    assert!(baselines.volumes.iter().all(|volume| volume.survey.walk.started == moment));

    // This is a change between the walks of the two, which needs no staged file.
    fs::create_dir(sources[1].directory.join("new")).unwrap();
    let Baseline { root, survey, .. } = &mut baselines.volumes[1];
    survey.repeat(root, moment).unwrap();
    assert_eq!(baselines.quiet_at(), None);
}

#[test]
fn a_write_to_a_mapped_page_that_was_already_dirty_is_noticed() {
    for directory in [TempDir::new().unwrap(), memory_directory()] {
        let source = source_in(directory.path());
        let mut writer = Writer::start(&source, &["by steps"]);

        let baselines = Baselines::take(slice::from_ref(&source)).unwrap();
        writer.step();

        let data = staged(&baselines.capture().unwrap().volumes.remove(0), "a").unwrap();
        assert_eq!(data[..8], 2_u64.to_ne_bytes());
    }
}

#[test]
fn a_writer_that_is_not_paused_never_causes_a_torn_copy() {
    let directory = memory_directory();
    let sources = two_sources_in(directory.path());
    let _writer = Writer::start(&sources[0], &[]);

    // A capture succeeds if the writer happens to get no CPU.
    for error in (0..5).filter_map(|_| capture_numbers(&sources).err()) {
        assert!(error.to_string().contains("kept changing"), "{error}");
    }
}

#[test]
fn a_write_between_the_last_walk_and_the_copy_is_noticed() {
    let directory = memory_directory();
    let source = source_in(directory.path());
    fs::write(source.directory.join("f"), "old").unwrap();

    let Baseline { root, survey, mut stage } =
        Baselines::take(slice::from_ref(&source)).unwrap().volumes.remove(0);
    stage.create_directory().unwrap();
    assert!(stage.copy_paused(&root, &survey, 1).unwrap());

    fs::write(source.directory.join("f"), "new").unwrap();
    assert!(!stage.copy_paused(&root, &survey, 1).unwrap());
}

#[test]
#[ignore = "needs root; scripts/volume-test runs it"]
fn a_paused_writer_is_captured_on_each_file_system_and_with_each_freezer() {
    let hierarchies = ["/sys/fs/cgroup", "/sys/fs/cgroup/freezer", "/sys/fs/cgroup/unified"];
    let mut hierarchies = hierarchies.map(Path::new).to_vec();
    hierarchies.retain(|path| path.join("cgroup.procs").exists());
    assert!(!hierarchies.is_empty());

    for mkfs in ["mkfs.ext4", "mkfs.ext4 -I 128", "mkfs.xfs", "mkfs.btrfs"] {
        let disk = Disk::format(mkfs);
        let mut sources = two_sources_in(&disk.path);

        // On Btrfs, this one is captured by a snapshot, and the other by reflinks.
        fs::rename(&sources[0].directory, disk.path.join("top")).unwrap();
        sources[0].directory = disk.path.join("top");

        for hierarchy in &hierarchies {
            let cgroup = hierarchy.join(format!("clusterd-capture-test-{}", std::process::id()));
            sources[0].cgroups = vec![cgroup];
            let _writer = Writer::start(&sources[0], &[]);

            let numbers = [(); 3].map(|()| capture_numbers(&sources).unwrap());
            assert!(numbers[0] < numbers[2], "{mkfs}: the writer was not thawed");
        }
    }
}

#[test]
#[ignore = "needs root; scripts/volume-test runs it"]
fn a_file_larger_than_the_free_space_needs_reflinks_and_never_fills_the_disk() {
    for mkfs in ["mkfs.ext4", "mkfs.xfs", "mkfs.btrfs"] {
        let disk = Disk::format(mkfs);
        let source = source_in(&disk.path);
        let baselines = Baselines::take(slice::from_ref(&source)).unwrap();

        let data = vec![1; disk.free_bytes() as usize * 6 / 10];
        fs::write(source.directory.join("large"), &data).unwrap();

        let result = baselines.capture();
        if mkfs == "mkfs.ext4" {
            assert_eq!(result.err().unwrap().kind(), ErrorKind::StorageFull);
        } else {
            assert!(staged(&result.unwrap().volumes[0], "large") == Some(data));
        }
        assert!(disk.free_bytes() > 10 << 20);
    }
}

#[test]
#[ignore = "needs root; scripts/volume-test runs it"]
fn a_snapshot_shows_the_writes_in_the_pause_and_none_after_it() {
    let disk = Disk::format("mkfs.btrfs");
    let source = source_in(&disk.path);
    let file = source.directory.join("f");

    for is_in_pause in [false, true] {
        let mut baselines = Baselines::take(slice::from_ref(&source)).unwrap();
        baselines.volumes[0].stage.create_directory().unwrap();
        if is_in_pause {
            fs::write(&file, "by a process of the host").unwrap();
        }

        assert!(baselines.volumes[0].stage.take_snapshot(baselines.moment));
        fs::write(&file, "by the pod").unwrap();

        assert_eq!(baselines.list_snapshots().unwrap().is_some(), is_in_pause);
        baselines.volumes[0].stage.remove_snapshot().unwrap();
    }
}
