//! Decisions that the simulation does not judge.

use jiff::Timestamp;

use super::Planner;
use super::copy::{DataCopy, Place};
use super::facts::{NodeState, Volume};
use super::live::Arrival;
use super::promote::{Refusal, RestorePlan, RestoreRequest};
use crate::model::cluster_identity::Identity;
use crate::model::volume_copies::{Directory, KeepReason};
use crate::model::volume_operations::{OperationKind, OperationSpec};
use crate::volume_worker::job::{Backup, Origin};
use crate::volume_worker::lineage::{Branch, Lineage};

/// Returns the last data of "data" or "log". Its ID and its handle are such as `data10`.
fn deleted(claim: &str, second: i64) -> DataCopy {
    let id = format!("{claim}{second}");
    let other = if claim == "data" { "log" } else { "data" };
    let lineage = Lineage { companions: vec![other.to_owned()], ..Lineage::default() };

    DataCopy {
        origin: Origin {
            claim: claim.to_owned(),
            handle: id.clone(),
            lineage: Some(Box::new(lineage)),
            ..Origin::default()
        },
        id,
        place: Place::Retained {
            reason: KeepReason::Deleted,
            expires: None,
            is_point_in_time: false,
        },
        node: "a".to_owned(),
        time: Timestamp::from_second(second).unwrap(),
        is_reachable: true,
        stale_lineage: None,
        is_checkpoint: false,
        retained_bytes: None,
    }
}

fn planner(copies: Vec<DataCopy>) -> Planner {
    Planner { identity: Identity::default(), now: Timestamp::MAX, copies }
}

fn undelete(id: &str) -> OperationSpec {
    OperationSpec {
        kind: OperationKind::Undelete,
        claim: "data".to_owned(),
        backup: Some(id.to_owned()),
        ..OperationSpec::default()
    }
}

fn plan<'a>(
    planner: &'a Planner,
    spec: &OperationSpec,
    volumes: &[Volume],
) -> Result<RestorePlan<'a>, Refusal> {
    planner.plan_restore(&RestoreRequest { spec, companions: &[], volumes }).map(Option::unwrap)
}

fn log_volume() -> Volume {
    Volume { claim: "log".to_owned(), has_held_data: true, ..Volume::default() }
}

#[test]
fn an_undelete_names_the_claims_that_are_still_deleted() {
    let planner = planner(vec![deleted("data", 10), deleted("log", 11)]);
    assert_eq!(plan(&planner, &undelete("data10"), &[]).unwrap().left_deleted, ["log"]);
}

#[test]
fn only_the_last_deleted_data_matches_the_claim_that_has_stayed() {
    let planner = planner(vec![deleted("data", 10), deleted("data", 20)]);

    let last = plan(&planner, &undelete("data20"), &[log_volume()]).unwrap();
    assert!(last.left_behind.is_empty() && last.left_deleted.is_empty(), "{last:?}");
    assert_eq!(plan(&planner, &undelete("data10"), &[log_volume()]).unwrap().left_behind, ["log"]);
}

#[test]
fn a_former_companion_that_other_pods_use_is_not_set_back() {
    let planner = planner(vec![deleted("data", 10), deleted("log", 11)]);
    let spec = OperationSpec { all_claims: true, ..undelete("data10") };
    assert_eq!(plan(&planner, &spec, &[log_volume()]).unwrap().partners.len(), 1);

    let in_use = Volume { has_pods: true, ..log_volume() };
    assert!(matches!(plan(&planner, &spec, &[in_use]), Err(Refusal::UsedElsewhere(_))));
}

#[test]
fn the_last_reachable_copy_outlasts_a_long_outage_of_the_volumes_node() {
    let hour = |hours: i64| Timestamp::from_second(hours * 3600).unwrap();
    let expires = Some(hour(24));
    let place = Place::Retained { reason: KeepReason::Moved, expires, is_point_in_time: false };
    let mut planner = planner(vec![DataCopy { place, ..deleted("log", 0) }]);
    let volume = Volume { handle: "log0".to_owned(), node_state: NodeState::Down, ..log_volume() };

    for (hours, count) in [(1, 0), (24, 1)] {
        planner.now = hour(hours);
        assert_eq!(planner.to_preserve(&volume).len(), count);
    }
}

#[test]
fn an_opted_out_claim_does_not_take_another_back_before_its_backup() {
    let moved =
        Place::Retained { reason: KeepReason::Moved, expires: None, is_point_in_time: false };
    let copies = ["data", "log"].map(|it| DataCopy { place: moved.clone(), ..deleted(it, 10) });
    let volumes = copies.clone().map(|DataCopy { origin, .. }| Volume {
        is_opted_out: origin.claim == "data",
        claim: origin.claim,
        handle: origin.handle,
        ..log_volume()
    });

    let spec =
        OperationSpec { kind: OperationKind::Restore, only_if_missing: true, ..undelete("data10") };
    let request =
        RestoreRequest { spec: &spec, companions: &["log".to_owned()], volumes: &volumes };
    let mut planner = planner(copies.to_vec());
    assert_eq!(planner.plan_restore(&request).unwrap().unwrap().partners.len(), 1);

    let time = Timestamp::from_second(20).unwrap();
    let backup = Backup { time, origin: copies[1].origin.clone(), ..Backup::default() };
    planner.copies.push(DataCopy::backup(&backup));
    assert_eq!(planner.plan_restore(&request).unwrap().unwrap().partners.len(), 0);
}

#[test]
fn files_that_come_back_with_an_old_record_fork_the_history() {
    let numbered =
        |sequence| Some(Box::new(Lineage { sequence: Some(sequence), ..Lineage::default() }));
    let origin = Origin { lineage: numbered(5), ..Origin::default() };
    let backup = DataCopy::backup(&Backup { origin, ..Backup::default() });
    let volume = Volume { recorded: Some(Lineage::default()), ..Volume::default() };

    // A directory that a person has replaced has the current record beside it.
    let other = Branch { after: Some(3), ..Branch::default() };
    for (sequence, branches) in [(3, vec![other]), (5, Vec::new())] {
        let directory = Directory {
            origin: Origin::default(),
            modified: Timestamp::UNIX_EPOCH,
            stale_lineage: numbered(sequence),
        };
        let planner = planner(vec![DataCopy::directory("", &directory), backup.clone()]);
        let next = planner.next_lineage(&volume, Arrival::Found, "next".to_owned());
        assert_eq!(next.branches, branches);
    }
}
