//! Moves and failovers in simulated time, interrupted at every step.

mod cluster;

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use self::cluster::{Cluster, TICK};
use crate::model::host_reachability::HOST_UNREACHABLE;
use crate::model::volume_copies::KeepReason;
use crate::model::volume_operations::{
    OperationStatus, Phase, STANDBY_READY, VolumeOperation, claim_condition,
};
use crate::object::well_known::taint::OUT_OF_SERVICE;
use crate::reconcile::Object;

const SECOND: Duration = Duration::from_secs(1);
/// A move takes fewer ticks than this.
const MOVE_TICKS: u32 = 26;

fn status(cluster: &Cluster) -> OperationStatus {
    cluster.first::<VolumeOperation>().unwrap().status
}

fn standby_message(cluster: &Cluster) -> String {
    claim_condition(&cluster.first().unwrap(), STANDBY_READY).unwrap().message.clone().unwrap()
}

async fn with_standby(failover: &str) -> Cluster {
    Cluster::start(json!({"standbyInterval": "1m", "standbyFailover": failover})).await
}

fn assert_runs_with_all_writes(cluster: &Cluster) {
    assert!(cluster.first::<Pod>().is_some(), "the volume is still held");

    let live = ["a", "b"].map(|node| cluster.disk(node).live);
    let expected = ["a", "b"].map(|node| (node == cluster.volume_node()).then_some(cluster.writes));
    assert_eq!(live, expected);
}

