//! Runs the HEALTHCHECK of a container's image for as long as the container runs, by Docker's rules.
//!
//! The check never ends a container. `health` decides what follows from its result.

use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use tokio::time::{Instant, sleep};

use super::probe_types::{Outcome, ProbeKind, ProbeTarget};
use super::probes;
use crate::object::annotations::{IMAGE_HEALTHCHECK, STACK_LABEL};
use crate::object::lifecycle::{HEALTH_TIMES, Health, HealthTimes, START_PERIOD_ASSUMED};
use crate::reconcile::Object;
use crate::runtime::SharedKubelet;
use crate::runtime::engine::EngineError;
use crate::runtime::pod::model::{ContainerKind, PodContainer, PodModel};

/// Docker's defaults.
const INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(30);
const START_INTERVAL: Duration = Duration::from_secs(5);
const RETRIES: u32 = 3;
/// The bounds of each time. The lower one keeps a pod from occupying its node with checks.
const TIME_MIN: Duration = Duration::from_secs(1);
const TIME_MAX: Duration = Duration::from_secs(365 * 86_400);

/// What depends on the check of a container's image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The container is ready only while it is healthy.
    Required,
    /// The result is only shown, because the check may not fit the service. For example, a worker may have
    /// the image of a web server.
    Shown,
}

impl Role {
    /// Returns `None` if the check does not run for this container.
    pub(super) fn of(model: &PodModel, unit: &PodContainer) -> Option<Self> {
        if let Some(probe) = &unit.spec.startup_probe {
            return stands_for(ProbeKind::Startup, probe).then_some(Self::Required);
        }

        let is_shown = unit.kind == ContainerKind::Regular
            && model.pod.label(STACK_LABEL).is_some()
            && model.pod.annotation(IMAGE_HEALTHCHECK) != Some("false");
        is_shown.then_some(Self::Shown)
    }
}

/// Whether a probe stands for the image's check. The API accepts no probe without a handler, so only the node
/// adds one.
pub(super) fn stands_for(kind: ProbeKind, probe: &core::Probe) -> bool {
    kind == ProbeKind::Startup && *probe == core::Probe::default()
}

/// What is known about the check of a container's image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The image has not been read yet.
    Pending,
    /// The image has no check.
    Absent,
    Known(Health),
}

impl Verdict {
    pub(super) fn is_good(self) -> bool {
        matches!(self, Self::Absent | Self::Known(Health::Healthy))
    }
}

/// Returns the settings of the check that the Compose file gives.
pub(super) fn given_times(model: &PodModel) -> HealthTimes {
    let text = model.pod.annotation(HEALTH_TIMES).unwrap_or_default();
    serde_json::from_slice(text.as_bytes()).unwrap_or_default()
}

pub(super) fn bounded_time(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds).clamp(TIME_MIN, TIME_MAX)
}

/// Derives a container's health from the outcomes of its check.
struct Tracker {
    interval: Duration,
    timeout: Duration,
    start_period: Duration,
    start_interval: Duration,
    retries: u32,
    health: Health,
    has_passed: bool,
    failures: u32,
}

impl Tracker {
    fn new(of_file: HealthTimes, of_image: HealthTimes, health: Health) -> Self {
        let time = |own: Option<u64>, inherited: Option<u64>| own.or(inherited).map(bounded_time);
        let interval = time(of_file.interval, of_image.interval).unwrap_or(INTERVAL);
        let start_interval = time(of_file.start_interval, of_image.start_interval);
        let retries = of_file.retries.or(of_image.retries);

        Self {
            interval,
            timeout: time(of_file.timeout, of_image.timeout).unwrap_or(TIMEOUT),
            start_period: time(of_file.start_period, of_image.start_period).unwrap_or_default(),
            start_interval: start_interval.unwrap_or(START_INTERVAL.min(interval)),
            retries: retries.map_or(RETRIES, |count| count.try_into().unwrap_or(u32::MAX)),
            health,
            has_passed: health == Health::Healthy,
            failures: 0,
        }
    }

