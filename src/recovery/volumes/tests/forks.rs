//! A rewound disk overwrites none of the later writes, until an administrator discards them.

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;

use super::cluster::{Cluster, ONE_CLAIM, SECOND};
use crate::model::host_reachability::HOST_UNREACHABLE;
use crate::model::volume_copies::{DISCARD_BRANCHES, KeepReason, recorded_lineage};
use crate::model::volume_operations::{DATA_CURRENT, STANDBY_READY};

/// Sets the disk of "a" back to before its last two standbys. Returns the writes in the standby.
async fn rewind(cluster: &mut Cluster) -> u64 {
    let earlier = cluster.disk("a");
    cluster.run_for(SECOND * 120).await;
    cluster.change_disk("a", |disk| *disk = earlier);
    cluster.disk("b").replicas["data"].writes
}

async fn discard_in(cluster: &mut Cluster, generation: &str) {
    let patch = json!({"metadata": {"annotations": {DISCARD_BRANCHES: generation}}});
    cluster.patch::<PersistentVolume>("", "data", patch).await;
    cluster.run_for(SECOND * 8).await;
}

fn generation(cluster: &Cluster) -> String {
    recorded_lineage(&cluster.first().unwrap()).unwrap().generation.id
}

#[tokio::test(start_paused = true)]
async fn the_standby_of_a_rewound_disk_stays_until_its_branch_is_discarded() {
    let mut cluster = Cluster::with_standby(ONE_CLAIM, "manual").await;
    let before_the_fork = generation(&cluster);
    let copied = rewind(&mut cluster).await;
    cluster.run_for(SECOND * 60).await;

    discard_in(&mut cluster, &before_the_fork).await;
    assert_eq!(cluster.disk("b").kept(), [(KeepReason::SetAside, copied)]);
    assert!(cluster.condition(DATA_CURRENT).starts_with("False VolumeHistoryForked"));
    assert_eq!(cluster.condition(STANDBY_READY), "True UpToDate: node b has a copy");

    let current = generation(&cluster);
    discard_in(&mut cluster, &current).await;
    assert_eq!(cluster.disk("b").kept(), []);
    assert_eq!(cluster.condition(DATA_CURRENT), "");
}

#[tokio::test(start_paused = true)]
async fn a_rewind_is_noticed_by_a_leader_that_has_never_reached_the_standby() {
    let mut cluster = Cluster::with_standby(ONE_CLAIM, "manual").await;
    let copied = rewind(&mut cluster).await;
    cluster.set_node("b", HOST_UNREACHABLE, &[]);
    cluster.replace_leader().await;
    cluster.run_for(SECOND * 200).await;

    cluster.set_node("b", "Ready", &[]);
    cluster.run_for(SECOND * 60).await;
    assert_eq!(cluster.disk("b").kept(), [(KeepReason::SetAside, copied)]);
}

#[tokio::test(start_paused = true)]
async fn data_that_was_stored_without_a_number_gets_one_and_forks_nothing() {
    let mut cluster = Cluster::with_standby(ONE_CLAIM, "manual").await;
    let first = generation(&cluster);

    for node in ["a", "b"] {
        cluster.change_disk(node, |disk| {
            for data in disk.live.values_mut().chain(disk.replicas.values_mut()) {
                data.origin = data.origin.unnumbered();
            }
        });
    }
    cluster.run_for(SECOND * 120).await;

    assert!(cluster.disk("b").replicas["data"].origin.sequence().is_some());
    assert_eq!(generation(&cluster), first);
    assert_eq!(cluster.disk("b").kept(), []);
}
