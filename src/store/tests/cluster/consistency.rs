//! What members know of each other's states when some are away or hold something else.
//!
//! Why false hashes instead of another state: who is mended must not end what a test looks at.

use super::*;

fn often(config: &mut Config) {
    config.check_ticks = 20;
}

/// Of whom a member knows that they are the same as most, or that they are not.
fn known(store: &Store, same: bool) -> Vec<u64> {
    let found = store.consistency().into_iter();
    found.filter(|member| member.agrees == Some(same)).map(|member| member.id).collect()
}

/// From now on the others hear of another state than `odd` has.
fn slander(group: &Group, odd: u64) {
    let network = group.network.clone();
    group.lose(move |from, to, wire| {
        let Wire::Hash { index, .. } = wire else { return true };
        if from != odd {
            return true;
        }
        let target = network.members.lock().get(&to).cloned();
        if let Some(target) = target {
            let other = Wire::Hash { index: *index, hash: [0; 32] };
            // It may be about to end.
            let _ = target.deliver(from, &other.encode(target.shared.mark, to));
        }
        false
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_know_who_is_the_same_and_say_it_of_no_silent_one() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), often).await;
    let all_know = || (1..=3).all(|id| known(&group.member(id), true) == [1, 2, 3]);
    eventually("all know of all", all_know).await;
    group.stop(2).await;
    let rest_know = || [1, 3].into_iter().all(|id| known(&group.member(id), true) == [1, 3]);
    eventually("nobody vouches for who is silent", rest_know).await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_difference_is_an_alarm_while_one_is_away_who_decides_it_later() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), often).await;
    let (id, store) = group.leader(&[1, 2, 3]).await;
    let [odd, away] = others(id)[..] else { panic!("three members") };
    group.stop(away).await;
    slander(&group, odd);
    let both = others(away);
    eventually("either may be wrong", || known(&store, false) == both).await;
    let alarms: Vec<_> = both.iter().map(|id| (*id, Alarm::Corrupt)).collect();
    assert_eq!(store.alarms(), alarms);

    group.open(away).await;
    let decided = || known(&store, true) == others(odd) && known(&store, false) == [odd];
    eventually("two of three are right", decided).await;
    group.lose_nothing();
    eventually("all are the same again", || known(&store, true) == [1, 2, 3]).await;
    assert!(store.alarms().is_empty());
    group.end().await;
}
