//! The flags that tune controllers, with kube-controller-manager's names and defaults.

use std::time::Duration;

use clap::Args;

use crate::stdx::encoding::duration::parse_flag;

/// The flags of `clusterd server` for the controllers. Those of the leader apply.
#[derive(Args, Clone, Copy, Debug, PartialEq)]
pub struct ControllerOptions {
    /// Time between two evaluations of a HorizontalPodAutoscaler
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_period)]
    pub horizontal_pod_autoscaler_sync_period: Duration,
    /// How long autoscalers keep replicas that are no longer needed, unless their `behavior` says
    /// otherwise; at most 1h
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_window)]
    pub horizontal_pod_autoscaler_downscale_stabilization: Duration,
    /// Share by which a metric may differ from its target without scaling, unless the autoscaler's
    /// `behavior` says otherwise
    #[arg(long, value_name = "RATIO", default_value = "0.1", value_parser = parse_tolerance)]
    pub horizontal_pod_autoscaler_tolerance: f64,
    /// Time after a pod's start in which autoscalers count its CPU usage only while it is ready
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_flag)]
    pub horizontal_pod_autoscaler_cpu_initialization_period: Duration,
    /// Autoscalers ignore the CPU usage of a pod that became unready within this time after its start, and is
    /// still unready
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_flag)]
    pub horizontal_pod_autoscaler_initial_readiness_delay: Duration,
    /// Time without use after which a token Secret that its ServiceAccount lists is invalidated. It is
    /// deleted after the same time again
    #[arg(long, value_name = "DURATION", default_value = "8760h", value_parser = parse_period)]
    pub legacy_service_account_token_clean_up_period: Duration,
}

impl Default for ControllerOptions {
    fn default() -> Self {
        Self {
            horizontal_pod_autoscaler_sync_period: Duration::from_secs(15),
            horizontal_pod_autoscaler_downscale_stabilization: Duration::from_secs(5 * 60),
            horizontal_pod_autoscaler_tolerance: 0.1,
            horizontal_pod_autoscaler_cpu_initialization_period: Duration::from_secs(5 * 60),
            horizontal_pod_autoscaler_initial_readiness_delay: Duration::from_secs(30),
            legacy_service_account_token_clean_up_period: Duration::from_secs(8760 * 3600),
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum ValueError {
    #[error("{0}")]
    NotADuration(String),
    #[error("must be at least 1s")]
    TooShort,
    #[error("must be at most 1h")]
    TooLong,
    #[error("must be a number that is not negative, such as 0.1 for 10 %")]
    NotARatio,
}

fn parse_period(text: &str) -> Result<Duration, ValueError> {
    match parse_flag(text).map_err(ValueError::NotADuration)? {
        period if period < Duration::from_secs(1) => Err(ValueError::TooShort),
        period => Ok(period),
    }
}

fn parse_window(text: &str) -> Result<Duration, ValueError> {
    match parse_flag(text).map_err(ValueError::NotADuration)? {
        window if window > Duration::from_secs(3600) => Err(ValueError::TooLong),
        window => Ok(window),
    }
}

fn parse_tolerance(text: &str) -> Result<f64, ValueError> {
    let ratio = text.parse::<f64>().ok().filter(|ratio| ratio.is_finite() && *ratio >= 0.0);
    ratio.ok_or(ValueError::NotARatio)
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    fn command() -> Command {
        ControllerOptions::augment_args(Command::new("server"))
    }

    #[test]
    fn the_flags_have_upstreams_default_values() {
        let parsed = ControllerOptions::from_arg_matches(&command().get_matches_from(["server"]));
        let parsed = parsed.unwrap();
        assert_eq!(parsed, ControllerOptions::default());

        let durations = [
            parsed.horizontal_pod_autoscaler_sync_period,
            parsed.horizontal_pod_autoscaler_downscale_stabilization,
            parsed.horizontal_pod_autoscaler_cpu_initialization_period,
            parsed.horizontal_pod_autoscaler_initial_readiness_delay,
            parsed.legacy_service_account_token_clean_up_period,
        ];
        assert_eq!(durations.map(|time| time.as_secs()), [15, 300, 300, 30, 365 * 24 * 3600]);
        assert_eq!(parsed.horizontal_pod_autoscaler_tolerance.to_string(), "0.1");
    }

    #[test]
    fn values_that_cannot_work_are_refused() {
        for flag in
            ["sync-period=0", "downscale-stabilization=61m", "tolerance=NaN", "tolerance=-1"]
        {
            let flag = format!("--horizontal-pod-autoscaler-{flag}");
            let error = command().try_get_matches_from(["server", &flag]).unwrap_err();
            assert!(error.to_string().contains("must be"), "{error}");
        }
    }
}
