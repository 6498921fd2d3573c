//! Sums per-node counts by topology domain.
//!
//! The sums of a workload that runs on many nodes are cached and updated incrementally, so that a
//! scheduling cycle does not read all its nodes.

use std::sync::Arc;

use super::topology::Topology;

/// Counts on at most this many nodes are summed again in each cycle.
const UNCACHED_ROWS_MAX: usize = 64;
/// Nor are sums cached if there are more domains than this for each node with a count, which limits the
/// memory per pod.
const DOMAINS_PER_ROW_MAX: usize = 16;
/// Cached sums are dropped if they fall behind by more changes than this.
pub(super) const PENDING_CHANGES_MAX: usize = 256;

/// Node indexes with their counts.
type RowCounts<'a> = &'a mut dyn ExactSizeIterator<Item = (usize, i64)>;

#[derive(Debug)]
struct CachedSums {
    key: usize,
    topology_version: u64,
    by_domain: Arc<Vec<i64>>,
    total: i64,
    /// Changes that the sums do not include yet: a node index and an amount.
    pending: Vec<(usize, i64)>,
}

/// The sums of one set of per-node counts, for each topology key that they are used with.
#[derive(Debug, Default)]
pub(super) struct SumCache(Vec<CachedSums>);

impl SumCache {
    /// Records a change of a node's count.
    pub(super) fn record(&mut self, row: usize, amount: i64) {
        self.0.retain(|sums| sums.pending.len() < PENDING_CHANGES_MAX);
        self.0.iter_mut().for_each(|sums| sums.pending.push((row, amount)));
    }

    /// Returns the current sums, or `None` without reading `rows` if they are too few to be cached.
    fn get(&mut self, topology: &Topology, key: usize, rows: RowCounts<'_>) -> Option<&CachedSums> {
        let domains = topology.domains(key);
        self.0.retain(|sums| sums.topology_version == topology.version());
        let known = self.0.iter().position(|sums| sums.key == key);

        if rows.len() <= UNCACHED_ROWS_MAX.max(domains / DOMAINS_PER_ROW_MAX) {
            self.0.retain(|sums| sums.key != key);
            return None;
        }

        let index = known.unwrap_or_else(|| {
            self.0.push(CachedSums {
                key,
                topology_version: topology.version(),
                by_domain: Arc::new(vec![0; domains]),
                total: 0,
                pending: rows.collect(),
            });
            self.0.len() - 1
        });

        let sums = &mut self.0[index];
        for (row, amount) in std::mem::take(&mut sums.pending) {
            if let Some(domain) = topology.domain(key, row) {
                Arc::make_mut(&mut sums.by_domain)[domain] += amount;
                sums.total += amount;
            }
        }
        Some(&*sums)
    }
}

/// Weighted counts by topology key and domain, valid for one scheduling cycle.
#[derive(Default)]
pub(crate) struct DomainCounts {
    /// A topology key and the counts of its domains.
    own: Vec<(usize, Vec<i64>)>,
    /// A topology key, a weight and cached sums.
    shared: Vec<(usize, i64, Arc<Vec<i64>>)>,
    total: i64,
}

impl DomainCounts {
    /// Adds an amount to the domain of one node.
    pub(crate) fn add(&mut self, topology: &Topology, key: usize, row: usize, amount: i64) {
        let Some(domain) = topology.domain(key, row) else { return };
        let index = self.own.iter().position(|(known, _)| *known == key).unwrap_or_else(|| {
            self.own.push((key, vec![0; topology.domains(key)]));
            self.own.len() - 1
        });

        self.own[index].1[domain] += amount;
        self.total += amount;
    }

    /// Adds `weight` times the counts of `rows`, all of whose changes were recorded in `cache`.
    pub(super) fn add_all(
        &mut self,
        topology: &Topology,
        key: usize,
        weight: i64,
        rows: RowCounts<'_>,
        cache: &mut SumCache,
    ) {
        match cache.get(topology, key, rows) {
            Some(sums) => {
                self.shared.push((key, weight, sums.by_domain.clone()));
                self.total += weight * sums.total;
            }
            None => rows.for_each(|(row, count)| self.add(topology, key, row, weight * count)),
        }
    }

    fn parts(&self) -> impl Iterator<Item = (usize, i64, &[i64])> {
        let own = self.own.iter().map(|(key, counts)| (*key, 1, counts.as_slice()));
        own.chain(self.shared.iter().map(|(key, weight, sums)| (*key, *weight, sums.as_slice())))
    }

    /// The sum over all keys and domains.
    pub(crate) fn total(&self) -> i64 {
        self.total
    }

    /// Whether nothing was added.
    pub(crate) fn is_empty(&self) -> bool {
        self.own.is_empty() && self.shared.is_empty()
    }

    /// The counts of all domains of one key.
    pub(crate) fn by_domain(&self, topology: &Topology, key: usize) -> Vec<i64> {
        let mut sums = vec![0; topology.domains(key)];
        for (_, weight, counts) in self.parts().filter(|(known, ..)| *known == key) {
            sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += weight * count);
        }
        sums
    }

    /// The count of a node's domain for one key.
    pub(crate) fn in_node_domain(&self, topology: &Topology, key: usize, row: usize) -> i64 {
        let Some(domain) = topology.domain(key, row) else { return 0 };
        let parts = self.parts().filter(|(known, ..)| *known == key);
        parts.map(|(_, weight, counts)| weight * counts[domain]).sum()
    }

    /// The sum of the counts of a node's domains over all keys.
    pub(crate) fn in_all_node_domains(&self, topology: &Topology, row: usize) -> i64 {
        let count = |(key, weight, counts): (usize, i64, &[i64])| {
            topology.domain(key, row).map_or(0, |domain| weight * counts[domain])
        };
        self.parts().map(count).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_sums_equal_a_recount() {
        let names: Vec<String> = (0..200).map(|at| at.to_string()).collect();
        let mut topology = Topology::default();
        let host = topology.insert("host", (0..200).map(|row| (row, Some(names[row].as_str()))));
        let zone_of = |row: usize| (row, (row > 0).then(|| names[row % 3].as_str()));
        let zone = topology.insert("zone", (0..200).map(zone_of));
        let (mut pods, mut cache) = (vec![1; 200], SumCache::default());
        for (round, changes) in [0, 1, 50, PENDING_CHANGES_MAX + 1, 7, 7].into_iter().enumerate() {
            for row in (0..changes).map(|at| at * 7 % 200) {
                pods[row] += 1;
                cache.record(row, 1);
            }
            if round == 4 {
                topology.set(5, |_| Some("moved"));
            }
            let (mut cached, mut recount) = (DomainCounts::default(), DomainCounts::default());
            for (key, weight) in [(host, 3), (zone, -2), (zone, 5)] {
                cached.add_all(
                    &topology,
                    key,
                    weight,
                    &mut pods.iter().copied().enumerate(),
                    &mut cache,
                );
                (0..200).for_each(|row| recount.add(&topology, key, row, weight * pods[row]));
            }
            assert_eq!((cached.shared.len(), cached.total()), (3, recount.total()));
            assert_eq!(cached.by_domain(&topology, zone), recount.by_domain(&topology, zone));
            for row in 0..200 {
                let [cached, recount] = [&cached, &recount].map(|it| {
                    (
                        it.in_node_domain(&topology, zone, row),
                        it.in_all_node_domains(&topology, row),
                    )
                });
                assert_eq!(cached, recount, "round {round}, node {row}");
            }
        }
    }
}
