//! What goes wrong, for how long, and how it ends.

use super::world::{ROOMY, World};
use crate::store::disk::memory::Fault as DiskFault;

/// Kinds of faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// kill -9 of a member, or of its machine.
    Crash,
    /// All machines lose power at once.
    Blackout,
    /// A sync fails; what it wrote may be there.
    FailedSync,
    /// A member hears others, who do not hear it, or the other way round.
    OneWay,
    /// A member is cut off.
    CutOff,
    /// Two members do not reach each other; others reach both.
    Bridge,
    /// The network loses, doubles and delays messages.
    BadNetwork,
    /// A process stands still.
    Freeze,
    /// Syncs take long.
    SlowDisk,
    /// The apply thread gets little time.
    SlowApply,
    /// A disk has little room, or none.
    FullDisk,
    /// A wall clock jumps by an hour.
    Clock,
    /// The state is flushed.
    Flush,
}

const KINDS: [Kind; 13] = [
    Kind::Crash,
    Kind::Blackout,
    Kind::FailedSync,
    Kind::OneWay,
    Kind::CutOff,
    Kind::Bridge,
    Kind::BadNetwork,
    Kind::Freeze,
    Kind::SlowDisk,
    Kind::SlowApply,
    Kind::FullDisk,
    Kind::Clock,
    Kind::Flush,
];

/// Longest standstill in milliseconds: ten election timeouts.
const FREEZE_MS: u64 = 10_000;
/// An hour in milliseconds.
const HOUR_MS: i64 = 3_600_000;

/// A fault under way.
pub(super) enum Fault {
    /// It ends by itself.
    Once,
    /// These ways are cut.
    Cut(Vec<(u64, u64)>),
    BadNetwork,
    SlowDisk(u64),
    SlowApply(u64),
    FullDisk(u64),
}

impl Kind {
    /// The kinds of a run: each with even chance, and always one that moves the log on.
    pub(super) fn some(world: &mut World) -> Vec<Kind> {
        let mut kinds: Vec<Kind> = KINDS.into_iter().filter(|_| world.chance(400)).collect();
        kinds.push(Kind::Flush);
        kinds
    }
}

impl Fault {
    /// Begins one; how long it lasts.
    pub(super) fn begin(kind: Kind, world: &mut World) -> (Self, u64) {
        let mut others: Vec<u64> = world.members.keys().copied().collect();
        let id = others.swap_remove(world.between((0, others.len() as u64 - 1)) as usize);
        let other = others[world.between((0, others.len() as u64 - 1)) as usize];
        let lasts = world.between((100, 6_000));
        world.note("fault", [kind as u64, id, lasts]);
        let fault = match kind {
            Kind::Crash => {
                let power = world.chance(500);
                world.running().into_iter().filter(|one| *one == id).for_each(|id| {
                    world.kill(id, power);
                });
                Fault::Once
            }
            Kind::Blackout => {
                world.running().into_iter().for_each(|id| world.kill(id, true));
                Fault::Once
            }
            Kind::FailedSync => {
                let fault = if world.chance(500) { DiskFault::Kept } else { DiskFault::Lost };
                world.member(id).medium.fail_sync(0, fault);
                Fault::Once
            }
            Kind::OneWay => {
                let to = world.chance(500);
                let way = |other: &u64| if to { (id, *other) } else { (*other, id) };
                cut(world, others.iter().map(way).collect())
            }
            Kind::CutOff => {
                let both = others.iter().flat_map(|other| [(id, *other), (*other, id)]);
                cut(world, both.collect())
            }
            Kind::Bridge => cut(world, vec![(id, other), (other, id)]),
            Kind::BadNetwork => {
                let [lost, twice, late] = [200, 200, 300].map(|most| world.between((0, most)));
                let network = &mut world.network;
                (network.lost, network.twice) = (lost as u32, twice as u32);
                (network.late, network.late_ms) = (late as u32, 3_000);
                Fault::BadNetwork
            }
            Kind::Freeze => {
                let ms = world.between((500, FREEZE_MS));
                world.freeze(id, ms);
                Fault::Once
            }
            Kind::SlowDisk => {
                world.with(id, |member| member.sync_ms = (50, 1_500));
                Fault::SlowDisk(id)
            }
            Kind::SlowApply => {
                world.with(id, |member| member.apply_ms = (0, 2_000));
                Fault::SlowApply(id)
            }
            Kind::FullDisk => {
                let free = if world.chance(300) { 0 } else { 1_000_000 };
                world.member(id).medium.set_free(free);
                Fault::FullDisk(id)
            }
            Kind::Clock => {
                let off = [-HOUR_MS, 0, HOUR_MS][world.between((0, 2)) as usize];
                world.member(id).clock.put_off(off);
                Fault::Once
            }
            Kind::Flush => {
                world.begin_flush(id);
                Fault::Once
            }
        };
        (fault, lasts)
    }

    /// Ends it.
    pub(super) fn end(self, world: &mut World) {
        match self {
            Fault::Once => {}
            Fault::Cut(ways) => ways.iter().for_each(|way| {
                world.network.cut.remove(way);
            }),
            Fault::BadNetwork => {
                let network = &mut world.network;
                (network.lost, network.twice, network.late) = (0, 0, 0);
            }
            Fault::SlowDisk(id) => world.with(id, |member| member.sync_ms = (0, 2)),
            Fault::SlowApply(id) => world.with(id, |member| member.apply_ms = (0, 2)),
            Fault::FullDisk(id) => world.with(id, |member| member.medium.set_free(ROOMY)),
        }
    }
}

fn cut(world: &mut World, ways: Vec<(u64, u64)>) -> Fault {
    world.network.cut.extend(&ways);
    Fault::Cut(ways)
}