    /// `age` is the time since the container has started.
    fn record(&mut self, is_good: bool, age: Duration) {
        if is_good {
            self.health = Health::Healthy;
            self.has_passed = true;
            self.failures = 0;
            return;
        }

        // A starting container is checked more often than in Docker, and must not get less time for that.
        let allowed = self.interval.saturating_mul(self.retries).saturating_add(self.start_period);
        self.failures = self.failures.saturating_add(1);
        let has_failed =
            if self.has_passed { self.failures >= self.retries } else { age >= allowed };
        if has_failed {
            self.health = Health::Unhealthy;
        }
    }

    fn time_to_next_check(&self, role: Role, age: Duration) -> Duration {
        let is_awaited = role == Role::Required || age < self.start_period + START_PERIOD_ASSUMED;
        if is_awaited && !self.has_passed { self.start_interval } else { self.interval }
    }
}

/// The task that checks one container.
pub(super) struct ImageCheck {
    pub kubelet: SharedKubelet,
    pub subject: ProbeTarget,
    pub role: Role,
    /// The health that an earlier process of clusterd has reported.
    pub reported: Option<Health>,
}

impl ImageCheck {
    /// Passes each verdict to `publish`. It returns only if the image has no check.
    pub(super) async fn run(self, publish: impl Fn(Verdict) + Send + Sync) {
        let Self { kubelet, subject, role, .. } = &self;
        let began = Instant::now();
        let Some((probe, of_image)) = self.read_check().await else {
            publish(Verdict::Absent);
            return;
        };

        let health = self.reported.unwrap_or(Health::Starting);
        let mut tracker = Tracker::new(given_times(&subject.model), of_image, health);
        publish(Verdict::Known(health));

        loop {
            let outcome = probes::run_with_retries(kubelet, &probe, subject, tracker.timeout).await;
            let age = subject.age + began.elapsed();
            let before = tracker.health;
            if !matches!(outcome, Outcome::Error(_)) {
                tracker.record(outcome == Outcome::Success, age);
            }

            // A check that does not fit its service fails for ever, and must not keep writing events.
            if *role == Role::Required || tracker.health != before {
                let kind =
                    if tracker.has_passed { ProbeKind::Readiness } else { ProbeKind::Startup };
                probes::report_failure(kubelet, subject, kind, &outcome);
            }
            publish(Verdict::Known(tracker.health));
            sleep(tracker.time_to_next_check(*role, age)).await;
        }
    }

    /// Returns the image's check as a probe, if it has one, once the engine answers.
    async fn read_check(&self) -> Option<(core::Probe, HealthTimes)> {
        loop {
            match self.try_read_check().await {
                Ok(check) => return check,
                Err(error) => tracing::debug!(%error, "failed to read the image's health check"),
            }
            sleep(START_INTERVAL).await;
        }
    }

    async fn try_read_check(&self) -> Result<Option<(core::Probe, HealthTimes)>, EngineError> {
        let engine = &*self.kubelet.engine;
        let image = engine.inspect(&self.subject.id).await?.image_id;
        let words = engine.image_healthcheck(&image).await?;
        if words.is_empty() {
            return Ok(None);
        }

        // The node expands `$(NAME)` in a probe, which Docker does not.
        let command = Some(words.iter().map(|word| word.replace('$', "$$")).collect());
        let probe = core::Probe { exec: Some(core::ExecAction { command }), ..Default::default() };
        Ok(Some((probe, engine.image_health_times(&image).await?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_times_of_the_file_replace_those_of_the_image_one_by_one() {
        let of_image =
            HealthTimes { interval: Some(60_000), retries: Some(2), ..HealthTimes::default() };
        let of_file =
            HealthTimes { interval: Some(10_000), start_period: Some(5_000), ..Default::default() };
        let mut tracker = Tracker::new(of_file, of_image, Health::Starting);
        let mut after = |is_good, seconds| {
            tracker.record(is_good, Duration::from_secs(seconds));
            tracker.health
        };

        assert_eq!([0, 5, 10, 24].map(|age| after(false, age)), [Health::Starting; 4]);
        assert_eq!(after(false, 25), Health::Unhealthy);
        assert_eq!([after(true, 30), after(false, 40)], [Health::Healthy; 2]);
        assert_eq!(after(false, 50), Health::Unhealthy);
    }
}
