//! What plugins say about a node: filter failures, and the scale of scores.

/// The highest score that a plugin can give a node (upstream's `MaxNodeScore`).
pub const SCORE_MAX: i64 = 100;

/// The reason messages of a filter failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reasons {
    /// One fixed message.
    One(&'static str),
    /// Several messages, such as one per insufficient resource.
    Many(Vec<String>),
}

/// Why a filter rejected a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterFailure {
    /// Upstream's messages, such as "Insufficient cpu".
    pub reasons: Reasons,
    /// Preemption cannot help (upstream's `UnschedulableAndUnresolvable`).
    pub unresolvable: bool,
}

impl FilterFailure {
    /// A failure that preemption might resolve.
    pub(crate) fn resolvable(reason: &'static str) -> Self {
        Self { reasons: Reasons::One(reason), unresolvable: false }
    }

    /// A failure that only a change to the node or the pod can resolve.
    pub(crate) fn unresolvable(reason: &'static str) -> Self {
        Self { reasons: Reasons::One(reason), unresolvable: true }
    }

    /// Returns the reason messages.
    pub fn texts(&self) -> Vec<&str> {
        match &self.reasons {
            Reasons::One(reason) => vec![reason],
            Reasons::Many(reasons) => reasons.iter().map(String::as_str).collect(),
        }
    }
}

/// How raw scores are normalized to the range from 0 to [`SCORE_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Normalization {
    /// The raw scores are already between 0 and [`SCORE_MAX`] and need no normalization.
    Absolute,
    /// Higher is better: the highest raw score among feasible nodes becomes [`SCORE_MAX`].
    More,
    /// Lower is better: the highest raw score becomes 0, and 0 becomes [`SCORE_MAX`].
    Less,
}
