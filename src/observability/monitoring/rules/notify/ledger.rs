//! Decides what a receiver is told next, without I/O. Times are in Unix milliseconds.
//!
//! There is no queue: a message is the difference between what fires and what the receiver has accepted.
//! Each [`Source`] has its own messages and its own allowance of them, so none can crowd out another.

use std::collections::{BTreeMap, BTreeSet};

use super::announced::{Announced, MINUTE, Saved};
use super::notices::is_notice;
use super::topic::{Change, Firing, News, Rank, Source, Topic};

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

fn allowance_of(source: &Source) -> Allowance {
    if source.rank == Rank::Cluster { CLUSTER } else { TENANT }
}

fn line_of(saved: &Saved) -> String {
    serde_json::to_string(saved).unwrap_or_default() + "\n"
}

#[derive(Default)]
pub(super) struct Ledger {
    announced: BTreeMap<Topic, Announced>,
    /// The time until which no end is reported, because a new leader may not have found all the old alerts.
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
        let entries = saved.lines().filter_map(|line| serde_json::from_str::<Saved>(line).ok());
        let announced = entries.map(|one| (one.topic.clone(), Announced::restore(one))).collect();
        Self { announced, settled_at, ..Self::default() }
    }

    /// Returns a line of JSON for each topic that fits, starting with the cluster's. The lists of their
    /// alerts get only the room that is left, so that one large topic does not displace the others.
    pub(super) fn save(&self, bytes_max: usize) -> String {
        let mut lines = Vec::new();
        let mut room = bytes_max;
        for (topic, announced) in &self.announced {
            let line = line_of(&announced.save(topic).summary());
            let Some(rest) = room.checked_sub(line.len()) else { break };
            room = rest;
            lines.push(line);
        }

        for (line, (topic, announced)) in lines.iter_mut().zip(&self.announced) {
            let whole = line_of(&announced.save(topic));
            if let Some(rest) = (room + line.len()).checked_sub(whole.len()) {
                room = rest;
                *line = whole;
            }
        }
        lines.concat()
    }

    /// Notes which announced alerts are silenced, and returns whether there is anything new to save.
    pub(super) fn observe(&mut self, firing: &BTreeMap<Topic, Firing>, now: i64) -> bool {
        self.follow_clock(now);

        let none = Firing::new();
        let mut has_changed = false;
        for (topic, announced) in &mut self.announced {
            let alerts = firing.get(topic).unwrap_or(&none);
            has_changed |= announced.observe(alerts, now >= self.settled_at);
            if is_notice(topic) && now >= self.settled_at {
                has_changed |= announced.forget_ended(alerts);
            }
        }
        self.announced.retain(|_, announced| !announced.is_empty());
        has_changed
    }

    /// Returns the news of the source whose turn it is, with the most important first.
    pub(super) fn due(&self, firing: &BTreeMap<Topic, Firing>, now: i64) -> Option<Vec<News>> {
        let none_firing = Firing::new();
        let none_announced = Announced::default();

        let mut sources: BTreeMap<&Source, Vec<News>> = BTreeMap::new();
        let resolved = self.announced.keys().filter(|topic| !firing.contains_key(*topic));
        for topic in firing.keys().chain(resolved) {
            let announced = self.announced.get(topic).unwrap_or(&none_announced);
            let alerts = firing.get(topic).unwrap_or(&none_firing);
            for news in announced.news(topic, alerts, now, now >= self.settled_at) {
                if self.permits(&topic.source, now, news.change == Change::Began) {
                    sources.entry(&topic.source).or_default().push(news);
                }
            }
        }

        let (_, mut news) = sources.into_iter().min_by_key(|(source, _)| {
            (self.refused.contains(*source), source.rank, self.refilled_at.get(*source).copied())
        })?;
        news.sort_by_key(|one| (one.change, !one.is_critical()));
        Some(news)
    }

    fn permits(&self, source: &Source, now: i64, is_new: bool) -> bool {
        let refilled_at = self.refilled_at.get(source).copied().unwrap_or(now);
        allowance_of(source).permits(refilled_at, now, is_new)
            && (source.rank == Rank::Cluster
                || ALL_TENANTS.permits(self.tenants_refilled_at, now, is_new))
    }

    /// Forgets the waits if the clock has been set back. They would hold back messages for as long as the
    /// step.
    fn follow_clock(&mut self, now: i64) {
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
        *self.refilled_at.entry(source.clone()).or_insert(now) += allowance_of(source).period;
        if source.rank != Rank::Cluster {
            self.tenants_refilled_at = self.tenants_refilled_at.max(now) + ALL_TENANTS.period;
        }

        for one in news {
            self.announced.entry(one.topic.clone()).or_default().record(one, now);
        }
        self.announced.retain(|_, announced| !announced.is_empty());
    }
}
