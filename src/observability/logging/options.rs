//! The flags of log search, which servers and agents share.

use std::time::Duration;

use clap::Args;

use super::export::ExportOptions;
use super::index::Limits;
use crate::object::quantity::Quantity;
use crate::stdx::encoding::duration;

/// The longest retention, which keeps calculations with times from overflowing.
const RETENTION_MAX: Duration = Duration::from_secs(36_500 * 86_400);
const SIZE_MIN: u64 = 16 * 1024 * 1024;

/// The limits of a node's log store.
#[derive(Args, Clone, Debug)]
pub struct LoggingOptions {
    /// How long this node keeps logs for search, such as 12h or 30d
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = parse_retention)]
    pub(super) logging_retention: Duration,
    /// Disk space for this node's searchable logs; beyond it the oldest are removed
    #[arg(long, value_name = "SIZE", default_value = "1Gi", value_parser = parse_max_size)]
    pub(super) logging_max_size: u64,
    /// Bytes per second that are stored of one container's log, with bursts of a minute's worth; 0 for no
    /// limit
    #[arg(long, value_name = "SIZE", default_value = "1Mi", value_parser = parse_size)]
    pub(super) logging_rate_limit: u64,
    #[command(flatten)]
    pub(super) export: ExportOptions,
}

impl LoggingOptions {
    pub(crate) fn disable_export(&mut self) {
        self.export.log_export_url = None;
    }

    pub(crate) fn has_export(&self) -> bool {
        self.export.log_export_url.is_some()
    }

    pub(super) fn limits(&self) -> Limits {
        Limits { bytes: self.logging_max_size, age: self.logging_retention.as_nanos() as i64 }
    }
}

#[cfg(test)]
impl Default for LoggingOptions {
    fn default() -> Self {
        let matches = Self::augment_args(clap::Command::new("test")).get_matches_from(["test"]);
        clap::FromArgMatches::from_arg_matches(&matches).unwrap()
    }
}

/// Parses a duration in Go's syntax that may start with days, such as `1d12h`.
pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    Some(duration::parse_with_days(text)?.min(RETENTION_MAX))
}

fn parse_retention(text: &str) -> Result<Duration, String> {
    let retention = parse_duration(text).filter(|retention| retention.as_secs() >= 60);
    retention.ok_or_else(|| "use a duration of at least 1m, such as 12h or 7d".to_owned())
}

fn parse_size(text: &str) -> Result<u64, String> {
    // `m` means a thousandth, which is never what was meant.
    let size = Quantity::parse(text).ok().filter(|_| !text.ends_with('m'));
    let bytes = size.and_then(|size| u64::try_from(size.units()).ok());
    bytes.ok_or_else(|| "use a size such as 500Ki, 100Mi or 2Gi".to_owned())
}

fn parse_max_size(text: &str) -> Result<u64, String> {
    let too_small = "use at least 16Mi; to store no logs, start the servers with --disable logging";
    Some(parse_size(text)?).filter(|bytes| *bytes >= SIZE_MIN).ok_or_else(|| too_small.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_are_checked() {
        assert_eq!(parse_retention("1d12h"), Ok(Duration::from_secs(36 * 3600)));
        assert_eq!(parse_max_size("1Gi"), Ok(1 << 30));
        for text in ["7", "0", "10s", "-1d", "1w", ""] {
            assert!(parse_retention(text).is_err(), "{text}");
        }
        for text in ["500m", "-1Gi", "1GB", "1Mi"] {
            assert!(parse_max_size(text).is_err(), "{text}");
        }
    }
}
