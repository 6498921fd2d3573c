//! Chooses the shim of a new pod from the pool, so that a shim's death takes little of any workload.

/// The pool has this many shims, unless the limits of [`choose`] need more.
const POOL_SIZE: usize = 4;

/// The pods of one shim, compared with a new pod.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    pub pods: usize,
    /// The pods of the new pod's workload.
    pub replicas: usize,
    /// Those of them that have the new pod's controller. The others end with the rollout.
    pub current_replicas: usize,
}

/// Returns the position of the shim that gets a new pod, or `None` if the pod starts another shim.
///
/// The shim has the fewest replicas of the pod's workload, and is left with at most a quarter of the pool's
/// pods, rounded up. If no shim meets both conditions, a new one does.
pub(super) fn choose(shims: &[Load]) -> Option<usize> {
    if shims.len() < POOL_SIZE {
        return None;
    }

    let pods: usize = shims.iter().map(|shim| shim.pods).sum();
    let pods_max = (pods + 1).div_ceil(POOL_SIZE);
    let fewest = shims.iter().map(|shim| shim.replicas).min()?;

    let allowed = |(_, shim): &(usize, &Load)| shim.replicas == fewest && shim.pods < pods_max;
    let candidates = shims.iter().enumerate().filter(allowed);
    let (position, _) = candidates.min_by_key(|(_, shim)| (shim.current_replicas, shim.pods))?;
    Some(position)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    /// The workloads of each shim's pods.
    type Shims = Vec<Vec<u32>>;

    fn load(shim: &[u32], workload: u32) -> Load {
        let replicas = shim.iter().filter(|other| **other == workload).count();
        Load { pods: shim.len(), replicas, current_replicas: replicas }
    }

    /// Places a pod, and checks the limits.
    fn add(shims: &mut Shims, workload: u32) {
        let loads: Vec<Load> = shims.iter().map(|shim| load(shim, workload)).collect();
        let position = choose(&loads).unwrap_or(shims.len());
        shims.resize(shims.len().max(position + 1), Vec::new());

        let replicas = load(&shims[position], workload).replicas;
        assert!(loads.iter().all(|other| replicas <= other.replicas), "{workload} in {shims:?}");

        shims[position].push(workload);
        let pods: usize = shims.iter().map(Vec::len).sum();
        assert!(shims[position].len() <= pods.div_ceil(4), "{workload} in {shims:?}");
    }

    #[test]
    fn the_limits_hold_and_the_pool_stays_small_while_pods_come_and_go() {
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let workloads = random.random_range(1..30);
            let mut shims = Shims::new();

            for _ in 0..300 {
                if shims.is_empty() || random.random_bool(0.6) {
                    add(&mut shims, random.random_range(0..workloads));
                } else {
                    let shim = random.random_range(0..shims.len());
                    let pod = random.random_range(0..shims[shim].len());
                    shims[shim].swap_remove(pod);
                    shims.retain(|shim| !shim.is_empty());
                }
                assert!(shims.len() <= 2 * POOL_SIZE, "seed {seed}: {shims:?}");
            }
        }
    }

    #[test]
    fn twenty_pods_of_one_workload_or_of_twenty_take_four_shims() {
        for workloads in [1, 20] {
            let mut shims = Shims::new();
            (0..20).for_each(|pod| add(&mut shims, pod % workloads));
            assert_eq!(shims.iter().map(Vec::len).collect::<Vec<_>>(), [5; 4]);
        }
    }

    #[test]
    fn a_rollout_spreads_its_new_pods() {
        let old = Load { pods: 1, replicas: 1, current_replicas: 0 };
        let new = Load { current_replicas: 1, ..old };
        assert_eq!(choose(&[new, new, old, new]), Some(2));
    }
}
