//! Tests of the consistency check with absent or diverged members.
//!
//! They forge hashes instead of changing a state, so that the automatic repair does not end the condition
//! under test.

use super::*;

fn enable_frequent_hash_checks(config: &mut Config) {
    config.check_ticks = 20;
}

/// Returns the members whose state hash, according to `store`, matches the majority (`same` is true) or
/// differs from it.
fn members_with_verdict(store: &Store, same: bool) -> Vec<u64> {
    let found = store.consistency().into_iter();
    found.filter(|member| member.agrees == Some(same)).map(|member| member.id).collect()
}

/// Replaces every hash that member `diverged` sends with a wrong one.
fn forge_hashes(cluster: &Cluster, diverged: u64) {
    let network = cluster.network.clone();
    cluster.set_message_filter(move |from, to, wire| {
        let PeerMessage::Hash { index, .. } = wire else { return true };
        if from != diverged {
            return true;
        }
        let target = network.members.lock().get(&to).cloned();
        if let Some(target) = target {
            let other = PeerMessage::Hash { index: *index, hash: [0; 32] };
            // Ignore delivery errors: the receiving member may be shutting down.
            let _ = target.deliver(from, &other.encode(target.shared.cluster_tag, to));
        }
        false
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_member_is_not_reported_as_consistent() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), enable_frequent_hash_checks).await;
    let all_know =
        || (1..=3).all(|id| members_with_verdict(&cluster.member(id), true) == [1, 2, 3]);
    eventually("all members report all as consistent", all_know).await;
    cluster.stop_member(2).await;
    let rest_know =
        || [1, 3].into_iter().all(|id| members_with_verdict(&cluster.member(id), true) == [1, 3]);
    eventually("the stopped member is not reported as consistent", rest_know).await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mismatch_raises_alarms_until_an_absent_member_breaks_the_tie() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), enable_frequent_hash_checks).await;
    let (id, store) = cluster.wait_for_leader(&[1, 2, 3]).await;
    let [diverged, absent] = other_member_ids(id)[..] else { panic!("three members") };
    cluster.stop_member(absent).await;
    forge_hashes(&cluster, diverged);
    let both = other_member_ids(absent);
    eventually("both members are reported as mismatched", || {
        members_with_verdict(&store, false) == both
    })
    .await;
    let alarms: Vec<_> = both.iter().map(|id| (*id, Alarm::Corrupt)).collect();
    assert_eq!(store.alarms(), alarms);

    cluster.start_member(absent).await;
    let decided = || {
        members_with_verdict(&store, true) == other_member_ids(diverged)
            && members_with_verdict(&store, false) == [diverged]
    };
    eventually("the majority is reported as consistent", decided).await;
    cluster.clear_message_filter();
    eventually("all members are consistent again", || {
        members_with_verdict(&store, true) == [1, 2, 3]
    })
    .await;
    assert!(store.alarms().is_empty());
    cluster.shutdown().await;
}
