//! Converts a service's health check.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ExecAction, Probe};
use serde_json::json;

use super::container::escape_all;
use super::{Converter, annotate, seconds};
use crate::compose::project::model::{Healthcheck, Pairs};
use crate::model::stack_variables::command_from;
use crate::object::annotations::IMAGE_HEALTHCHECK;
use crate::object::lifecycle::{HEALTH_TIMES, HealthTimes, START_PERIOD_ASSUMED};

/// Docker's defaults for a health check. Times are in milliseconds.
const INTERVAL: u64 = 30_000;
const TIMEOUT: u64 = 30_000;
const START_INTERVAL: u64 = 5_000;
const RETRIES: u32 = 3;

impl Healthcheck {
    /// Whether the file turns off the check, and also that of the image.
    pub(crate) fn is_disabled(&self) -> bool {
        self.disable || self.test.first().is_some_and(|form| form == "NONE")
    }

    /// Returns the command, unless the check is disabled or left to the image.
    fn command(&self) -> Option<Vec<String>> {
        if self.disable {
            return None;
        }

        let (form, words) = self.test.split_first()?;
        match form.as_str() {
            "CMD" => Some(words.to_vec()),
            "CMD-SHELL" => Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), words.join(" ")]),
            _ => None,
        }
    }

    /// Returns the settings that replace those of the image. As in Docker, zero replaces nothing.
    fn times(&self) -> HealthTimes {
        let given = |number: Option<u64>| number.filter(|number| *number > 0);
        HealthTimes {
            interval: given(self.interval),
            timeout: given(self.timeout),
            start_period: given(self.start_period),
            start_interval: given(self.start_interval),
            retries: given(self.retries.map(u64::from)),
        }
    }

    fn interval_seconds(&self) -> u64 {
        seconds(self.interval.filter(|time| *time > 0).unwrap_or(INTERVAL))
    }

    fn failures_max(&self) -> u64 {
        self.retries.filter(|count| *count > 0).unwrap_or(RETRIES).into()
    }

    /// Returns the seconds after which Docker calls a container unhealthy that never passed the check.
    pub(crate) fn start_seconds(&self) -> u64 {
        let checks = self.interval_seconds().saturating_mul(self.failures_max());
        checks.saturating_add(seconds(self.start_period.unwrap_or(0)))
    }
}

impl Converter<'_> {
    /// Returns the check that the file relies on. Otherwise that of the image is only shown: it may not fit
    /// the service's settings, and in Compose an unhealthy container still gets traffic.
    pub(super) fn healthcheck(&self) -> Option<Healthcheck> {
        let of_image =
            || self.index.is_awaited(self.name, "service_healthy").then(Healthcheck::default);
        self.service.healthcheck.clone().or_else(of_image).filter(|check| !check.is_disabled())
    }

    fn annotate_times(&mut self, times: HealthTimes) {
        if times != HealthTimes::default() {
            annotate(&mut self.pod_metadata, HEALTH_TIMES, &json!(times).to_string());
        }
    }

    /// A container is ready once it has passed its check. The file's own `test` also restarts it when it
    /// becomes unhealthy.
    pub(super) fn convert_healthcheck(&mut self, private_words: &mut Pairs) {
        if self.service.healthcheck.as_ref().is_some_and(Healthcheck::is_disabled) {
            annotate(&mut self.pod_metadata, IMAGE_HEALTHCHECK, "false");
        }
        let Some(check) = self.healthcheck() else { return };
        let Some(command) = check.command() else {
            annotate(&mut self.pod_metadata, IMAGE_HEALTHCHECK, "true");
            self.annotate_times(check.times());
            return;
        };

        // The probes have all other times. The usual start period stays out of the pod, because adding it
        // would restart the services that earlier releases have deployed.
        let is_long = |time: &u64| Duration::from_millis(*time) > START_PERIOD_ASSUMED;
        let start_period = check.start_period.filter(is_long);
        self.annotate_times(HealthTimes { start_period, ..HealthTimes::default() });

        let command = match self.hide_words("healthcheck.test", &command, private_words) {
            Some(names) => command_from(&names),
            None => escape_all(&command),
        };
        let timeout = seconds(check.timeout.filter(|time| *time > 0).unwrap_or(TIMEOUT));
        let interval = check.interval_seconds();
        let liveness = Probe {
            exec: Some(ExecAction { command: Some(command) }),
            period_seconds: Some(self.int32("healthcheck.interval", interval, "s")),
            timeout_seconds: Some(self.int32("healthcheck.timeout", timeout, "s")),
            failure_threshold: Some(self.int32("healthcheck.retries", check.failures_max(), "")),
            ..Probe::default()
        };

        let start_interval = check.start_interval.filter(|time| *time > 0).map(seconds);
        let start_interval = start_interval.unwrap_or(interval.min(seconds(START_INTERVAL)));
        self.container.startup_probe = Some(Probe {
            period_seconds: Some(self.int32("healthcheck.start_interval", start_interval, "s")),
            // Compose never kills a container that starts slowly.
            failure_threshold: Some(1_000_000),
            ..liveness.clone()
        });
        self.container.liveness_probe = Some(liveness);
    }
}
