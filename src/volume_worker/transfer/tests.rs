//! Runs a sender against a receiver, with random trees, changes and interruptions.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::thread;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;

use super::durability::STEPS_UNTIL_CRASH;
use super::piece::{BATCH_PIECES_MAX, Block, PIECE_BYTES, Piece};
use super::wire::{Kind, write_record};
use super::{manifest, receive, send, settle};
use crate::volume_worker::job::{Comparison, Copied, Destination, Progress, Source};
use crate::volume_worker::tree::blocks::BLOCK_BYTES;
use crate::volume_worker::tree::testing::{Description, Disk, change, describe, memory_directory};
use crate::volume_worker::tree::{Root, walk};

struct Pair {
    volume: PathBuf,
    replica: PathBuf,
    /// Where the volume's links point.
    outside: PathBuf,
    directory: TempDir,
    comparison: Comparison,
}

/// After how much the receiver stops.
#[derive(Clone, Copy)]
struct Limits {
    bytes: u64,
    steps: u32,
}

const UNLIMITED: Limits = Limits { bytes: u64::MAX, steps: u32::MAX };

impl Pair {
    fn new() -> Self {
        Self::within(memory_directory())
    }

    fn within(directory: TempDir) -> Self {
        let volume = directory.path().join("volume");
        let outside = directory.path().join("outside");
        fs::create_dir(&volume).unwrap();
        fs::create_dir_all(outside.join("a")).unwrap();
        Self {
            volume,
            outside,
            replica: directory.path().join("replica"),
            directory,
            comparison: Comparison::ChangedFiles,
        }
    }

    fn run(&self, limits: Limits, observe: &mut dyn FnMut(Progress)) -> io::Result<Copied> {
        let scratch = TempDir::new_in(&self.directory)?;
        let source = Source {
            directory: self.volume.clone(),
            scratch: scratch.path().into(),
            cgroups: Vec::new(),
        };
        let (from_sender, mut to_receiver) = io::pipe()?;
        let (mut from_receiver, mut to_sender) = io::pipe()?;

        let replica = self.destination();
        let receiver = thread::spawn(move || {
            STEPS_UNTIL_CRASH.set(limits.steps);
            receive(&[replica], &mut from_sender.take(limits.bytes), &mut to_sender)
        });
        let sent = send(&[source], &mut from_receiver, &mut to_receiver, &mut |progress| {
            observe(progress);
            Ok(())
        });
        drop((to_receiver, from_receiver));

        let received = receiver.join().unwrap();
        assert_eq!(sent.ok().as_ref(), received.as_ref().ok());
        received
    }

    fn destination(&self) -> Destination {
        Destination { directory: self.replica.clone(), lineage: None, comparison: self.comparison }
    }

    fn copy(&self) -> Copied {
        let copied = self.run(UNLIMITED, &mut |_| {}).unwrap();
        assert_eq!(self.replica_data(), describe(&self.volume));
        copied
    }

    fn replica_data(&self) -> Description {
        describe(&self.replica.join("data"))
    }

    fn write(&self, name: &str, offset: u64, data: &[u8]) {
        let file =
            File::options().write(true).create(true).truncate(false).open(self.volume.join(name));
        file.unwrap().write_all_at(data, offset).unwrap();
    }

    /// Copies the volume while it changes, and returns what it held at the point in time.
    fn copy_while_changing(&self, random: &mut StdRng) -> Description {
        let mut expected = None;
        let result = self.run(UNLIMITED, &mut |progress| {
            if progress.paused_millis.is_some() && expected.is_none() {
                expected = Some(describe(&self.volume));
            }
            change(&self.volume, &self.outside, random.random_range(0..3), random);
        });

        result.unwrap();
        expected.unwrap()
    }
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("CLUSTERD_TRANSFER_SEEDS").map_or(8, |count| count.parse().unwrap())
}

