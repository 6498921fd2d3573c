//! Members whose machines are gone, and one that comes back without what it knew.

use super::scene::members;

/// Ten election timeouts in milliseconds.
const LONG_MS: u64 = 20_000;

/// Each removal waits for answers that came after its own question.
#[test]
fn two_removals_at_once_never_hold_each_other_up() {
    let mut world = members(5, |_| {});
    let leader = world.leader();
    let others = world.others(leader);
    let (one, two) = (others[0], others[1]);
    world.kill(one, true);
    world.kill(two, true);
    let store = world.store(leader).expect("it runs").clone();
    let both = async move { tokio::join!(store.remove(one), store.remove(two)) };
    let removed = world.ask(leader, both).expect("it runs");
    assert!(matches!(removed, (Ok(()), Ok(()))), "{removed:?}");
}

/// Who has forgotten a write could help one to lead that never heard of it.
#[test]
fn a_member_that_lost_its_log_never_votes() {
    let mut world = members(3, |_| {});
    let leader = world.leader();
    let others = world.others(leader);
    let (lost, behind) = (others[0], others[1]);
    world.cut_off(behind);
    let revision = world.put(leader, "a", "acknowledged");
    world.kill(leader, true);
    world.kill(lost, true);
    world.run(LONG_MS, |_| false);
    world.network.cut.clear();
    // Under the same number, with nothing on its disk.
    world.join(lost);
    world.run(LONG_MS, |_| false);
    world.start(leader);
    let leader = world.leader();
    assert_eq!(world.read(leader).expect("a read").revision(), revision);
    world.everyone_is_equal();
}
