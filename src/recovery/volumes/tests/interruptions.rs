//! A pod's PVCs end on one node and at one point in time, wherever an operation is interrupted.

use std::sync::atomic::{AtomicU32, Ordering};

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;

use super::cluster::{Cluster, ONE_CLAIM, SECOND, Setup, TWO_CLAIMS};
use super::nodes::TICK;
use crate::model::host_reachability::HOST_UNREACHABLE;
use crate::model::volume_copies::KeepReason;
use crate::model::volume_operations::{OperationKind, Phase, VolumeOperation, is_held};
use crate::object::Status;
use crate::reconcile::Object;

/// Every operation takes fewer ticks and fewer writes than this.
const STEPS_MAX: u32 = 40;

#[derive(Clone, Copy, Debug)]
enum Moment {
    AfterTicks(u32),
    /// No time passes between the writes of a commit, so the API refuses all later writes to volumes.
    AfterWrites(u32),
}

async fn run_until(cluster: &mut Cluster, moment: Moment) {
    match moment {
        Moment::AfterTicks(count) => cluster.run_for(TICK * count).await,
        Moment::AfterWrites(count) => {
            let seen = AtomicU32::new(0);
            cluster.server.set_gate(move |request, _| {
                let is_refused = request.target.gvr == PersistentVolume::gvr()
                    && seen.fetch_add(1, Ordering::Relaxed) >= count;
                is_refused.then(|| Status::unavailable("there is no quorum"))
            });

            cluster.run_for(SECOND * 3).await;
            cluster.server.clear_gate();
        }
    }
}

/// Returns whether the operation had succeeded before the interruption.
async fn interrupt(setup: Setup, kind: OperationKind, moment: Moment, cancels: bool) -> bool {
    println!("{moment:?}, cancelled: {cancels}");
    let mut cluster = Cluster::with_standby(setup, "manual").await;
    match kind {
        OperationKind::Failover => cluster.set_node("a", HOST_UNREACHABLE, &[]),
        OperationKind::Restore => cluster.change_disk("a", |disk| _ = disk.live.remove("data")),
        _ => {}
    }
    cluster.run_for(TICK).await;

    let is_restore = kind == OperationKind::Restore;
    let target = if is_restore { "a" } else { "b" };
    let spec = json!({"type": kind, "claim": "data", "allClaims": is_restore});
    cluster.request(spec.clone());
    run_until(&mut cluster, moment).await;

    let had_succeeded = cluster.status().phase == Phase::Succeeded;
    match cancels {
        true => cluster.delete(&cluster.first::<VolumeOperation>().unwrap()).await,
        false => cluster.replace_leader().await,
    }
    cluster.run_for(SECOND * 5).await;

    let is_released = !cluster.all::<PersistentVolume>().iter().any(is_held);
    let has_ended = cancels || cluster.status().phase == Phase::Succeeded;
    assert!(is_released && has_ended, "{}", cluster.describe());
    if kind == OperationKind::Move {
        cluster.assert_has_all_writes();
    }

    // A cancelled operation leaves all that another attempt needs.
    if cancels && (cluster.volume_node() != target || cluster.disk(target).writes("data").is_none())
    {
        cluster.request(spec);
        cluster.run_for(SECOND * 3).await;
    }
    cluster.assert_runs_on(target).await;

    if kind == OperationKind::Move {
        let reasons: Vec<_> = cluster.disk("a").kept().iter().map(|kept| kept.0).collect();
        assert_eq!(reasons, vec![KeepReason::Moved; setup.claims.len()], "{}", cluster.describe());
    }
    cluster.stop().await;
    had_succeeded
}

async fn interrupt_at_every_step(setup: Setup, kind: OperationKind) {
    for moment in [Moment::AfterTicks, Moment::AfterWrites] {
        let mut step = 0;
        while !interrupt(setup, kind, moment(step), false).await {
            interrupt(setup, kind, moment(step), true).await;
            step += 1;
            assert!(step < STEPS_MAX);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_loses_no_write() {
    interrupt_at_every_step(TWO_CLAIMS, OperationKind::Move).await;
}

#[tokio::test(start_paused = true)]
async fn a_move_of_one_claim_loses_no_write() {
    interrupt_at_every_step(ONE_CLAIM, OperationKind::Move).await;
}

#[tokio::test(start_paused = true)]
async fn a_failover_takes_all_claims_or_none() {
    interrupt_at_every_step(TWO_CLAIMS, OperationKind::Failover).await;
}

#[tokio::test(start_paused = true)]
async fn a_restore_replaces_all_claims_or_none() {
    interrupt_at_every_step(TWO_CLAIMS, OperationKind::Restore).await;
}
