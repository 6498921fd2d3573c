//! Decides what a receiver is told next, without I/O. Times are in Unix milliseconds.
//!
//! There is no queue: a message is the difference between what fires and what the receiver has accepted.
//! Each [`Source`] has its own messages and its own allowance of them, so none can crowd out another.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::finding::Subject;

const MINUTE: i64 = 60_000;
/// The wait before a topic is sent again because some of its alerts have ended or were replaced.
const UPDATE_AFTER: i64 = 5 * MINUTE;
const REMIND_AFTER: i64 = 12 * 60 * MINUTE;

const CLUSTER: Allowance = Allowance { burst: 30, period: 2 * MINUTE };
const TENANT: Allowance = Allowance { burst: 20, period: 20 * MINUTE };
/// The allowance of all tenants together. It leaves the cluster some of the 250 messages that ntfy.sh accepts
/// in a day.
const ALL_TENANTS: Allowance = Allowance { burst: 60, period: 10 * MINUTE };

/// Permits `burst` messages at once, and then one in each `period`.
struct Allowance {
    burst: i64,
    period: i64,
}

impl Allowance {
    /// Whether a message may be sent now. Half of the burst is only for new topics, so that a topic that
    /// grows or flaps does not delay them.
    fn permits(&self, refilled_at: i64, now: i64, is_new: bool) -> bool {
        let burst = if is_new { self.burst } else { self.burst / 2 };
        refilled_at - now <= (burst - 1) * self.period
    }
}

/// Who can cause an alert. The most trusted sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Rank {
    Cluster,
    /// A built-in or trusted rule has found something in a namespace that is not trusted.
    AboutTenant,
    /// A rule of a namespace that is not trusted has raised the alert.
    ByTenant,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) struct Source {
    pub(super) rank: Rank,
    pub(super) namespace: String,
}

impl Source {
    fn allowance(&self) -> Allowance {
        if self.rank == Rank::Cluster { CLUSTER } else { TENANT }
    }
}

/// The alerts of one name from one source, which are reported together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) struct Topic {
    pub(super) source: Source,
    pub(super) name: String,
}

/// The firing alerts of a topic that are not silenced. There may be none.
#[derive(Clone, Default)]
pub(super) struct Firing {
    pub(super) count: usize,
    /// Identifies the set of alerts.
    pub(super) digest: u32,
    pub(super) is_critical: bool,
    /// The newest few alerts.
    pub(super) examples: Vec<Example>,
}

#[derive(Clone)]
pub(super) struct Example {
    pub(super) fired_at: i64,
    pub(super) description: String,
    pub(super) subject: Option<Subject>,
}

/// What the receiver last heard of a topic.
#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Told {
    topic: Topic,
    digest: u32,
    sent_at: i64,
    pub(super) count: usize,
    pub(super) description: String,
}

/// A topic that is due. Without `firing`, it is resolved.
pub(super) struct News {
    pub(super) topic: Topic,
    pub(super) firing: Option<Firing>,
    pub(super) told: Option<Told>,
}

impl News {
    fn is_new(&self) -> bool {
        self.told.is_none() && self.firing.as_ref().is_some_and(|firing| firing.count > 0)
    }

    pub(super) fn is_critical(&self) -> bool {
        self.firing.as_ref().is_some_and(|firing| firing.is_critical)
    }

    fn is_due(&self, now: i64) -> bool {
        let Some(told) = &self.told else { return false };
        let Some(firing) = &self.firing else { return true };

        let wait = if firing.digest == told.digest { REMIND_AFTER } else { UPDATE_AFTER };
        firing.count > told.count || (firing.count > 0 && (now - told.sent_at).abs() >= wait)
    }
}

#[derive(Default)]
pub(super) struct Ledger {
    told: BTreeMap<Topic, Told>,
    /// The time until which only new topics are sent, because a new leader may not have found all the old
    /// ones.
    settled_at: i64,
    /// When each source, and all tenants together, will have their whole burst again.
    refilled_at: BTreeMap<Source, i64>,
    tenants_refilled_at: i64,
    last_time: i64,
    /// The sources whose last message failed. They go last, in case its text was the reason.
    refused: BTreeSet<Source>,
}

