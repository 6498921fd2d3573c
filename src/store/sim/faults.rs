//! The faults that the simulation injects and heals.

use super::world::{AMPLE_FREE_BYTES, SimCluster};
use crate::store::disk::memory::FsyncFault as DiskFault;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FaultKind {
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

const KINDS: [FaultKind; 13] = [
    FaultKind::Crash,
    FaultKind::Blackout,
    FaultKind::FailedSync,
    FaultKind::OneWay,
    FaultKind::Isolate,
    FaultKind::PartialPartition,
    FaultKind::BadNetwork,
    FaultKind::Freeze,
    FaultKind::SlowDisk,
    FaultKind::SlowApply,
    FaultKind::FullDisk,
    FaultKind::Clock,
    FaultKind::Flush,
];

/// The longest injected pause of a member's process: ten election timeouts.
const FREEZE_MS: u64 = 10_000;
const HOUR_MS: i64 = 3_600_000;

/// An injected fault that is still active, with the data needed to undo it.
pub(super) enum Fault {
    /// A one-time fault that leaves nothing to undo.
    Once,
    /// A network partition: the listed links (from member, to member) are down.
    Cut(Vec<(u64, u64)>),
    BadNetwork,
    SlowDisk(u64),
    SlowApply(u64),
    FullDisk(u64),
}

impl FaultKind {
    /// Picks the fault kinds for a run, each with a probability of 40 %. Flushes are always included, so
    /// that the log is truncated.
    pub(super) fn choose_random_kinds(world: &mut SimCluster) -> Vec<FaultKind> {
        let mut kinds: Vec<FaultKind> =
            KINDS.into_iter().filter(|_| world.random_bool_per_mille(400)).collect();
        kinds.push(FaultKind::Flush);
        kinds
    }
}

impl Fault {
    /// Injects a fault. Also returns its duration in milliseconds.
    pub(super) fn inject(kind: FaultKind, world: &mut SimCluster) -> (Self, u64) {
        let mut others: Vec<u64> = world.members.keys().copied().collect();
        let id = others.swap_remove(world.random_in((0, others.len() as u64 - 1)) as usize);
        let other = others[world.random_in((0, others.len() as u64 - 1)) as usize];
        let duration = world.random_in((100, 6_000));
        world.trace_step("fault", [kind as u64, id, duration]);
        let fault = match kind {
            FaultKind::Crash => {
                let power = world.random_bool_per_mille(500);
                if world.running_member_ids().contains(&id) {
                    world.kill(id, power);
                }
                Fault::Once
            }
            FaultKind::Blackout => {
                world.running_member_ids().into_iter().for_each(|id| world.kill(id, true));
                Fault::Once
            }
            FaultKind::FailedSync => {
                let persisted = world.random_bool_per_mille(500);
                let fault = if persisted { DiskFault::Persisted } else { DiskFault::Lost };
                world.member(id).sim_disk.inject_sync_failure(0, fault);
                Fault::Once
            }
            FaultKind::OneWay => {
                let to = world.random_bool_per_mille(500);
                let link = |other: &u64| if to { (id, *other) } else { (*other, id) };
                disconnect_links(world, others.iter().map(link).collect())
            }
            FaultKind::Isolate => {
                let both = others.iter().flat_map(|other| [(id, *other), (*other, id)]);
                disconnect_links(world, both.collect())
            }
            FaultKind::PartialPartition => disconnect_links(world, vec![(id, other), (other, id)]),
            FaultKind::BadNetwork => {
                degrade_network(world);
                Fault::BadNetwork
            }
            FaultKind::Freeze => {
                let ms = world.random_in((500, FREEZE_MS));
                world.pause_process(id, ms);
                Fault::Once
            }
            FaultKind::SlowDisk => {
                world.modify_member(id, |member| member.sync_ms = (50, 1_500));
                Fault::SlowDisk(id)
            }
            FaultKind::SlowApply => {
                world.modify_member(id, |member| member.apply_ms = (0, 2_000));
                Fault::SlowApply(id)
            }
            FaultKind::FullDisk => {
                let free = if world.random_bool_per_mille(300) { 0 } else { 1_000_000 };
                world.member(id).sim_disk.set_free_space(free);
                Fault::FullDisk(id)
            }
            FaultKind::Clock => {
                let offset = [-HOUR_MS, 0, HOUR_MS][world.random_in((0, 2)) as usize];
                world.member(id).clock.set_wall_offset(offset);
                Fault::Once
            }
            FaultKind::Flush => {
                world.begin_flush(id);
                Fault::Once
            }
        };
        (fault, duration)
    }

    pub(super) fn heal(self, world: &mut SimCluster) {
        match self {
            Fault::Once => {}
            Fault::Cut(links) => links.iter().for_each(|link| {
                world.network.cut.remove(link);
            }),
            Fault::BadNetwork => {
                let network = &mut world.network;
                (network.lost, network.twice, network.late) = (0, 0, 0);
            }
            Fault::SlowDisk(id) => world.modify_member(id, |member| member.sync_ms = (0, 2)),
            Fault::SlowApply(id) => world.modify_member(id, |member| member.apply_ms = (0, 2)),
            Fault::FullDisk(id) => {
                world.modify_member(id, |member| member.sim_disk.set_free_space(AMPLE_FREE_BYTES))
            }
        }
    }
}

/// Makes the network drop, duplicate and delay a random share of messages.
fn degrade_network(world: &mut SimCluster) {
    let [lost, twice, late] = [200, 200, 300].map(|max| world.random_in((0, max)));
    let network = &mut world.network;
    (network.lost, network.twice) = (lost as u32, twice as u32);
    (network.late, network.late_ms) = (late as u32, 3_000);
}

fn disconnect_links(world: &mut SimCluster, links: Vec<(u64, u64)>) -> Fault {
    world.network.cut.extend(&links);
    Fault::Cut(links)
}
