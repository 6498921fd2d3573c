//! The flag that sets when the pods of a dead host are replaced.

use std::ops::RangeInclusive;
use std::time::Duration;

use clap::Args;

use crate::stdx::encoding::duration;

/// A node that is wrongly declared unreachable needs up to one Lease interval, 10 s, to prove it.
const DELAYS: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(24 * 3600);

#[derive(Args, Clone, Debug)]
pub(crate) struct FailoverOptions {
    /// Replace the pods of a host that has answered no packets for this long, from 10s to 24h; set it on
    /// every master [default: about 6 minutes after the node's last heartbeat]
    #[arg(long, value_name = "DURATION", value_parser = parse_delay)]
    pub(crate) failover_after: Option<Duration>,
}

#[derive(Debug, thiserror::Error)]
#[error("use a duration from 10s to 24h, like 30s or 2m")]
struct InvalidDelay;

fn parse_delay(text: &str) -> Result<Duration, InvalidDelay> {
    duration::parse_flag(text).ok().filter(|delay| DELAYS.contains(delay)).ok_or(InvalidDelay)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_has_limits() {
        assert_eq!(parse_delay("1m30s").unwrap(), Duration::from_secs(90));
        assert_eq!(parse_delay("10").unwrap(), Duration::from_secs(10));
        for text in ["", "0", "9s", "-30s", "25h", "soon"] {
            assert!(parse_delay(text).is_err(), "{text}");
        }
    }
}
