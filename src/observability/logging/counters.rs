//! Counts what the collector stores and loses, for the node's metrics.

/// The totals since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub entries: u64,
    pub bytes: u64,
    /// Entries dropped by the rate limit.
    pub over_rate_limit: u64,
    /// Lines of a container's log file that could not be parsed.
    pub damaged: u64,
    /// How often part of a container's log was removed before it could be read.
    pub gaps: u64,
    /// Whether nothing can be stored at the moment.
    pub is_paused: bool,
}

impl Counts {
    pub(super) fn add_entry(&mut self, message: &str) {
        self.entries += 1;
        self.bytes += message.len() as u64;
    }
}
