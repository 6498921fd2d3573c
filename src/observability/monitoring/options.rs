//! The flags of the built-in monitoring.

use std::time::Duration;

use clap::Args;
use clap::builder::RangedU64ValueParser;

use super::remote_write::RemoteWriteOptions;
use super::rules::RuleOptions;
use super::scrape::parse_duration;
pub(crate) use super::size::parse_size;

/// A longer interval would leave gaps, because a query looks back five minutes for a sample.
const SCRAPE_INTERVAL_MAX: Duration = Duration::from_secs(4 * 60);
const RETENTION_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The monitoring flags that servers and agents share. They apply to this machine.
#[derive(Args, Clone, Debug)]
pub(crate) struct MonitoringOptions {
    /// How long this host keeps metrics
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = parse_retention)]
    pub monitoring_retention: Duration,
    /// Disk space for this host's metrics; the oldest are deleted first
    #[arg(long, value_name = "SIZE", default_value = "2Gi", value_parser = parse_size)]
    pub monitoring_max_size: u64,
    /// Number of series that this host may scrape at a time
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000, value_parser = positive())]
    pub monitoring_max_series: usize,
    /// How often targets are scraped, unless their monitor has an interval
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_interval)]
    pub monitoring_scrape_interval: Duration,
    /// Number of samples above which a scrape fails
    #[arg(long, value_name = "COUNT", default_value_t = 200_000, value_parser = positive())]
    pub monitoring_sample_limit: usize,
    #[command(flatten)]
    pub remote_write: RemoteWriteOptions,
}

/// The monitoring flags that only servers have.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServerMonitoringOptions {
    /// Namespaces whose monitors and rules may read and write the series of all namespaces. Use the same
    /// list on every master
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = parse_namespace)]
    #[arg(default_value = "kube-system")]
    pub monitoring_trusted_namespaces: Vec<String>,
    /// Number of samples that one query may hold in memory, at 16 bytes each
    #[arg(long, value_name = "COUNT", default_value_t = 5_000_000, value_parser = positive())]
    pub monitoring_query_max_samples: usize,
    #[command(flatten)]
    pub rules: RuleOptions,
}

fn positive() -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=u64::from(u32::MAX))
}

fn parse_retention(text: &str) -> Result<Duration, String> {
    let range = Duration::from_secs(60)..=RETENTION_MAX;
    let duration = parse_duration(text.trim()).filter(|duration| range.contains(duration));
    duration.ok_or_else(|| "use a duration of at least 1m, like 12h or 30d".to_owned())
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let range = Duration::from_secs(1)..=SCRAPE_INTERVAL_MAX;
    let duration = parse_duration(text.trim()).filter(|duration| range.contains(duration));
    duration.ok_or_else(|| "use a duration from 1s to 4m, like 30s".to_owned())
}

fn parse_namespace(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    match !text.is_empty() && text.bytes().all(is_allowed) {
        true => Ok(text.to_owned()),
        false => Err("use the names of namespaces, without wildcards".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        node: MonitoringOptions,
        #[command(flatten)]
        server: ServerMonitoringOptions,
    }

    #[test]
    fn defaults_are_parsed_and_values_without_a_unit_are_refused() {
        let Flags { node, server } = Flags::parse_from(["clusterd"]);
        assert_eq!(node.monitoring_retention, Duration::from_secs(7 * 86_400));
        assert_eq!(node.monitoring_max_size, 2 << 30);
        assert_eq!(server.monitoring_trusted_namespaces, ["kube-system"]);
        for flag in [
            "--monitoring-retention=7",
            "--monitoring-max-size=500",
            "--monitoring-max-size=-1Gi",
            "--monitoring-scrape-interval=10m",
            "--monitoring-max-series=0",
            "--monitoring-trusted-namespaces=*",
        ] {
            assert!(Flags::try_parse_from(["clusterd", flag]).is_err(), "{flag}");
        }
    }
}
