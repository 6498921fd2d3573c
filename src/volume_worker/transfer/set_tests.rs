//! Tests that the replicas of several volumes change together.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::{fs, thread};

use tempfile::TempDir;

use super::durability::STEPS_UNTIL_CRASH;
use super::{peek, receive, send, settle};
use crate::volume_worker::job::{Copied, Destination, Source};
use crate::volume_worker::lineage::Lineage;
use crate::volume_worker::tree::testing::{Disk, memory_directory};

const NAMES: [&str; 3] = ["data", "log", "index"];

struct Set {
    volumes: TempDir,
    replicas: TempDir,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Case {
    First,
    Changed,
    Idle,
}

impl Set {
    fn new(place: &Path) -> Self {
        let set = Self { volumes: memory_directory(), replicas: TempDir::new_in(place).unwrap() };
        set.write("old");
        set
    }

    fn write(&self, text: &str) {
        for name in NAMES {
            let volume = self.volumes.path().join(name);
            fs::create_dir_all(&volume).unwrap();
            fs::write(volume.join("f"), format!("{text} {name}")).unwrap();
        }
    }

    fn replica(&self, name: &str) -> PathBuf {
        self.replicas.path().join(name)
    }

    fn copy(&self, names: &[&str], cluster: &str, steps: u32) -> io::Result<Copied> {
        let scratch = memory_directory();
        let lineage = Some(Lineage { cluster: cluster.to_owned(), ..Lineage::default() });
        let mut sources = Vec::new();
        let mut replicas = Vec::new();
        for name in names {
            let directory = self.volumes.path().join(name);
            sources.push(Source {
                directory,
                scratch: scratch.path().join(name),
                cgroups: Vec::new(),
            });
            replicas.push(Destination {
                directory: self.replica(name),
                lineage: lineage.clone(),
                comparison: Default::default(),
            });
        }

        let (mut from_sender, mut to_receiver) = io::pipe()?;
        let (mut from_receiver, mut to_sender) = io::pipe()?;
        let receiver = thread::spawn(move || {
            STEPS_UNTIL_CRASH.set(steps);
            receive(&replicas, &mut from_sender, &mut to_sender)
        });
        let sent = send(&sources, &mut from_receiver, &mut to_receiver, &mut |_| Ok(()));
        drop(to_receiver);

        receiver.join().unwrap().and(sent)
    }
}

/// Stops an update after so many steps, and then settles and removes one replica after the other. Returns
/// whether the update was complete.
fn check_crash(case: Case, steps: u32, disk: Option<&Disk>) -> bool {
    let set = Set::new(disk.map_or(Path::new("/dev/shm"), |disk| &disk.path));
    if case != Case::First {
        set.copy(&NAMES, "old", u32::MAX).unwrap();
    }
    if case != Case::Idle {
        set.write("new");
    }

    let is_complete = set.copy(&NAMES, "new", steps).is_ok();
    disk.inspect(|disk| disk.cut_power());

    let state = peek(&set.replica(NAMES[0])).unwrap();
    let cluster = state.clone().map(|state| state.lineage.unwrap().cluster);
    assert!(state.is_some() || case == Case::First);
    assert!(!is_complete || cluster.as_deref() == Some("new"));
    let text = if case == Case::Idle { Some("old") } else { cluster.as_deref() };

    for name in NAMES.iter().cycle().skip(steps as usize).take(NAMES.len()) {
        let replica = set.replica(name);
        STEPS_UNTIL_CRASH.set(steps % 4);
        let _ = settle(&replica);
        STEPS_UNTIL_CRASH.set(u32::MAX);
        disk.inspect(|disk| disk.cut_power());

        assert_eq!(peek(&replica).unwrap(), state, "{case:?}, step {steps}");
        assert_eq!(settle(&replica).ok().map(|it| it.time), state.as_ref().map(|it| it.time));
        assert_eq!(peek(&replica).unwrap(), state, "{case:?}, step {steps}");

        let found = fs::read_to_string(replica.join("data/f")).ok();
        assert_eq!(found, text.map(|text| format!("{text} {name}")), "{case:?}, step {steps}");
        let _ = fs::remove_dir_all(&replica);
    }
    is_complete
}

fn check_all_crashes(disk: Option<&Disk>) {
    for case in [Case::First, Case::Changed, Case::Idle] {
        assert!((0..100).any(|steps| check_crash(case, steps, disk)), "{case:?} never ends");
    }
}

#[test]
fn after_a_kill_at_any_step_all_replicas_are_old_or_all_are_new() {
    check_all_crashes(None);
}

#[test]
#[ignore = "needs root; scripts/volume-test runs it"]
fn after_a_power_cut_at_any_step_all_replicas_are_old_or_all_are_new() {
    for mkfs in ["mkfs.ext4", "mkfs.xfs"] {
        check_all_crashes(Some(&Disk::format(mkfs)));
    }
}

#[test]
fn a_later_commit_does_not_decide_for_a_former_member() {
    let place = memory_directory();
    let prepared = (0..100).find_map(|steps| {
        let set = Set::new(place.path());
        set.copy(&NAMES, "old", steps).unwrap_err();
        set.replica(NAMES[2]).join("journal/prepared.json").exists().then_some(set)
    });

    let set = prepared.unwrap();
    set.copy(&NAMES[..2], "new", u32::MAX).unwrap();
    assert_eq!(peek(&set.replica(NAMES[2])).unwrap(), None);
}

#[test]
fn a_set_refuses_the_offer_of_a_single_volume() {
    let place = memory_directory();
    let replicas = NAMES.map(|it| Destination {
        directory: place.path().join(it),
        lineage: None,
        comparison: Default::default(),
    });

    let error = receive(&replicas, &mut &[1_u8, 0, 0, 0, 1, 1][..], &mut io::sink()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
}
