//! Converts a service that runs on a schedule. See [`crate::model::stack::schedule`].

use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::apps::v1::{DeploymentSpec, DeploymentStrategy, RollingUpdateDeployment};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{Converter, annotate, selector};
use crate::model::stack::schedule::{SCHEDULE, TIME_ZONE};
use crate::object::schedule::Schedule;
use crate::object::time_zone;

const SCHEDULE_KEY: &str = "x-clusterd.schedule";
const ZONE_KEY: &str = "x-clusterd.time_zone";
/// Each run writes the Stack's status twice, so a tenant must not be able to ask for many more.
const INTERVAL_SECONDS_MIN: i64 = 10;

impl Converter<'_> {
    /// Returns the Deployment that holds the template of the service's runs, if it has a schedule.
    pub(super) fn scheduled(&mut self, metadata: &mut ObjectMeta) -> Option<DeploymentSpec> {
        let extension = &self.service.extension;
        if let Some(zone) = extension.time_zone.as_ref().filter(|own| !time_zone::is_portable(own))
        {
            let text = format!("{zone:?} is no time zone; give a name such as Europe/Berlin");
            self.refuse(ZONE_KEY, &text);
        }
        let Some(schedule) = &extension.schedule else {
            if extension.time_zone.is_some() && extension.auto_update.is_none() {
                self.refuse(ZONE_KEY, "it is the time zone of `schedule`, which is missing");
            }
            return None;
        };

        self.check_schedule(schedule);
        self.refuse_keys_of_servers();
        annotate(metadata, SCHEDULE, schedule);

        if let Some(zone) = &extension.time_zone {
            annotate(metadata, TIME_ZONE, zone);
        }

        // A strategy that the API server has filled in would stay when the service loses its schedule.
        let rolling_update = RollingUpdateDeployment {
            max_surge: Some(IntOrString::Int(1)),
            max_unavailable: Some(IntOrString::Int(0)),
        };
        let strategy = DeploymentStrategy {
            type_: Some("RollingUpdate".to_owned()),
            rolling_update: Some(rolling_update),
        };

        Some(DeploymentSpec {
            selector: selector(self.labels()),
            replicas: Some(0),
            strategy: Some(strategy),
            ..DeploymentSpec::default()
        })
    }

    fn check_schedule(&mut self, text: &str) {
        const EXAMPLE: &str = "give minute, hour, day, month and weekday, as in \"30 3 * * *\"";
        if text.contains("TZ=") {
            return self.refuse(SCHEDULE_KEY, "give the time zone in `time_zone`");
        }
        let schedule = match Schedule::parse(text) {
            Ok(schedule) => schedule,
            Err(problem) => return self.refuse(SCHEDULE_KEY, &format!("{problem}; {EXAMPLE}")),
        };

        let first = schedule.next(Timestamp::UNIX_EPOCH, &TimeZone::UTC);
        match first.map(Timestamp::as_second) {
            None => self.refuse(SCHEDULE_KEY, "no date matches it; correct its day or month"),
            Some(..INTERVAL_SECONDS_MIN) => {
                let text = format!("runs must be at least {INTERVAL_SECONDS_MIN} seconds apart");
                self.refuse(SCHEDULE_KEY, &text);
            }
            Some(_) => {}
        }
    }

    /// Names the keys that ask for a service that keeps running.
    fn refuse_keys_of_servers(&mut self) {
        let service = self.service;
        let deploy = &service.deploy;
        let conflicts = [
            ("ports", !service.ports.is_empty()),
            ("x-clusterd", self.has_route()),
            ("deploy.replicas", deploy.replicas.is_some_and(|replicas| replicas != 1)),
            ("deploy.mode", deploy.mode.as_deref().is_some_and(|mode| mode.starts_with("global"))),
        ];
        for (key, _) in conflicts.into_iter().filter(|(_, is_set)| *is_set) {
            let text = "a service with a schedule runs one command at a time, and has no ports or \
                        sites; give the schedule to a second service with the same image";
            self.refuse(key, text);
        }

        let conditions = ["service_started", "service_healthy", "service_completed_successfully"];
        if conditions.iter().any(|condition| self.index.is_awaited(self.name, condition)) {
            let text = "no other service can depend on this one, since it runs only at these times";
            self.refuse(SCHEDULE_KEY, text);
        }
    }
}