#[tokio::test(start_paused = true)]
async fn a_move_loses_no_write_whenever_the_leader_changes() {
    for ticks in 0..=MOVE_TICKS {
        let mut cluster = Cluster::start(json!({})).await;
        cluster.request(json!({"type": "Move", "claim": "data", "node": "b"}));
        cluster.run_for(TICK * ticks).await;
        assert!(ticks < MOVE_TICKS || status(&cluster).phase == Phase::Succeeded);

        cluster.replace_leader().await;
        cluster.run_for(SECOND * 6).await;

        assert_eq!(status(&cluster).phase, Phase::Succeeded, "{ticks}: {:?}", status(&cluster));
        assert_eq!(cluster.volume_node(), "b");
        assert_runs_with_all_writes(&cluster);
        assert!(matches!(cluster.disk("a").kept[..], [(KeepReason::Moved, _)]));
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_loses_no_write_whenever_it_is_cancelled() {
    for ticks in 0..MOVE_TICKS {
        let mut cluster = Cluster::start(json!({})).await;
        cluster.request(json!({"type": "Move", "claim": "data"}));
        cluster.run_for(TICK * ticks).await;

        cluster.delete(&cluster.first::<VolumeOperation>().unwrap()).await;
        cluster.run_for(SECOND * 4).await;

        assert_runs_with_all_writes(&cluster);
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_is_bound_late_to_the_former_node_is_replaced_but_not_its_successor() {
    for (created, is_replaced) in [("1970-01-01T00:00:00Z", true), ("2999-01-01T00:00:00Z", false)]
    {
        let mut cluster = Cluster::start(json!({})).await;
        cluster.request(json!({"type": "Move", "claim": "data", "node": "b"}));
        cluster.run_for(SECOND * 6).await;

        let moved: Pod = cluster.first().unwrap();
        cluster.delete(&moved).await;

        let mut late = moved.to_value();
        late["metadata"]["creationTimestamp"] = json!(created);
        late["spec"]["nodeName"] = json!("a");
        late["status"]["phase"] = json!("Pending");
        cluster.put::<Pod>(late);
        tokio::time::sleep(SECOND).await;

        assert_eq!(cluster.first::<Pod>().unwrap().is_deleting(), is_replaced);
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_that_fails_at_its_last_step_starts_the_pod_where_it_was() {
    let mut cluster = Cluster::start(json!({})).await;
    cluster.change_disk("b", |disk| disk.refuses_promotion = true);
    cluster.request(json!({"type": "Move", "claim": "data"}));
    cluster.run_for(SECOND * 6).await;

    assert_eq!(status(&cluster).message, "on node b: refused");
    assert_eq!(cluster.volume_node(), "a");
    assert_runs_with_all_writes(&cluster);
}

#[tokio::test(start_paused = true)]
async fn an_operation_that_cannot_work_leaves_the_pod_alone() {
    let mut cluster = with_standby("manual").await;
    cluster.set_node("tainted", "Ready", &["dedicated"]);
    cluster.orphan_pod().await;
    let pod: Pod = cluster.first().unwrap();

    for (spec, expected) in [
        (json!({"type": "Move", "claim": "data", "node": "x"}), "it does not exist"),
        (json!({"type": "Move", "claim": "data", "node": "tainted"}), "its taint dedicated"),
        (json!({"type": "Move", "claim": "data", "node": "b"}), "has no controller"),
        (json!({"type": "Failover", "claim": "data"}), "works and has the data"),
        (json!({"type": "Backup", "claim": "data"}), "--volume-backup-repository"),
        (json!({"type": "Restore", "claim": "data", "backup": "x"}), "has no backup"),
        (json!({"type": "Restore", "claim": "x", "to": "data"}), "already exists"),
        (json!({"type": "Undelete", "claim": "data"}), "no node has data"),
    ] {
        cluster.run_for(SECOND).await;
        cluster.request(spec);
        cluster.run_for(SECOND * 2).await;

        let status = status(&cluster);
        assert!(status.phase == Phase::Failed && status.message.contains(expected), "{status:?}");
        assert_eq!(cluster.first::<Pod>().unwrap().uid(), pod.uid());
    }
}

#[tokio::test(start_paused = true)]
async fn a_standby_is_never_an_interval_behind_and_each_copy_costs_two_writes() {
    let mut cluster = with_standby("manual").await;
    cluster.server.take_log();

    for _ in 0..300 {
        cluster.run_for(SECOND).await;
        assert!(cluster.writes - cluster.disk("b").replica.unwrap() < 600);
    }

    assert_eq!(cluster.server.take_log().len(), 2 * 6);
    assert_eq!(standby_message(&cluster), "node b has a copy");
}

#[tokio::test(start_paused = true)]
async fn a_returning_host_overwrites_nothing_whenever_the_leader_changes_in_a_failover() {
    for ticks in 0..5 {
        let mut cluster = with_standby("automatic").await;
        let lost_with = cluster.writes;
        let copied = cluster.disk("b").replica.unwrap();

        cluster.set_node("a", HOST_UNREACHABLE, &[]);
        cluster.run_for(SECOND * 20 - TICK).await;
        assert_eq!(cluster.volume_node(), "a");

        cluster.run_for(TICK * (ticks + 1)).await;
        cluster.replace_leader().await;
        cluster.run_for(SECOND * 25).await;
        assert_eq!(cluster.volume_node(), "b");

        cluster.set_node("a", "Ready", &[]);
        cluster.run_for(SECOND * 50).await;

        assert_eq!(cluster.disk("b").live, Some(copied + cluster.writes - lost_with));
        assert_eq!(cluster.disk("a").kept, [(KeepReason::SetAside, lost_with)]);
        assert_eq!(standby_message(&cluster), "node a has a copy");
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_taint_fails_over_a_manual_class_or_a_host_that_still_answers() {
    for (failover, condition) in [("manual", HOST_UNREACHABLE), ("automatic", "Other")] {
        let mut cluster = with_standby(failover).await;
        cluster.set_node("a", condition, &[]);
        cluster.run_for(SECOND * 90).await;
        assert_eq!(cluster.volume_node(), "a");

        cluster.set_node("a", condition, &[OUT_OF_SERVICE]);
        cluster.run_for(SECOND * 2).await;
        assert_eq!(cluster.volume_node(), "b");
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_outdated_standby_takes_over_only_on_request() {
    let mut cluster = with_standby("automatic").await;
    cluster.set_node("b", HOST_UNREACHABLE, &[]);
    cluster.run_for(SECOND * 120).await;

    cluster.set_node("a", HOST_UNREACHABLE, &[]);
    cluster.set_node("b", "Ready", &[]);
    cluster.run_for(SECOND * 60).await;
    assert_eq!(cluster.volume_node(), "a");
    assert!(standby_message(&cluster).contains("lacks more than one interval"));

    cluster.request(json!({"type": "Failover", "claim": "data"}));
    cluster.run_for(SECOND * 2).await;
    assert_eq!(cluster.volume_node(), "b");
}
