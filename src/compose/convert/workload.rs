//! Selects the kind of a service's workload, and converts its restart and update policies.

use serde_json::json;

use super::{Converter, Workload, object_name, seconds};
use crate::compose::project::model::{Healthcheck, Service, UpdateConfig};
use crate::object::Value;
use crate::object::annotations::{RESTART, Restart};
use crate::object::rollout::AUTO_ROLLBACK;

/// Swarm's default for `update_config.monitor`, in milliseconds.
const MONITOR: u64 = 5_000;
/// Kubernetes' default for `progressDeadlineSeconds`.
const DEADLINE_SECONDS: u64 = 600;

/// Returns the policy that the file gives. As in Compose, `deploy.restart_policy` takes precedence.
fn restart_policy(service: &Service) -> Option<Restart> {
    let policy = &service.deploy.restart_policy;
    let limit = policy.max_attempts.filter(|limit| *limit > 0);

    let restart = match policy.condition.as_deref().or(service.restart.as_deref()) {
        None if limit.is_none() => return None,
        Some("none") => Restart::Never,
        None | Some("any" | "unless-stopped") => Restart::Always(None),
        Some(text) => Restart::parse(text)?,
    };
    Some(match restart {
        Restart::Never => Restart::Never,
        Restart::OnFailure(own) => Restart::OnFailure(limit.or(own)),
        Restart::Always(_) => Restart::Always(limit),
    })
}

/// Whether the file shows that a service is meant to keep running.
fn is_server(service: &Service) -> bool {
    let deploy = &service.deploy;
    !service.ports.is_empty()
        || deploy.replicas > Some(1)
        || deploy.update_config.is_some()
        || deploy.mode.as_deref() == Some("global")
}

