//! Tests of the copies' directories. `runtime::tests::volumes::copies` tests requests on a running node.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use jiff::Timestamp;

use super::promotion::{self, Promotion};
use super::store::{DATA, RECORD, Store};
use super::upkeep::{self, NAMESPACE_COPIES_MAX, NODE_COPIES_MAX};
use crate::model::volume_copies::{Keep, KeepReason, KeptCopy};
use crate::volume_data::job::Origin;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

fn keep(seconds: Option<u64>) -> Keep {
    Keep { origin: Origin::default(), reason: KeepReason::Deleted, seconds }
}

fn fill(dir: &Path, rows: &str) {
    fs::create_dir_all(dir).unwrap();
    fs::write(dir.join("rows"), rows).unwrap();
}

#[test]
fn a_promotion_that_is_killed_after_any_step_is_complete_or_undone() {
    let steps = [Promotion::displace, Promotion::install];
    for count in 0..=steps.len() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path().to_owned());
        let live = dir.path().join("pvc-1");
        fill(&live, "old");
        fill(&dir.path().join("slot/data"), "new");

        let promotion = Promotion {
            token: "t".to_owned(),
            copy: "slot/data".into(),
            copy_dir: "slot".into(),
            live: "pvc-1".into(),
            displaced: Some(store.prepare_kept(&live, &keep(None), at(0)).unwrap()),
        };
        promotion.write_plan(&store, "pvc-1").unwrap();
        steps[..count].iter().for_each(|step| step(&promotion, &store).unwrap());
        upkeep::sweep(&store, at(0)).unwrap();

        let is_done = count == steps.len();
        let rows = fs::read_to_string(live.join("rows")).unwrap();
        assert_eq!(rows, if is_done { "new" } else { "old" });
        assert_eq!(promotion::last_token(&store, "pvc-1").unwrap().is_some(), is_done);
        assert_eq!(store.kept().unwrap().len(), usize::from(is_done));
        assert_eq!(dir.path().join("slot/data/rows").exists(), !is_done);
    }
}

#[tokio::test]
async fn copies_expire_unless_they_are_in_use_or_have_no_limit() {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::new(dir.path().to_owned()));
    let live = dir.path().join("pvc-1");
    for (time, seconds) in [(0, Some(10)), (1, Some(10)), (2, Some(100)), (3, None)] {
        fill(&live, "1");
        store.keep_if_room(&live, &keep(seconds), at(time)).unwrap();
    }
    let copies = store.kept().unwrap();

    let in_use = store.pin(&store.kept_dir(&copies[1].id));
    upkeep::sweep(&store, at(50)).unwrap();
    assert_eq!(store.kept().unwrap(), copies[1..]);

    drop(in_use);
    assert!(upkeep::sweep(&store, at(1 << 30)).unwrap().has_copies);
    assert_eq!(store.kept().unwrap(), copies[3..]);

    fs::remove_dir_all(store.kept_dir(&copies[3].id).join(DATA)).unwrap();
    assert!(!upkeep::sweep(&store, at(1 << 30)).unwrap().has_copies);
    store.erase_discarded().await.unwrap();
    store.remove_empty_areas().unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn a_record_of_format_1_is_read_and_a_later_one_is_left_alone() {
    for version in [1, 2] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path().to_owned());
        let copy = dir.path().join(".copies/kept/0123abcd");
        fill(&copy.join(DATA), "1");

        let record = serde_json::json!({"version": version, "content": {
            "id": "0123abcd", "origin": {"claim": "data"}, "reason": "Deleted",
            "time": "1970-01-01T00:00:00Z", "expires": "1970-01-01T00:00:01Z"}});
        fs::write(copy.join(RECORD), record.to_string()).unwrap();

        upkeep::sweep(&store, at(2)).unwrap();
        assert_eq!(copy.exists(), version == 2);
    }
}

fn copies_of(namespace: usize, count: usize) -> impl Iterator<Item = KeptCopy> {
    (0..count).map(move |number| KeptCopy {
        id: format!("{namespace}/{number}"),
        origin: Origin { namespace: namespace.to_string(), ..Origin::default() },
        reason: KeepReason::Deleted,
        time: at(0),
        expires: Some(at(1)),
    })
}

#[test]
fn a_namespace_with_many_copies_pushes_out_only_its_own() {
    let one_greedy = copies_of(0, 1).chain(copies_of(1, NAMESPACE_COPIES_MAX + 2));
    assert_eq!(upkeep::surplus(one_greedy.collect()), Vec::from_iter(copies_of(1, 2)));

    let modest = (1..NODE_COPIES_MAX).flat_map(|namespace| copies_of(namespace, 1));
    let full_node = modest.chain(copies_of(0, 3));
    assert_eq!(upkeep::surplus(full_node.collect()), Vec::from_iter(copies_of(0, 2)));
}
