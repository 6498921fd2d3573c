//! Remembers which alerts of one topic a receiver has heard of, and finds what it has yet to hear.
//!
//! An alert is announced when it fires and is not silenced. From then on it stays announced until its end has
//! been reported, whether or not it is silenced meanwhile. Times are in Unix milliseconds.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::notices::is_notice;
use super::topic::{AlertId, Change, Firing, FiringAlert, Mention, News, Standing, Topic};

pub(super) const MINUTE: i64 = 60_000;
/// The wait before the end of some alerts is reported, while others of their topic still cause messages.
const UPDATE_AFTER: i64 = 5 * MINUTE;
const REMIND_AFTER: i64 = 12 * 60 * MINUTE;
/// The number of alerts of a topic whose descriptions are saved. A message shows only a few of them.
const SAVED_DESCRIPTIONS_MAX: usize = 20;

/// The saved form of [`Announced`]. Releases up to 0.4.0 need the first five fields, and have no others.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Saved {
    pub(super) topic: Topic,
    /// The exclusive or of the IDs of the alerts.
    digest: AlertId,
    sent_at: i64,
    count: usize,
    description: String,
    /// The description of each alert, which may be empty.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    alerts: BTreeMap<AlertId, String>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    silenced: BTreeSet<AlertId>,
}

impl Saved {
    /// Leaves out the list of alerts, to save room. [`Announced::observe`] then has to infer it.
    pub(super) fn summary(self) -> Self {
        Self { alerts: BTreeMap::new(), silenced: BTreeSet::new(), ..self }
    }
}

/// What is known of announced alerts that were saved without their IDs.
#[derive(Clone)]
struct Summary {
    digest: AlertId,
    count: usize,
    description: String,
}

/// The alerts of one topic that the receiver takes as firing.
#[derive(Default)]
pub(super) struct Announced {
    descriptions: BTreeMap<AlertId, String>,
    /// The announced alerts that have been silenced since their last message.
    silenced: BTreeSet<AlertId>,
    sent_at: i64,
    /// Stands in for `descriptions` until the alerts have been identified.
    unidentified: Option<Summary>,
}

fn digest_of<'a>(ids: impl IntoIterator<Item = &'a AlertId>) -> AlertId {
    ids.into_iter().fold(0, |digest, id| digest ^ id)
}

impl Announced {
    pub(super) fn restore(saved: Saved) -> Self {
        let Saved { digest, sent_at, count, description, alerts, silenced, .. } = saved;
        let unidentified = alerts.is_empty().then_some(Summary { digest, count, description });
        Self { descriptions: alerts, silenced, sent_at, unidentified }
    }

