//! The changes that wait for the disk, and the rate at which each author may add to them.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::object::changes::Change;
use crate::stdx::budget::{GRANTEES_NAMESPACE, KIB, MIB};

/// An author may add this much at once, which is about 3,000 creates.
const BURST_BYTES: usize = MIB;
const BYTES_PER_SECOND: usize = 8 * KIB;
/// The limit for all authors together, which matters while the disk hangs.
const QUEUED_BYTES_MAX: usize = 16 * MIB;
const GAP_NAMESPACES_MAX: usize = 32;
/// Stands for the namespaces of a gap beyond its limit.
pub(super) const ANY_NAMESPACE: &str = "*";

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Record {
    Change(Change),
    Gap(Gap),
}

impl Record {
    pub(super) fn encode(&self) -> Vec<u8> {
        // Strings and numbers always serialize.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub(super) fn decode_all(bytes: &[u8]) -> impl Iterator<Item = Self> {
        serde_json::Deserializer::from_slice(bytes).into_iter().map_while(Result::ok)
    }
}

/// Changes of one author that were dropped.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Gap {
    pub author: String,
    pub count: u64,
    pub from: Timestamp,
    pub until: Timestamp,
    pub namespaces: BTreeSet<String>,
}

impl Gap {
    fn add(&mut self, time: Timestamp, namespace: &str) {
        self.widen(time, time, 1);
        self.add_namespace(namespace);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.widen(other.from, other.until, other.count);
        for namespace in &other.namespaces {
            self.add_namespace(namespace);
        }
    }

    fn widen(&mut self, from: Timestamp, until: Timestamp, count: u64) {
        self.from = if self.count == 0 { from } else { self.from.min(from) };
        self.until = self.until.max(until);
        self.count += count;
    }

    fn add_namespace(&mut self, namespace: &str) {
        if !self.namespaces.contains(namespace) {
            let has_room = self.namespaces.len() < GAP_NAMESPACES_MAX;
            self.namespaces.insert(if has_room { namespace } else { ANY_NAMESPACE }.to_owned());
        }
    }
}

/// Returns the author whose share of the history a user's changes count against. All service accounts of a
/// namespace are one author, because a tenant can create any number of them. The accounts of
/// `ctl access grant` stand for people, so each is an author of its own.
pub(super) fn author_of(user: &str) -> &str {
    let Some((accounts, _)) = user.rsplit_once(':') else { return user };
    let namespace = accounts.strip_prefix("system:serviceaccount:");
    if namespace.is_some_and(|it| it != GRANTEES_NAMESPACE) { accounts } else { user }
}

#[derive(Default)]
struct Share {
    records: Vec<u8>,
    gap: Gap,
    /// The monotonic time at which the rate has paid for all that was added.
    paid_at: Duration,
}

/// The encoded records of one author.
pub(super) struct Batch {
    pub author: String,
    pub records: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Queue {
    shares: HashMap<String, Share>,
    bytes: usize,
}

impl Queue {
    pub(super) fn has_room(&self, author: &str, now: Duration) -> bool {
        self.bytes < QUEUED_BYTES_MAX
            && self.shares.get(author).is_none_or(|share| {
                share.records.len() < BURST_BYTES && share.paid_at < now + time_for(BURST_BYTES)
            })
    }

    pub(super) fn push(&mut self, author: &str, record: &[u8], now: Duration) {
        self.bytes += record.len();

        let share = self.share(author);
        share.records.extend_from_slice(record);
        share.paid_at = share.paid_at.max(now) + time_for(record.len());
    }

    pub(super) fn count_dropped(&mut self, author: &str, time: Timestamp, namespace: &str) {
        self.share(author).gap.add(time, namespace);
    }

    /// Counts a record that could not be written, or whose file had to make room.
    pub(super) fn count_lost(&mut self, record: &Record) {
        match record {
            Record::Change(it) => self.count_dropped(author_of(&it.user), it.time, &it.namespace),
            Record::Gap(gap) => self.share(&gap.author).gap.merge(gap),
        }
    }

    /// Returns the gaps that are not on the disk yet.
    pub(super) fn gaps(&self) -> Vec<Gap> {
        let shares = self.shares.iter().filter(|(_, share)| share.gap.count > 0);
        shares.map(|(author, share)| Gap { author: author.clone(), ..share.gap.clone() }).collect()
    }

    pub(super) fn take(&mut self, now: Duration) -> Vec<Batch> {
        let mut batches = Vec::new();
        for (author, share) in &mut self.shares {
            let mut records = std::mem::take(&mut share.records);
            if share.gap.count > 0 {
                let gap = Gap { author: author.clone(), ..std::mem::take(&mut share.gap) };
                records.extend(Record::Gap(gap).encode());
            }
            if !records.is_empty() {
                batches.push(Batch { author: author.clone(), records });
            }
        }

        self.shares.retain(|_, share| share.paid_at > now);
        self.bytes = 0;
        batches
    }

    fn share(&mut self, author: &str) -> &mut Share {
        self.shares.entry(author.to_owned()).or_default()
    }
}

fn time_for(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND as f64)
}