fn check_changing_volume(pair: &Pair, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let outside = describe(&pair.outside);

    for round in 0..4 {
        change(&pair.volume, &pair.outside, 12, &mut random);
        let expected = pair.copy_while_changing(&mut random);
        assert_eq!(pair.replica_data(), expected, "seed {seed}, round {round}");
    }

    assert_eq!(describe(&pair.outside), outside, "seed {seed}");
}

#[test]
fn a_copy_is_the_changing_volume_at_its_point_in_time() {
    seeds().for_each(|seed| check_changing_volume(&Pair::new(), seed));
}

/// Interrupts updates and their recovery. If the replica is on a `disk`, that also loses its power.
fn check_interruptions(disk: Option<&Disk>) {
    let mut kept = 0;
    let mut finished = 0;

    for seed in seeds() {
        let mut random = StdRng::seed_from_u64(seed);
        let mut pair = Pair::new();
        if let Some(disk) = disk {
            pair.replica = disk.path.join(seed.to_string());
        }

        change(&pair.volume, &pair.outside, 30, &mut random);
        assert!(pair.run(Limits { steps: 0, ..UNLIMITED }, &mut |_| {}).is_err());
        change(&pair.volume, &pair.outside, 12, &mut random);
        let mut earlier = pair.copy();

        for round in 0..8 {
            let old = pair.replica_data();
            change(&pair.volume, &pair.outside, 12, &mut random);
            let limits = Limits {
                bytes: random.random_range(0..900_000),
                steps: random.random_range(0..40),
            };
            let was_interrupted = pair.run(limits, &mut |_| {}).is_err();
            disk.inspect(|disk| disk.cut_power());

            STEPS_UNTIL_CRASH.set(random.random_range(0..20));
            let _ = settle(&pair.replica);
            STEPS_UNTIL_CRASH.set(u32::MAX);
            disk.inspect(|disk| disk.cut_power());

            let settled = settle(&pair.replica).unwrap();
            assert!(was_interrupted || settled != earlier, "an acknowledged copy was lost");

            let expected = if settled == earlier { old } else { describe(&pair.volume) };
            assert_eq!(pair.replica_data(), expected, "seed {seed}, round {round}");
            assert!(!pair.replica.join("journal").exists());

            kept += u32::from(settled == earlier);
            finished += u32::from(was_interrupted && settled != earlier);
            earlier = settled;
        }
    }

    assert!(kept > 0 && finished > 0);
}

#[test]
fn after_any_interruption_the_replica_settles_to_the_old_or_the_new_copy() {
    check_interruptions(None);
}

#[test]
#[ignore = "needs root; scripts/volume-test runs it"]
fn after_a_power_cut_the_replica_settles_to_the_old_or_the_new_copy() {
    for mkfs in ["mkfs.ext4", "mkfs.xfs"] {
        check_interruptions(Some(&Disk::format(mkfs)));
    }
}

#[test]
fn only_changed_files_are_read_and_only_changed_blocks_are_sent() {
    let pair = Pair::new();
    pair.write("table", PIECE_BYTES - 500_000, &vec![1; 1_000_000]);
    for number in 0..=BATCH_PIECES_MAX {
        pair.write(&number.to_string(), 0, b"small");
    }
    let first = pair.copy();

    let unchanged = pair.run(Limits { bytes: 64, ..UNLIMITED }, &mut |_| {}).unwrap();
    assert!(unchanged.time > first.time);
    assert_eq!(settle(&pair.replica).unwrap(), unchanged);

    pair.write("table", PIECE_BYTES, b"row");
    let mut read_bytes = 0;
    let copied = pair.run(UNLIMITED, &mut |progress| read_bytes = progress.done_bytes).unwrap();
    assert_eq!(read_bytes, PIECE_BYTES + 500_000);
    assert_eq!(copied.transferred_bytes / BLOCK_BYTES as u64, 1);
    assert_eq!(pair.replica_data(), describe(&pair.volume));
}

