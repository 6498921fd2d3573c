//! Tests of permanently lost members, and of a member that returns with an empty disk.

use super::helpers::start_cluster;
use crate::store::Error;

/// Ten election timeouts in milliseconds.
const LONG_MS: u64 = 20_000;

/// Each member removal checks for a quorum using only the responses that arrived after its own request.
#[test]
fn concurrent_removals_do_not_block_each_other() {
    let mut world = start_cluster(5, |_| {});
    let leader = world.wait_for_leader();
    let others = world.other_member_ids(leader);
    let (one, two) = (others[0], others[1]);
    world.kill(one, true);
    world.kill(two, true);
    let store = world.store(leader).expect("the member is running").clone();
    let both = async move { tokio::join!(store.remove(one), store.remove(two)) };
    let removed = world.run_on_member(leader, both).expect("the member is running");
    assert!(matches!(removed, (Ok(()), Ok(()))), "{removed:?}");
}

/// A member that lost an acknowledged write must not vote: it could help to elect a leader that lacks the
/// write.
#[test]
fn member_that_lost_its_log_does_not_vote() {
    let mut world = start_cluster(3, |_| {});
    let leader = world.wait_for_leader();
    let others = world.other_member_ids(leader);
    let (lost, behind) = (others[0], others[1]);
    world.isolate(behind);
    let revision = world.put(leader, "a", "acknowledged");
    world.kill(leader, true);
    world.kill(lost, true);
    world.run(LONG_MS, |_| false);
    world.network.cut.clear();
    // Restart the member with the same id and an empty disk.
    world.start_joining_member(lost);
    world.run(LONG_MS, |_| false);
    world.start(leader);
    let leader = world.wait_for_leader();
    assert_eq!(world.linearizable_read(leader).expect("a read").revision(), revision);
    world.assert_converged();
}

/// After the power loss, the state on disk still lists four members, of which two are no quorum. The two
/// that restart must recover the removal of the fourth from the Raft log.
#[test]
fn unflushed_membership_change_survives_a_restart() {
    let mut world = start_cluster(4, |_| {});
    let leader = world.wait_for_leader();
    let [gone, _, other] = world.other_member_ids(leader)[..] else { panic!("four members") };
    let store = world.store(leader).expect("the member is running").clone();
    let removed = world.run_on_member(leader, async move { store.remove(gone).await });
    removed.expect("the member is running").expect("three are left");
    let revision = world.put(other, "a", "v");
    (1..=4).for_each(|id| world.cut_power(id));
    world.start(leader);
    world.start(other);
    assert_eq!(world.put(other, "a", "v"), revision + 1);
}

#[test]
fn seven_members_tolerate_three_failures_but_not_four() {
    let mut world = start_cluster(7, |_| {});
    for revision in 2..6 {
        let leader = world.wait_for_leader();
        assert_eq!(world.put(leader, "a", "v"), revision);
        world.cut_power(leader);
    }
    let refused = world.linearizable_read(world.running_member_ids()[0]);
    assert!(matches!(refused, Err(Error::Timeout)), "{refused:?}");
}