    pub(super) fn save(&self, topic: &Topic) -> Saved {
        let mut alerts = self.descriptions.clone();
        alerts.values_mut().skip(SAVED_DESCRIPTIONS_MAX).for_each(String::clear);

        let summary = self.unidentified.clone().unwrap_or_else(|| Summary {
            digest: digest_of(alerts.keys()),
            count: alerts.len(),
            description: alerts.values().next().cloned().unwrap_or_default(),
        });
        Saved {
            topic: topic.clone(),
            digest: summary.digest,
            sent_at: self.sent_at,
            count: summary.count,
            description: summary.description,
            alerts,
            silenced: self.silenced.clone(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.descriptions.is_empty() && self.unidentified.is_none()
    }

    /// Notes which announced alerts are silenced, and returns whether there is anything new to save.
    pub(super) fn observe(&mut self, firing: &Firing, is_settled: bool) -> bool {
        let mut has_changed = false;
        if let Some(summary) = &self.unidentified
            && let Some(descriptions) = identify(summary, self.sent_at, firing, is_settled)
        {
            self.descriptions = descriptions;
            self.unidentified = None;
            has_changed = true;
        }

        for (id, alert) in firing {
            if alert.standing == Standing::Silenced && self.descriptions.contains_key(id) {
                has_changed |= self.silenced.insert(*id);
            }
        }
        has_changed
    }

    /// Forgets what no longer fires, without news of its end. Returns whether there was any.
    pub(super) fn forget_ended(&mut self, firing: &Firing) -> bool {
        let count = self.descriptions.len();
        self.descriptions.retain(|id, _| firing.contains_key(id));
        self.descriptions.len() < count
    }

    /// Returns what is due. Until a new leader `is_settled`, it may not have found all the alerts that still
    /// fire, so it reports no end.
    pub(super) fn news(
        &self,
        topic: &Topic,
        firing: &Firing,
        now: i64,
        is_settled: bool,
    ) -> Vec<News> {
        if self.unidentified.is_some() {
            return Vec::new();
        }

        let mut started = Vec::new();
        let mut unsilenced = Vec::new();
        let mut unchanged = Vec::new();
        for (id, _) in firing.iter().filter(|(_, alert)| alert.standing == Standing::Due) {
            if !self.descriptions.contains_key(id) {
                started.push(*id);
            } else if self.silenced.contains(id) {
                unsilenced.push(*id);
            } else {
                unchanged.push(*id);
            }
        }

        let mut ended = self.ended(firing);
        let total = self.descriptions.len() + started.len() - ended.len();
        let is_first = !started.is_empty() && self.descriptions.len() == self.silenced.len();

        // An end need not wait if a message is sent anyway, or if no further end could join it.
        let age = (now - self.sent_at).abs();
        let may_wait = started.is_empty() && unsilenced.is_empty() && !unchanged.is_empty();
        if !is_settled || is_notice(topic) || (may_wait && age < UPDATE_AFTER) {
            ended.clear();
        }
        if !is_settled || is_notice(topic) || age < REMIND_AFTER {
            unchanged.clear();
        }

        let news = |change, alerts| News { topic: topic.clone(), change, alerts, total };
        let mut all = vec![
            news(if is_first { Change::Began } else { Change::Grew }, mentions(&started, firing)),
            news(Change::Unsilenced, mentions(&unsilenced, firing)),
            news(Change::Lasts, mentions(&unchanged, firing)),
            news(Change::Ended, ended),
        ];
        all.retain(|news| !news.alerts.is_empty());
        all
    }

    /// Returns the announced alerts that no longer fire, first those with a description.
    fn ended(&self, firing: &Firing) -> Vec<Mention> {
        let mut ended = Vec::new();
        for (id, description) in self.descriptions.iter().filter(|(id, _)| !firing.contains_key(id))
        {
            ended.push(Mention { id: *id, description: description.clone(), ..Mention::default() });
        }
        ended.sort_by_key(|mention| mention.description.is_empty());
        ended
    }

    /// Records that the receiver has accepted `news`.
    pub(super) fn record(&mut self, news: &News, now: i64) {
        self.sent_at = now;
        for alert in &news.alerts {
            self.silenced.remove(&alert.id);
            if news.change == Change::Ended {
                self.descriptions.remove(&alert.id);
            } else {
                self.descriptions.insert(alert.id, alert.description.clone());
            }
        }
    }
}

/// Returns the alerts with these IDs, the newest first.
fn mentions(ids: &[AlertId], firing: &Firing) -> Vec<Mention> {
    let mut alerts: Vec<&FiringAlert> = ids.iter().filter_map(|id| firing.get(id)).collect();
    alerts.sort_by_key(|alert| Reverse(alert.fired_at));
    alerts.into_iter().map(|alert| alert.mention.clone()).collect()
}

/// Infers which alerts a summary stands for. Returns `None` while the leader may still find more of them.
fn identify(
    summary: &Summary,
    sent_at: i64,
    firing: &Firing,
    is_settled: bool,
) -> Option<BTreeMap<AlertId, String>> {
    let mut alerts: Vec<&FiringAlert> = firing.values().collect();
    alerts.sort_by_key(|alert| {
        (alert.fired_at > sent_at, alert.standing == Standing::Silenced, alert.fired_at)
    });
    alerts.truncate(summary.count);

    if digest_of(alerts.iter().map(|alert| &alert.mention.id)) != summary.digest {
        if !is_settled {
            return None;
        }
        alerts.retain(|alert| alert.fired_at <= sent_at);
    }

    let mut descriptions: BTreeMap<AlertId, String> =
        alerts.iter().map(|alert| (alert.mention.id, alert.mention.description.clone())).collect();

    // If alerts are missing, they have ended. An ID that no alert has makes that due as news.
    if descriptions.len() < summary.count {
        let unused = (0..).find(|id| !firing.contains_key(id))?;
        let still_fires = descriptions.values().any(|text| *text == summary.description);
        let description = if still_fires { String::new() } else { summary.description.clone() };
        descriptions.insert(unused, description);
    }
    Some(descriptions)
}
