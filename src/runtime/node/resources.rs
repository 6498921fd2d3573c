//! The node's capacity and allocatable resources.

use std::collections::BTreeMap;

use crate::object::quantity::Quantity;
use crate::runtime::Machine;
use crate::runtime::eviction::Signal;
use crate::runtime::huge_pages::{self, Pool};
use crate::runtime::options::KubeletOptions;

pub(super) type ResourceList = BTreeMap<String, Quantity>;

pub(super) fn resource_list(millicores: i64, memory: i64, disk: i64, pods: u16) -> ResourceList {
    let list = [
        ("cpu", Quantity::from_millis(millicores.max(0))),
        ("memory", Quantity::from_bytes(memory.max(0))),
        ("ephemeral-storage", Quantity::from_bytes(disk.max(0))),
        ("pods", Quantity::from_units(pods.into())),
    ];
    list.map(|(name, quantity)| (name.to_owned(), quantity)).into()
}

/// Returns the capacity minus the reserved resources and the hard eviction thresholds.
pub(in crate::runtime) fn allocatable(machine: &Machine, options: &KubeletOptions) -> ResourceList {
    allocatable_with_pools(machine, options, &huge_pages::pools())
}

fn allocatable_with_pools(
    machine: &Machine,
    options: &KubeletOptions,
    pools: &[Pool],
) -> ResourceList {
    let reserved = options.cgroups.reserved();
    let unreserved = |name: &str, all: i64| all - reserved.get(name).copied().unwrap_or(0);
    let usable = |name: &str, signal, all: i64| {
        unreserved(name, all).saturating_sub(options.eviction.hard_threshold(signal, all))
    };

    // Huge pages are part of the machine's memory, but serve no ordinary allocation.
    let huge_bytes: i64 = pools.iter().map(Pool::bytes).sum();
    let mut list = resource_list(
        unreserved("cpu", machine.cpus * 1000),
        usable("memory", Signal::Memory, machine.memory).saturating_sub(huge_bytes),
        usable("ephemeral-storage", Signal::NodeFs, machine.disk),
        options.max_pods,
    );
    list.extend(
        pools.iter().map(|pool| (pool.resource_name(), Quantity::from_bytes(pool.bytes()))),
    );
    list
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::options::tests::parse_flags;

    #[test]
    fn allocatable_excludes_reservations_hard_thresholds_and_huge_pages() {
        let options = parse_flags(
            "--kube-reserved cpu=250m,memory=1Gi --system-reserved ephemeral-storage=1Gi \
             --max-pods 7 --eviction-hard memory.available<512Mi,nodefs.available<10%",
        );
        let machine = Machine { cpus: 2, memory: 4 << 30, disk: 10 << 30, oom_floor: 0 };
        let pool = Pool { page_bytes: 2 << 20, pages: 30 };
        let list = allocatable_with_pools(&machine, &options.unwrap(), &[pool]);
        let texts: Vec<String> = list.iter().map(|(name, it)| format!("{name}={it}")).collect();
        assert_eq!(
            texts,
            ["cpu=1750m", "ephemeral-storage=8Gi", "hugepages-2Mi=60Mi", "memory=2500Mi", "pods=7"]
        );
    }
}
