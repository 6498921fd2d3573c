//! The groups in which alerts are reported, and the news about them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::finding::Subject;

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

/// The alerts of one name from one source, which are reported together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) struct Topic {
    pub(super) source: Source,
    pub(super) name: String,
}

/// A hash of an alert's labels, which identifies the alert within its topic. It is saved.
pub(super) type AlertId = u32;

/// The firing alerts of one topic.
pub(super) type Firing = BTreeMap<AlertId, FiringAlert>;

pub(super) struct FiringAlert {
    pub(super) mention: Mention,
    pub(super) fired_at: i64,
    pub(super) standing: Standing,
}

/// Whether the receivers should hear of a firing alert.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Due,
    Silenced,
    /// The previous leader saved the alert, and no evaluation has found it since. That leader may have
    /// reported its end already.
    Unconfirmed,
}

/// What a message can say about one alert.
#[derive(Clone, Default)]
pub(super) struct Mention {
    pub(super) id: AlertId,
    pub(super) description: String,
    pub(super) subject: Option<Subject>,
    pub(super) is_critical: bool,
}

/// What has happened to some alerts of a topic. The most important sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    /// They have started to fire, and any earlier alerts of the topic are silenced.
    Began,
    /// They have started to fire beside others.
    Grew,
    /// Their silence has ended, and they still fire.
    Unsilenced,
    /// They still fire, and a reminder is due.
    Lasts,
    Ended,
}

/// One paragraph of a message.
pub(super) struct News {
    pub(super) topic: Topic,
    pub(super) change: Change,
    /// The alerts that have changed, with the best examples first.
    pub(super) alerts: Vec<Mention>,
    /// The number of the topic's alerts that fire, without the silenced ones that were never announced.
    pub(super) total: usize,
}

impl News {
    pub(super) fn is_critical(&self) -> bool {
        self.alerts.iter().any(|alert| alert.is_critical)
    }
}