impl Converter<'_> {
    pub(super) fn convert_workload(&mut self) -> Workload {
        let service = self.service;
        self.template["spec"]["containers"] = json!([self.container.take()]);
        self.check_dependencies();

        let mode = service.deploy.mode.as_deref().unwrap_or("replicated");
        let runs_to_completion = mode.ends_with("-job")
            || self.index.is_awaited(self.name, "service_completed_successfully");
        let restart = restart_policy(service);
        let is_reached = !service.ports.is_empty() || self.has_route();
        let runs_once = restart == Some(Restart::Never) && !is_reached;
        let mut object = if runs_to_completion || (runs_once && mode == "replicated") {
            if mode.starts_with("global") {
                self.refuse("deploy.mode", "a Job cannot run once on every node; give replicas");
            }
            self.job(restart)
        } else {
            self.limit_restarts(restart);
            self.long_running(mode == "global")
        };

        self.add_labels(&self.locate("deploy.labels"), &mut object, &service.deploy.labels);
        self.note_private_values(&mut object);
        Workload {
            service: self.name.to_owned(),
            object,
            runs_to_completion,
            has_restart_policy: restart.is_some(),
            data_node: None,
            needs_local_files: self.needs_local_files,
            needs_local_image: self.needs_local_image,
            needs_hardware: self.needs_hardware,
            wait_for_ports: service.extension.wait_for_ports.clone(),
        }
    }

    /// Without a policy, nothing tells a task that runs once from a server, which must survive a crash. So
    /// the service has ended when it exits with 0.
    fn limit_restarts(&mut self, restart: Option<Restart>) {
        let implied = match is_server(self.service) || self.has_route() {
            true => Restart::Always(None),
            false => Restart::OnFailure(None),
        };

        let restart = restart.unwrap_or(implied);
        if restart != Restart::Always(None) {
            self.template["metadata"]["annotations"][RESTART] = json!(restart.to_string());
        }
    }

    fn check_dependencies(&mut self) {
        let project = self.project;
        let service = self.service;
        for (name, dependency) in &service.depends_on {
            let check = project.services.get(name).and_then(|other| other.healthcheck.as_ref());
            if dependency.condition == "service_healthy"
                && check.is_some_and(Healthcheck::is_disabled)
            {
                let text =
                    format!("the check of {name} is disabled, so it is healthy once it runs");
                self.warn("depends_on", &text);
            }
        }
    }

    fn job(&mut self, restart: Option<Restart>) -> Value {
        let deploy = &self.service.deploy;
        if deploy.update_config.is_some() {
            self.warn("deploy.update_config", "has no effect on a service that runs once");
        }

        let retries = match restart {
            None | Some(Restart::Never) => 0,
            Some(Restart::OnFailure(limit) | Restart::Always(limit)) => {
                limit.unwrap_or(u32::MAX).min(i32::MAX as u32)
            }
        };

        let mut template = self.template.take();
        template["spec"]["restartPolicy"] = json!(if retries == 0 { "Never" } else { "OnFailure" });
        let replicas = deploy.replicas.unwrap_or(1);
        let spec = json!({"completions": replicas, "parallelism": replicas,
            "backoffLimit": retries, "template": template});

        let mut job = self.service_object("batch/v1", "Job", "");
        job["spec"] = spec;
        job
    }

    /// Returns a Deployment, or a DaemonSet for a global service.
    fn long_running(&mut self, is_global: bool) -> Value {
        let service = self.service;
        let default = UpdateConfig::default();
        let update = service.deploy.update_config.as_ref().unwrap_or(&default);
        let rolls_back = update.failure_action.as_deref() == Some("rollback");
        let action = "deploy.update_config.failure_action";
        if update.failure_action.as_deref() == Some("continue") {
            self.warn(action, "an update stops while its new pods fail");
        }

        let kind = if is_global { "DaemonSet" } else { "Deployment" };
        let mut object = self.service_object("apps/v1", kind, "");
        let mut spec = json!({"selector": {"matchLabels": self.selector()}});
        spec["template"] = self.template.take();

        let monitor = update.monitor.or(rolls_back.then_some(MONITOR));
        let ready_seconds = seconds(monitor.max(update.delay).unwrap_or(0));
        if ready_seconds > 0 {
            spec["minReadySeconds"] = json!(ready_seconds);
        }

        let stops_first =
            update.order.as_deref().map_or(self.is_exclusive, |it| it == "stop-first");
        let step = match update.parallelism.unwrap_or(1) {
            0 => json!("100%"),
            count => json!(count),
        };
        let (surge, unavailable) = if stops_first { (json!(0), step) } else { (step, json!(0)) };
        let rolling = json!({"type": "RollingUpdate",
            "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});

        if is_global {
            if service.deploy.replicas.is_some() {
                self.warn("deploy.replicas", "has no effect on a global service");
            }
            if rolls_back {
                self.warn(action, "a failed update of a global service stops, and is not undone");
            }
            spec["updateStrategy"] = rolling;
        } else {
            // A rolling update starts the new pod while the old one terminates, and may still write.
            let recreates = stops_first && service.deploy.replicas.unwrap_or(1) <= 1;
            spec["strategy"] = if recreates { json!({"type": "Recreate"}) } else { rolling };
            let key = ("Service".to_owned(), object_name(self.name));
            if let Some(internal) = self.output.objects.get_mut(&key).filter(|_| recreates) {
                // There is no other pod to prefer, and peers may need each other to become healthy.
                internal["spec"]["publishNotReadyAddresses"] = json!(true);
            }

            // Without the field, `scale` and an autoscaler keep their number.
            if let Some(replicas) = service.deploy.replicas {
                spec["replicas"] = json!(replicas);
            }
            spec["progressDeadlineSeconds"] = json!(self.deadline(rolls_back, ready_seconds));
            if rolls_back {
                object["metadata"]["annotations"][AUTO_ROLLBACK] = json!("true");
            }
        }

        object["spec"] = spec;
        object
    }

    /// Returns the seconds in which a new pod must start, pass its health check and stay ready.
    fn deadline(&self, rolls_back: bool, ready_seconds: u64) -> u64 {
        let start = if rolls_back { self.inputs.start_timeout.as_secs() } else { DEADLINE_SECONDS };
        let check = self.healthcheck();
        let stop = seconds(self.service.stop_grace_period.unwrap_or(0));
        let parts = [start.max(1), check.map_or(0, |it| it.start_seconds()), ready_seconds, stop];
        parts.into_iter().fold(0, u64::saturating_add).min(i32::MAX as u64 - 1)
    }
}