impl Ledger {
    /// Continues from the output of [`Self::save`]. What cannot be read is announced again.
    pub(super) fn restore(saved: &str, settled_at: i64) -> Self {
        let entries = saved.lines().filter_map(|line| serde_json::from_str::<Told>(line).ok());
        let told = entries.map(|told| (told.topic.clone(), told)).collect();
        Self { told, settled_at, ..Self::default() }
    }

    /// Returns a line of JSON for each topic that fits, starting with the cluster's.
    pub(super) fn save(&self, bytes_max: usize) -> String {
        let mut text = String::new();
        for told in self.told.values() {
            let line = serde_json::to_string(told).unwrap_or_default() + "\n";
            if text.len() + line.len() > bytes_max {
                break;
            }
            text += &line;
        }
        text
    }

    /// Returns the news of the source whose turn it is, with the most important first.
    pub(super) fn due(&self, firing: &BTreeMap<Topic, Firing>, now: i64) -> Option<Vec<News>> {
        let mut sources: BTreeMap<&Source, Vec<News>> = BTreeMap::new();
        let resolved = self.told.keys().filter(|topic| !firing.contains_key(*topic));
        for topic in firing.keys().chain(resolved) {
            let news = News {
                topic: topic.clone(),
                firing: firing.get(topic).cloned(),
                told: self.told.get(topic).cloned(),
            };

            let is_due = news.is_new() || (now >= self.settled_at && news.is_due(now));
            if is_due && self.permits(&topic.source, now, news.is_new()) {
                sources.entry(&topic.source).or_default().push(news);
            }
        }

        let (_, mut news) = sources.into_iter().min_by_key(|(source, _)| {
            (self.refused.contains(*source), source.rank, self.refilled_at.get(*source).copied())
        })?;
        news.sort_by_key(|one| (!one.is_new(), !one.is_critical(), one.firing.is_none()));
        Some(news)
    }

    fn permits(&self, source: &Source, now: i64, is_new: bool) -> bool {
        let refilled_at = self.refilled_at.get(source).copied().unwrap_or(now);
        source.allowance().permits(refilled_at, now, is_new)
            && (source.rank == Rank::Cluster
                || ALL_TENANTS.permits(self.tenants_refilled_at, now, is_new))
    }

    /// Forgets the waits if the clock has been set back. They would hold back messages for as long as the
    /// step.
    pub(super) fn follow_clock(&mut self, now: i64) {
        if now + MINUTE < std::mem::replace(&mut self.last_time, now) {
            self.settled_at = self.settled_at.min(now + MINUTE);
            self.refilled_at.clear();
            self.tenants_refilled_at = now;
        }
    }

    pub(super) fn record_refusal(&mut self, source: &Source) {
        self.refused.insert(source.clone());
    }

    /// Records that the receiver has accepted one message with `news`.
    pub(super) fn record(&mut self, news: &[News], now: i64) {
        let Some(source) = news.first().map(|first| &first.topic.source) else { return };
        self.refused.clear();
        self.refilled_at.retain(|_, time| *time > now);
        *self.refilled_at.entry(source.clone()).or_insert(now) += source.allowance().period;
        if source.rank != Rank::Cluster {
            self.tenants_refilled_at = self.tenants_refilled_at.max(now) + ALL_TENANTS.period;
        }

        for News { topic, firing, .. } in news {
            let Some(firing) = firing else {
                self.told.remove(topic);
                continue;
            };

            let description = firing.examples.first().map(|first| first.description.clone());
            let told = Told {
                topic: topic.clone(),
                digest: firing.digest,
                sent_at: now,
                count: firing.count,
                description: description.unwrap_or_default(),
            };
            self.told.insert(topic.clone(), told);
        }
    }
}
