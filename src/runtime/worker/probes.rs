//! Runs startup, readiness and liveness probes and applies their thresholds.
//!
//! Each probe has its own task, because periods differ and a slow probe must not delay others. A task
//! reports only changes of the result; the planner decides what follows.

use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use tokio::time::Instant;

use super::{grpc_health, hooks, http_get, trial};
use crate::reconcile::{EventType, Object as _};
use crate::runtime::pod::expansion::Expansion;
use crate::runtime::{Host, Kubelet, SharedKubelet, engine_outage};
use crate::stdx::net::ip::join_host_port;

pub use super::probe_types::Outcome;
pub(crate) use super::probe_types::{ProbeKind, ProbeTarget};

/// Maximum attempts per probe period if the probe cannot be run (as upstream).
const ATTEMPTS: usize = 3;

/// Counts consecutive outcomes against `successThreshold` and `failureThreshold`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ThresholdTracker {
    last: Option<bool>,
    consecutive: i32,
    reported: Option<bool>,
}

impl ThresholdTracker {
    /// Records one probe success or failure. Returns the probe's new result if a threshold was just
    /// reached and changed it.
    pub fn record(&mut self, good: bool, probe: &core::Probe) -> Option<bool> {
        self.consecutive =
            if self.last == Some(good) { self.consecutive.saturating_add(1) } else { 1 };
        self.last = Some(good);

        let wanted = match good {
            true => probe.success_threshold.unwrap_or(1),
            false => probe.failure_threshold.unwrap_or(3),
        };
        if self.consecutive < wanted || self.reported == Some(good) {
            return None;
        }
        self.reported = Some(good);
        Some(good)
    }

    /// Whether the result is success and no failure is being counted.
    fn is_passing(&self) -> bool {
        self.reported == Some(true) && self.last == Some(true)
    }
}

/// Probes periodically until cancelled. Each change of the result is passed to `on_change`, which returns
/// whether to continue.
pub(in crate::runtime) async fn run_prober(
    kubelet: SharedKubelet,
    kind: ProbeKind,
    subject: ProbeTarget,
    on_change: impl Fn(bool) -> bool + Send + Sync,
) {
    let Some(probe) = kind.of(&subject.unit).cloned() else { return };
    if trial::is_trial(kind, &probe) {
        trial::wait_until_passed(&kubelet, &subject).await;
        on_change(true);
        return;
    }

    let delay = probe.initial_delay_seconds.and_then(|delay| u64::try_from(delay).ok());
    let delay = Duration::from_secs(delay.unwrap_or(0)).saturating_sub(subject.age);
    tokio::time::sleep(delay).await;

    let period = seconds_or(probe.period_seconds, 10);
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let timeout = seconds_or(probe.timeout_seconds, 1);
    let mut tracker = ThresholdTracker::default();

    loop {
        ticks.tick().await;
        if is_over_network(&probe) && tracker.is_passing() {
            ticks.reset_after(until_whole_second(kubelet.clock.monotonic(), period));
        }

        let outcome = run_with_retries(&kubelet, &probe, &subject, timeout).await;

        kubelet.stats.probes.record(&subject, kind, &outcome);
        report_failure(&kubelet, &subject, kind, &outcome);

        let good = match outcome {
            Outcome::Success => true,
            Outcome::Failure(_) => false,
            Outcome::Error(_) => continue,
        };
        if let Some(good) = tracker.record(good, &probe)
            && !on_change(good)
        {
            return;
        }
    }
}

/// The other probes start a process each, and would slow each other down if they ran together.
fn is_over_network(probe: &core::Probe) -> bool {
    probe.http_get.is_some() || probe.tcp_socket.is_some() || probe.grpc.is_some()
}

/// Returns the time to the whole second nearest to the end of a period. Waking the process costs more than
/// a probe, so the probes of healthy containers share these moments.
fn until_whole_second(now: Duration, period: Duration) -> Duration {
    let nearest = (now + period + Duration::from_millis(500)).as_secs();
    Duration::from_secs(nearest).saturating_sub(now)
}

/// Repeats a probe that could not be run, or that a copy of the pod's volume may have frozen.
pub(super) async fn run_with_retries(
    kubelet: &Kubelet,
    probe: &core::Probe,
    subject: &ProbeTarget,
    timeout: Duration,
) -> Outcome {
    let pod = subject.model.pod.uid();
    let readers = &kubelet.volumes.readers;
    let mut attempts = 0;

    loop {
        readers.thawed(pod).await;
        let was_copied = readers.may_freeze(pod);
        let began = Instant::now();
        let mut outcome = run_once(kubelet, probe, subject, timeout).await;
        attempts += 1;

        // A command that has waited for its shim says nothing about the container.
        let has_timed_out = matches!(outcome, Outcome::Failure(_)) && began.elapsed() >= timeout;
        if has_timed_out && probe.exec.is_some() && kubelet.shims.was_locked(pod, began) {
            outcome = Outcome::Error("another container's start has held up the shim".to_owned());
        }

        let is_in_doubt = match outcome {
            Outcome::Success => false,
            Outcome::Failure(_) => was_copied || readers.may_freeze(pod),
            Outcome::Error(_) => true,
        };
        if !is_in_doubt || attempts == ATTEMPTS {
            return outcome;
        }
    }
}

/// Converts a probe's field in seconds. A value that is not positive counts as unset.
fn seconds_or(number: Option<i32>, default: u64) -> Duration {
    let given = number.and_then(|number| u64::try_from(number).ok());
    Duration::from_secs(given.filter(|number| *number > 0).unwrap_or(default))
}