#[test]
fn an_interrupted_first_copy_goes_on_where_it_stopped() {
    let pair = Pair::new();
    pair.write("deleted", 0, b"data");
    pair.write("large", 0, &vec![1; 30 * BLOCK_BYTES]);
    let limits = Limits { bytes: 21 * BLOCK_BYTES as u64, ..UNLIMITED };
    assert!(pair.run(limits, &mut |_| {}).is_err());

    fs::write(pair.replica.join("journal/trial"), "").unwrap();
    fs::remove_file(pair.volume.join("deleted")).unwrap();
    pair.write("large", 0, b"changed");
    assert_eq!(pair.copy().transferred_bytes / BLOCK_BYTES as u64, 11);
}

#[test]
fn holes_stay_holes() {
    let pair = Pair::new();
    pair.write("sparse", 10 << 30, b"end");
    pair.run(UNLIMITED, &mut |_| {}).unwrap();

    let status = pair.replica.join("data/sparse").metadata().unwrap();
    assert_eq!(status.len(), (10 << 30) + 3);
    assert!((1..10_000).contains(&status.blocks()));
}

#[test]
fn another_source_with_equal_sizes_and_times_is_compared() {
    let first = Pair::new();
    let second = Pair { replica: first.replica.clone(), ..Pair::new() };
    for (pair, text) in [(&first, b"one"), (&second, b"two")] {
        pair.write("f", 0, &[1; BLOCK_BYTES]);
        pair.write("f", BLOCK_BYTES as u64, text);
        File::open(pair.volume.join("f")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }

    first.copy();
    assert!(second.copy().transferred_bytes < 100);
}

#[test]
fn an_edited_replica_is_repaired() {
    let pair = Pair::new();
    pair.write("f", 0, b"data");
    pair.copy();

    for name in ["data/f", "data/extra", "listing"] {
        fs::write(pair.replica.join(name), "edited").unwrap();
        pair.copy();
    }
}

#[test]
fn a_replica_without_a_complete_copy_does_not_settle() {
    let pair = Pair::new();
    pair.write("f", 0, &[1; 1000]);
    assert!(settle(&pair.replica).is_err());

    for _ in 0..2 {
        assert!(pair.run(Limits { bytes: 500, ..UNLIMITED }, &mut |_| {}).is_err());
        assert!(settle(&pair.replica).unwrap_err().to_string().contains("never been complete"));
        assert!(!pair.replica.join("data").exists());

        // A promotion takes the data away.
        pair.copy();
        fs::remove_dir_all(pair.replica.join("data")).unwrap();
    }
}

#[test]
fn a_newer_layout_is_left_alone() {
    let pair = Pair::new();
    fs::create_dir_all(pair.replica.join("journal")).unwrap();
    fs::write(pair.replica.join("copy.json"), r#"{"version":2}"#).unwrap();
    let before = describe(&pair.replica);

    assert!(settle(&pair.replica).unwrap_err().to_string().contains("newer release"));
    assert!(pair.run(UNLIMITED, &mut |_| {}).is_err());
    assert_eq!(describe(&pair.replica), before);
}

/// The stream of a sender that has data for `path`, and the listing of `volume`.
fn stream_with_path(path: &Path, volume: &Path) -> io::Result<Vec<u8>> {
    let mut request = Vec::new();
    Piece { path: path.into(), file_size: 3, start: 0 }.encode(&mut request);

    let mut stream = Vec::new();
    write_record(&mut stream, Kind::Offer, &[1])?;
    write_record(&mut stream, Kind::Compare, &request)?;
    write_record(&mut stream, Kind::Block, &Block { piece: 0, offset: 0, data: b"new" }.encode())?;
    write_record(&mut stream, Kind::Commit, &[0])?;
    manifest::write(&mut stream, &walk(&Root::open(volume)?, None)?.listing)?;
    Ok(stream)
}

#[test]
fn no_stream_writes_outside_the_replica_or_leaves_it_unusable() {
    let pair = Pair::new();
    std::os::unix::fs::symlink(&pair.outside, pair.volume.join("link")).unwrap();
    let earlier = pair.copy();
    let outside = describe(&pair.outside);
    pair.write("f", 0, b"new");

    for path in [Path::new("../../outside/f"), Path::new("link/f"), &pair.outside.join("f")] {
        let stream = stream_with_path(path, &pair.volume).unwrap();
        let error =
            receive(&[pair.destination()], &mut stream.as_slice(), &mut io::sink()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
        assert_eq!(settle(&pair.replica).unwrap(), earlier);
    }

    let valid = stream_with_path(Path::new("f"), &pair.volume).unwrap();
    for position in 0..valid.len() {
        let mut stream = valid.clone();
        stream[position] ^= 0x10;
        let _ = receive(&[pair.destination()], &mut stream.as_slice(), &mut io::sink());
        settle(&pair.replica).unwrap();
    }

    assert_eq!(describe(&pair.outside), outside);
}

#[test]
#[ignore = "needs root; scripts/volume-test runs it"]
fn each_file_system_can_send_and_receive() {
    for mkfs in ["mkfs.ext4", "mkfs.xfs", "mkfs.btrfs"] {
        let disk = Disk::format(mkfs);
        for seed in seeds() {
            check_changing_volume(&Pair::within(TempDir::new_in(&disk.path).unwrap()), seed);
        }
    }
}

#[test]
#[ignore = "needs root; scripts/volume-test runs it"]
fn a_full_disk_leaves_the_earlier_copy() {
    let disk = Disk::format("mkfs.ext4");
    let pair = Pair { replica: disk.path.join("replica"), ..Pair::new() };
    pair.write("f", 0, b"old");
    let earlier = pair.copy();
    let old = pair.replica_data();
    pair.write("f", 0, &vec![1; 10 << 20]);

    // There is room for nothing, for a part of the journal, and for the journal but not for applying it.
    for free_mebibytes in [0, 20, 30] {
        disk.fill_except(free_mebibytes << 20);
        assert_eq!(pair.run(UNLIMITED, &mut |_| {}).unwrap_err().kind(), ErrorKind::StorageFull);
        assert!(!pair.replica.join("journal").exists());
        assert_eq!(settle(&pair.replica).unwrap(), earlier);
        assert_eq!(pair.replica_data(), old);
    }

    disk.fill_except(60 << 20);
    pair.copy();
}

#[test]
#[ignore = "needs root; scripts/volume-test runs it"]
fn an_attribute_that_the_receiver_cannot_store_leaves_the_earlier_copy() {
    let xfs = Disk::format("mkfs.xfs");
    let ext4 = Disk::format("mkfs.ext4");
    let pair = Pair::within(TempDir::new_in(&xfs.path).unwrap());
    let pair = Pair { replica: ext4.path.join("replica"), ..pair };
    let earlier = pair.copy();

    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(&pair.volume, "user.large", &[1; 20_000], flags).unwrap();
    assert!(pair.run(UNLIMITED, &mut |_| {}).unwrap_err().to_string().contains("attributes"));
    assert_eq!(settle(&pair.replica).unwrap(), earlier);
}

#[test]
fn a_comparison_of_all_data_repairs_a_block_that_the_disk_has_changed() {
    let mut pair = Pair::new();
    pair.write("table", 0, &vec![7; 4 * BLOCK_BYTES]);
    pair.copy();
    pair.copy();

    let file = File::options().write(true).open(pair.replica.join("data/table")).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(&[0], 1).unwrap();
    file.set_modified(modified).unwrap();

    pair.comparison = Comparison::AllData;
    assert!(pair.copy().transferred_bytes < 2 * BLOCK_BYTES as u64);
}
