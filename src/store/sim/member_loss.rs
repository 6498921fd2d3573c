//! Members whose machines are gone, and one that comes back without what it knew.

use super::helpers::members;
use crate::store::Error;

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

/// The state on the disk still names one who was removed: by that, two of four could not go on.
#[test]
fn a_change_of_members_that_only_the_log_holds_is_never_forgotten() {
    let mut world = members(4, |_| {});
    let leader = world.leader();
    let [gone, _, other] = world.others(leader)[..] else { panic!("four members") };
    let store = world.store(leader).expect("it runs").clone();
    let removed = world.ask(leader, async move { store.remove(gone).await });
    removed.expect("it runs").expect("three are left");
    let revision = world.put(other, "a", "v");
    (1..=4).for_each(|id| world.cut_power(id));
    world.start(leader);
    world.start(other);
    assert_eq!(world.put(other, "a", "v"), revision + 1);
}

#[test]
fn seven_go_on_without_three_and_never_without_four() {
    let mut world = members(7, |_| {});
    for revision in 2..6 {
        let leader = world.leader();
        assert_eq!(world.put(leader, "a", "v"), revision);
        world.cut_power(leader);
    }
    let refused = world.read(world.running()[0]);
    assert!(matches!(refused, Err(Error::Timeout)), "{refused:?}");
}
