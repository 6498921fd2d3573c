//! The limits and the files. `tests/it/api/changes.rs` tests what is recorded, and who sees it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use jiff::Timestamp;

use super::files::{Files, RETENTION};
use super::queue::{Batch, Gap, Queue, Record, author_of};
use super::search::Sieve;
use crate::object::changes::Change;
use crate::stdx::budget::MIB;

fn batch(user: &str, name: &str) -> Batch {
    let change = Change { user: user.to_owned(), name: name.to_owned(), ..Change::default() };
    Batch { author: user.to_owned(), records: Record::Change(change).encode() }
}

fn names(files: &Files) -> Vec<String> {
    let mut names = Vec::new();
    for segment in files.segments().unwrap() {
        files.read(&segment, &mut |records| names.extend(Record::decode_all(records).map(name_of)));
    }
    names
}

fn name_of(record: Record) -> String {
    match record {
        Record::Change(change) => change.name,
        Record::Gap(_) => "a gap".to_owned(),
    }
}

fn second(number: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + number).unwrap()
}

#[test]
fn a_storm_uses_up_only_the_rate_of_its_tenant() {
    let mut queue = Queue::default();
    let start = Duration::ZERO;
    queue.push(author_of("system:serviceaccount:a:one"), &vec![b' '; MIB], start);
    assert_eq!(queue.take(start).len(), 1);

    let same_tenant = author_of("system:serviceaccount:a:two");
    assert!(!queue.has_room(same_tenant, start));
    assert!(queue.has_room(author_of("system:serviceaccount:b:one"), start));
    assert!(queue.has_room(same_tenant, Duration::from_secs(1)));
    assert!(queue.take(start).is_empty());
}

#[test]
fn a_noisy_author_loses_only_their_own_files_and_all_expire() {
    let directory = tempfile::tempdir().unwrap();
    let mut files = Files::new(directory.path().to_owned());
    files.append(&batch("quiet", "kept"), second(0)).unwrap();
    for number in 1..=9 {
        let mut large = batch("noisy", &number.to_string());
        large.records.resize(MIB, 0);
        files.append(&large, second(number)).unwrap();
    }

    let mut queue = Queue::default();
    let clock = crate::stdx::clock::ManualClock::at(second(10));
    files.prune(&*clock, &mut |record| queue.count_lost(&record)).unwrap();
    assert_eq!(names(&files)[..2], ["kept", "3"]);
    assert!(matches!(&queue.gaps()[..], [gap] if gap.author == "noisy" && gap.count == 2));

    clock.set(second(9) + RETENTION);
    files.prune(&*clock, &mut |_| panic!("expiry is no gap")).unwrap();
    assert_eq!(names(&files), ["9"]);
}

#[test]
fn files_are_private_and_a_torn_tail_loses_one_frame() {
    let directory = tempfile::tempdir().unwrap();
    let mut files = Files::new(directory.path().to_owned());
    files.append(&batch("alice", "first"), second(0)).unwrap();
    files.append(&batch("alice", "torn"), second(1)).unwrap();

    let segment = files.segments().unwrap().remove(0);
    let bytes = fs::read(&segment.path).unwrap();
    assert!(!String::from_utf8_lossy(&bytes).contains("first"));
    assert_eq!(fs::metadata(&segment.path).unwrap().permissions().mode() & 0o777, 0o600);

    fs::write(&segment.path, &bytes[..bytes.len() - 1]).unwrap();
    files.append(&batch("alice", "later"), second(2)).unwrap();
    assert!(files.read(&segment, &mut |_| {}).is_none());

    let mut found = names(&Files::new(directory.path().to_owned()));
    found.sort_unstable();
    assert_eq!(found, ["first", "later"]);
}

#[test]
fn large_differences_use_up_only_the_share_of_their_namespace() {
    let change = |namespace: &str, time| {
        let differences = serde_json::json!([{"path": "a".repeat(8000), "type": "added"}]);
        let differences = serde_json::from_value(differences).unwrap();
        Change {
            namespace: namespace.to_owned(),
            time: second(time),
            differences,
            ..Change::default()
        }
    };
    let mut list = crate::object::changes::ChangeList::default();
    list.items.extend((1..1000).map(|time| change("loud", time)));
    list.items.push(change("quiet", 0));

    super::search::keep_newest(&mut list, 1000);
    let counts = [0, 998, 999].map(|position| list.items[position].differences.len());
    assert_eq!(counts, [1, 0, 1]);
    assert!(list.items[998].note.is_some() && !list.truncated);
}

#[test]
fn a_search_decodes_only_gaps_and_the_changes_that_it_may_select() {
    let mut records = Vec::new();
    for (namespace, name) in [("shop", "web"), ("shop", "web-2"), ("blog", "a\"}"), ("", "shop")] {
        let change = Change { namespace: namespace.into(), name: name.into(), ..Change::default() };
        records.extend(Record::Change(change).encode());
    }
    records.extend(Record::Gap(Gap::default()).encode());

    let decoded = |namespace: &str, objects: &[&str]| {
        let objects = Vec::from_iter(objects.iter().map(ToString::to_string));
        let found = Sieve::new(namespace, &objects).decode(&records);
        Vec::from_iter(found.into_iter().map(name_of)).join(", ")
    };
    assert_eq!(decoded("", &[]), "web, web-2, a\"}, shop, a gap");
    assert_eq!(decoded("shop", &[]), "web, web-2, shop, a gap");
    assert_eq!(decoded("shop", &["Pod/web", "Service"]), "web, web-2, shop, a gap");
    assert_eq!(decoded("", &["Deployment.apps/web", "Role/a\"}"]), "web, a\"}, a gap");
    assert_eq!(decoded("shop", &["Pod/other"]), "a gap");
}