pub(super) fn report_failure(
    host: &Host,
    subject: &ProbeTarget,
    kind: ProbeKind,
    outcome: &Outcome,
) {
    let title = kind.display_name();
    let message = match outcome {
        Outcome::Success => return,
        Outcome::Failure(text) => format!("{title} probe failed: {text}"),
        Outcome::Error(text) => {
            format!("{title} probe errored and resulted in unknown state: {text}")
        }
    };

    record_warning(host, subject, "Unhealthy", message);
}

pub(super) fn record_warning(host: &Host, subject: &ProbeTarget, reason: &str, message: String) {
    host.record_container_event(&subject.model, &subject.unit, EventType::Warning, reason, message);
}

/// Runs a probe once.
pub async fn run_once(
    host: &Host,
    probe: &core::Probe,
    subject: &ProbeTarget,
    timeout: Duration,
) -> Outcome {
    if let Some(exec) = &probe.exec {
        return exec_probe(host, exec, subject, timeout).await;
    }

    if let Some(action) = &probe.http_get {
        let request = hooks::request(action, &subject.unit, subject.address, "kube-probe", timeout);
        let get = match request {
            Ok(get) => get,
            Err(error) => return Outcome::Error(error),
        };

        return match get.send().await {
            Ok(response) if (200..300).contains(&response.code) => Outcome::Success,
            // A redirect that is not followed succeeds, but may hide that nothing was checked.
            Ok(response) if (300..400).contains(&response.code) => {
                let text = format!("Probe terminated redirects, Response body: {}", response.body);
                record_warning(host, subject, "ProbeWarning", text);
                Outcome::Success
            }
            Ok(response) => {
                Outcome::Failure(format!("HTTP probe failed with statuscode: {}", response.code))
            }
            Err(error) => Outcome::Failure(error),
        };
    }

    let address = subject.address.map(|address| address.to_string()).unwrap_or_default();
    if let Some(action) = &probe.tcp_socket {
        let own = action.host.clone().filter(|name| !name.is_empty());
        let target = own.unwrap_or(address);
        let port = match hooks::port_of(&action.port, &subject.unit) {
            Ok(port) => port,
            Err(error) => return Outcome::Error(error),
        };

        return match tokio::time::timeout(timeout, http_get::connect(&target, port)).await {
            Ok(Ok(_)) => Outcome::Success,
            Ok(Err(error)) => Outcome::Failure(error.to_string()),
            Err(_) => {
                let target = join_host_port(&target, port);
                Outcome::Failure(format!("dial tcp {target}: i/o timeout"))
            }
        };
    }

    if let Some(action) = &probe.grpc {
        let port = u16::try_from(action.port).unwrap_or(0);
        let service = action.service.as_deref().unwrap_or("");
        let check = grpc_health::check(&address, port, service);
        return match tokio::time::timeout(timeout, check).await {
            Ok(Ok(())) => Outcome::Success,
            Ok(Err(error)) => Outcome::Failure(error.to_string()),
            Err(_) => {
                let target = join_host_port(&address, port);
                let text = format!("timeout: failed to connect service {target:?} within");
                Outcome::Failure(format!("{text} {}s", timeout.as_secs()))
            }
        };
    }

    Outcome::Error(format!("missing probe handler for {}", subject.unit.name()))
}

async fn exec_probe(
    host: &Host,
    exec: &core::ExecAction,
    subject: &ProbeTarget,
    timeout: Duration,
) -> Outcome {
    // As upstream, only environment variables with literal values are expanded.
    let mut literals = std::collections::HashMap::new();
    for variable in subject.unit.spec.env.iter().flatten().filter(|it| it.value_from.is_none()) {
        literals.entry(variable.name.as_str()).or_insert(variable.value.as_deref().unwrap_or(""));
    }

    let mut budget = Expansion::new("the probe's command");
    match budget.expand_all(exec.command.as_deref(), |name| literals.get(name).copied()) {
        Ok(command) => command_probe(host, &subject.id, &command, timeout).await,
        Err(error) => Outcome::Failure(error.to_string()),
    }
}

async fn command_probe(host: &Host, id: &str, command: &[String], timeout: Duration) -> Outcome {
    let run = hooks::run_command(host, id, command);
    let result = tokio::time::timeout(timeout, run).await;

    // A Docker that hangs says nothing about the container.
    if result.is_err()
        && let Err(error) = engine_outage::ask(&*host.engine).await
    {
        return Outcome::Error(error.to_string());
    }

    match result {
        Err(_) => Outcome::Failure(format!(
            "command timed out: {:?} timed out after {}s",
            command.join(" "),
            timeout.as_secs()
        )),
        Ok(Err(error)) => Outcome::Error(error),
        Ok(Ok((_, 0))) => Outcome::Success,
        Ok(Ok((output, _))) => Outcome::Failure(output),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_move_to_a_whole_second_and_then_keep_their_period() {
        for (now, period, next) in [(7_300, 1, 8), (7_800, 1, 9), (8_002, 1, 9), (8_000, 10, 18)] {
            let now = Duration::from_millis(now);
            let delay = until_whole_second(now, Duration::from_secs(period));
            assert_eq!(now + delay, Duration::from_secs(next));
        }
    }

    #[test]
    fn the_result_changes_after_consecutive_outcomes_reach_the_threshold() {
        let probe = core::Probe {
            failure_threshold: Some(3),
            success_threshold: Some(2),
            ..core::Probe::default()
        };
        let mut tracker = ThresholdTracker::default();
        let mut take = |good| tracker.record(good, &probe);
        assert_eq!(
            [take(false), take(false), take(true), take(true)],
            [None, None, None, Some(true)]
        );
        assert_eq!([take(false), take(false), take(true), take(false)], [None; 4]);
        assert_eq!([take(false), take(false), take(false)], [None, Some(false), None]);
    }
}
