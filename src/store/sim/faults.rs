//! The faults that the simulation injects and heals.

use super::world::{AMPLE_FREE_BYTES, World};
use crate::store::disk::memory::Fault as DiskFault;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// A member's process is killed, or its machine loses power.
    Crash,
    /// All machines lose power at once.
    Blackout,
    /// An fsync fails. The data may or may not be durable.
    FailedSync,
    /// A member can send but not receive, or the reverse.
    OneWay,
    /// A member is isolated from all others.
    Isolate,
    /// Two members cannot reach each other, but the others reach both.
    PartialPartition,
    /// The network drops, duplicates and delays messages.
    BadNetwork,
    /// A process is paused.
    Freeze,
    /// Fsyncs are slow.
    SlowDisk,
    /// The apply thread is starved.
    SlowApply,
    /// A disk is nearly or completely full.
    FullDisk,
    /// A wall clock jumps by an hour.
    Clock,
    /// A member flushes its state to disk, which allows log truncation.
    Flush,
}

const KINDS: [Kind; 13] = [
    Kind::Crash,
    Kind::Blackout,
    Kind::FailedSync,
    Kind::OneWay,
    Kind::Isolate,
    Kind::PartialPartition,
    Kind::BadNetwork,
    Kind::Freeze,
    Kind::SlowDisk,
    Kind::SlowApply,
    Kind::FullDisk,
    Kind::Clock,
    Kind::Flush,
];

/// The longest pause: ten election timeouts.
const FREEZE_MS: u64 = 10_000;
const HOUR_MS: i64 = 3_600_000;

/// An active fault, with what is needed to heal it.
pub(super) enum Fault {
    /// The fault needs no healing.
    Once,
    /// These directed links are down.
    Cut(Vec<(u64, u64)>),
    BadNetwork,
    SlowDisk(u64),
    SlowApply(u64),
    FullDisk(u64),
}

impl Kind {
    /// Picks the fault kinds for a run, each with a probability of 40 %. Flushes are always included, so
    /// that the log is truncated.
    pub(super) fn choose(world: &mut World) -> Vec<Kind> {
        let mut kinds: Vec<Kind> = KINDS.into_iter().filter(|_| world.chance(400)).collect();
        kinds.push(Kind::Flush);
        kinds
    }
}

impl Fault {
    /// Injects a fault. Also returns its duration in milliseconds.
    pub(super) fn inject(kind: Kind, world: &mut World) -> (Self, u64) {
        let mut others: Vec<u64> = world.members.keys().copied().collect();
        let id = others.swap_remove(world.random_in((0, others.len() as u64 - 1)) as usize);
        let other = others[world.random_in((0, others.len() as u64 - 1)) as usize];
        let duration = world.random_in((100, 6_000));
        world.trace_step("fault", [kind as u64, id, duration]);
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
                let fault = if world.chance(500) { DiskFault::Persisted } else { DiskFault::Lost };
                world.member(id).sim_disk.fail_sync(0, fault);
                Fault::Once
            }
            Kind::OneWay => {
                let to = world.chance(500);
                let link = |other: &u64| if to { (id, *other) } else { (*other, id) };
                cut(world, others.iter().map(link).collect())
            }
            Kind::Isolate => {
                let both = others.iter().flat_map(|other| [(id, *other), (*other, id)]);
                cut(world, both.collect())
            }
            Kind::PartialPartition => cut(world, vec![(id, other), (other, id)]),
            Kind::BadNetwork => {
                let [lost, twice, late] = [200, 200, 300].map(|max| world.random_in((0, max)));
                let network = &mut world.network;
                (network.lost, network.twice) = (lost as u32, twice as u32);
                (network.late, network.late_ms) = (late as u32, 3_000);
                Fault::BadNetwork
            }
            Kind::Freeze => {
                let ms = world.random_in((500, FREEZE_MS));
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
                world.member(id).sim_disk.set_free(free);
                Fault::FullDisk(id)
            }
            Kind::Clock => {
                let offset = [-HOUR_MS, 0, HOUR_MS][world.random_in((0, 2)) as usize];
                world.member(id).clock.set_wall_offset(offset);
                Fault::Once
            }
            Kind::Flush => {
                world.begin_flush(id);
                Fault::Once
            }
        };
        (fault, duration)
    }

    pub(super) fn heal(self, world: &mut World) {
        match self {
            Fault::Once => {}
            Fault::Cut(links) => links.iter().for_each(|link| {
                world.network.cut.remove(link);
            }),
            Fault::BadNetwork => {
                let network = &mut world.network;
                (network.lost, network.twice, network.late) = (0, 0, 0);
            }
            Fault::SlowDisk(id) => world.with(id, |member| member.sync_ms = (0, 2)),
            Fault::SlowApply(id) => world.with(id, |member| member.apply_ms = (0, 2)),
            Fault::FullDisk(id) => {
                world.with(id, |member| member.sim_disk.set_free(AMPLE_FREE_BYTES))
            }
        }
    }
}

fn cut(world: &mut World, links: Vec<(u64, u64)>) -> Fault {
    world.network.cut.extend(&links);
    Fault::Cut(links)
}
