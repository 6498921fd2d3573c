//! Chooses the objects that fit the limit on series, and divides them into parts of bounded size.
//!
//! An object stays in its part, because a series that moved would get a stale marker in the old one.

use std::hash::BuildHasher;

use foldhash::HashMap;
use foldhash::quality::RandomState;

use super::kind::{Objects, count_series, text, unix_seconds};

/// A part takes no new objects once it has this many series, which are about 1 MB of text.
pub(super) const PART_SERIES: usize = 8192;

/// For each kind, the positions of some of its objects.
pub(super) type Members = Vec<Vec<usize>>;

#[derive(Clone, Copy)]
struct Placement {
    part: usize,
    series: usize,
    /// The hash of the `resourceVersion` at which the series were counted.
    version: u64,
}

pub(super) struct Partition {
    series_max: usize,
    hasher: RandomState,
    /// The objects of the last scrape, by the hash of their kind, namespace and name.
    placements: HashMap<u64, Placement>,
}

impl Partition {
    pub(super) fn new(series_max: usize) -> Self {
        Self { series_max, hasher: RandomState::default(), placements: HashMap::default() }
    }

    /// Returns at least one part. Objects that are in none do not fit the limit.
    pub(super) fn divide(&mut self, kinds: &[Box<dyn Objects>]) -> Vec<Members> {
        let mut chosen = self.choose(kinds);
        let last_part = chosen.iter().filter_map(|it| it.part).max().unwrap_or(0);
        let mut sizes = vec![0; last_part + 1];
        for object in &chosen {
            if let Some(part) = object.part {
                sizes[part] += object.series;
            }
        }

        // The order of the caches keeps the order of the lines the same from scrape to scrape.
        chosen.sort_unstable_by_key(|object| (object.kind, object.position));

        let mut parts = vec![vec![Vec::new(); kinds.len()]; sizes.len()];
        let mut open = 0;
        self.placements.clear();
        self.placements.shrink_to(chosen.len());
        for Chosen { kind, position, key, part, series, version } in chosen {
            let part = part.unwrap_or_else(|| {
                while sizes.get(open).is_some_and(|size| *size >= PART_SERIES) {
                    open += 1;
                }
                if open == sizes.len() {
                    sizes.push(0);
                    parts.push(vec![Vec::new(); kinds.len()]);
                }
                sizes[open] += series;
                open
            });

            parts[part][kind].push(position);
            self.placements.insert(key, Placement { part, series, version });
        }

        parts
    }

    /// Takes objects by priority and then by age, until one does not fit.
    fn choose(&self, kinds: &[Box<dyn Objects>]) -> Vec<Chosen> {
        let mut candidates = Vec::new();
        for (kind, objects) in kinds.iter().enumerate() {
            candidates.extend((0..objects.count()).map(|position| {
                let created = unix_seconds(objects.metadata(position).creation_timestamp);
                (objects.priority(position), created, kind, position)
            }));
        }
        candidates.sort_unstable();

        let mut series_left = self.series_max;
        let take = |(_, _, kind, position): (_, _, usize, usize)| {
            let objects = &*kinds[kind];
            let metadata = objects.metadata(position);
            let key = self.hasher.hash_one((kind, metadata.key()));
            let version = self.hasher.hash_one(text(metadata.resource_version));

            let known = self.placements.get(&key);
            let unchanged = known.filter(|known| known.version == version);
            let series = unchanged.map_or_else(|| count_series(objects, position), |it| it.series);

            series_left = series_left.checked_sub(series)?;
            Some(Chosen { kind, position, key, part: known.map(|it| it.part), series, version })
        };
        candidates.into_iter().map_while(take).collect()
    }
}

struct Chosen {
    kind: usize,
    position: usize,
    key: u64,
    /// `None` for an object that the last scrape did not report.
    part: Option<usize>,
    series: usize,
    version: u64,
}
