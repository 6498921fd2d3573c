//! Selects the kind of a service's workload, and converts its restart and update policies.

use k8s_openapi::Resource;
use k8s_openapi::api::apps::v1::{
    DaemonSet, DaemonSetSpec, DaemonSetUpdateStrategy, Deployment, DeploymentSpec,
    DeploymentStrategy, RollingUpdateDaemonSet, RollingUpdateDeployment,
};
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::api::core::v1::{NodeSelectorTerm, PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::output::Key;
use super::placement::affinity;
use super::{Converter, Workload, annotate, seconds, selector, set_spec_hash, unique};
use crate::compose::project::model::{Healthcheck, Service, UpdateConfig};
use crate::object::annotations::STARTS_FIRST;
use crate::object::annotations::{RESTART, Restart};
use crate::object::rollout::AUTO_ROLLBACK;
use crate::reconcile::Object;

/// Swarm's default for `update_config.monitor`, in milliseconds.
const MONITOR: u64 = 5_000;
/// Kubernetes' default for `progressDeadlineSeconds`.
const DEADLINE_SECONDS: u64 = 600;
const FAILURE_ACTION: &str = "deploy.update_config.failure_action";

/// The parts of a workload. They stay apart until it is decided on which nodes the pods run.
pub(super) struct Draft {
    /// The result, without its object.
    pub workload: Workload,
    metadata: ObjectMeta,
    pub spec: Spec,
    pod_metadata: ObjectMeta,
    /// The pod, without its node affinity.
    pub pod: PodSpec,
    pub node_term: NodeSelectorTerm,
}

/// The spec of a workload, without its pod template.
pub(super) enum Spec {
    Deployment(DeploymentSpec),
    DaemonSet(DaemonSetSpec),
    Job(JobSpec),
}

impl Draft {
    pub(super) fn key(&self) -> Key {
        let kind = match self.spec {
            Spec::Deployment(_) => Deployment::KIND,
            Spec::DaemonSet(_) => DaemonSet::KIND,
            Spec::Job(_) => Job::KIND,
        };
        Key::new(kind, &self.metadata)
    }

    pub(super) fn finish(self) -> Workload {
        let metadata = self.metadata;
        let pod = PodSpec { affinity: affinity(self.node_term), ..self.pod };
        let template = PodTemplateSpec { metadata: Some(self.pod_metadata), spec: Some(pod) };

        let object = match self.spec {
            Spec::Deployment(spec) => {
                let spec = Some(DeploymentSpec { template, ..spec });
                Deployment { metadata, spec, status: None }.to_value()
            }
            Spec::DaemonSet(spec) => {
                let spec = Some(DaemonSetSpec { template, ..spec });
                DaemonSet { metadata, spec, status: None }.to_value()
            }
            Spec::Job(spec) => {
                let spec = Some(JobSpec { template, ..spec });
                let mut job = Job { metadata, spec, status: None }.to_value();
                set_spec_hash(&mut job);
                job
            }
        };
        Workload { object, ..self.workload }
    }
}

/// How the pods of a Deployment or DaemonSet are replaced.
struct Update {
    stops_first: bool,
    rolls_back: bool,
    /// How long a new pod must stay ready.
    ready_seconds: Option<i32>,
    max_surge: Option<IntOrString>,
    max_unavailable: Option<IntOrString>,
}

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
    pub(super) fn convert_workload(mut self) -> Draft {
        let service = self.service;
        self.check_dependencies();
        let backup_choices = self.convert_backup_choices();

        let mode = service.deploy.mode.as_deref().unwrap_or("replicated");
        let runs_to_completion = mode.ends_with("-job")
            || self.index.is_awaited(self.name, "service_completed_successfully");
        let restart = restart_policy(service);
        let is_reached = !service.ports.is_empty() || self.has_route();
        let runs_once = restart == Some(Restart::Never) && !is_reached;

        let mut metadata = self.metadata("");
        let spec = if let Some(spec) = self.scheduled(&mut metadata) {
            Spec::Deployment(spec)
        } else if runs_to_completion || (runs_once && mode == "replicated") {
            if mode.starts_with("global") {
                self.refuse("deploy.mode", "a Job cannot run once on every node; give replicas");
            }
            Spec::Job(self.job(restart))
        } else if mode == "global" {
            self.limit_restarts(restart);
            Spec::DaemonSet(self.daemon_set())
        } else {
            self.limit_restarts(restart);
            Spec::Deployment(self.deployment(&mut metadata))
        };

        let location = self.locate("deploy.labels");
        let path = ["services", self.name, "deploy", "labels"];
        let labels = self.public_labels(&path, &service.deploy.labels);
        self.output.add_labels(&location, &mut metadata, &labels);
        self.note_private_values(&mut metadata);

        let auto_update = self.auto_update();
        let workload = Workload {
            backup_choices,
            auto_update,
            service: self.name.to_owned(),
            runs_to_completion,
            has_restart_policy: restart.is_some(),
            needs_local_files: self.needs_local_files,
            needs_local_image: self.needs_local_image,
            needs_hardware: self.needs_hardware,
            wait_for_ports: service.extension.wait_for_ports.clone(),
            ..Workload::default()
        };

        // A volume that is mounted at several paths has been added for each.
        let Self { pod_metadata, mut pod, mut container, node_term, .. } = self;
        container.volume_mounts = container.volume_mounts.map(unique);
        pod.volumes = pod.volumes.map(unique);
        pod.containers = vec![container];
        Draft { workload, metadata, spec, pod_metadata, pod, node_term }
    }

    /// Without a policy, nothing tells a task that runs once from a server, which must survive a crash. So
    /// the service has ended when it exits with 0.
    fn limit_restarts(&mut self, restart: Option<Restart>) {
        let keeps_running = is_server(self.service) || self.has_route();
        let implied = if keeps_running { Restart::Always(None) } else { Restart::OnFailure(None) };

        let restart = restart.unwrap_or(implied);
        if restart != Restart::Always(None) {
            annotate(&mut self.pod_metadata, RESTART, &restart.to_string());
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

    fn replicas(&mut self) -> Option<i32> {
        Some(self.int32("deploy.replicas", self.service.deploy.replicas?.into(), ""))
    }

    fn job(&mut self, restart: Option<Restart>) -> JobSpec {
        if self.service.deploy.update_config.is_some() {
            self.warn("deploy.update_config", "has no effect on a service that runs once");
        }

        let retries = match restart {
            None | Some(Restart::Never) => 0,
            Some(Restart::OnFailure(limit) | Restart::Always(limit)) => {
                limit.and_then(|limit| limit.try_into().ok()).unwrap_or(i32::MAX)
            }
        };
        self.pod.restart_policy = Some(if retries == 0 { "Never" } else { "OnFailure" }.to_owned());

        let replicas = self.replicas().unwrap_or(1);
        JobSpec {
            completions: Some(replicas),
            parallelism: Some(replicas),
            backoff_limit: Some(retries),
            ..JobSpec::default()
        }
    }

    fn update(&mut self) -> Update {
        let default = UpdateConfig::default();
        let config = self.service.deploy.update_config.as_ref().unwrap_or(&default);
        let rolls_back = config.failure_action.as_deref() == Some("rollback");
        if config.failure_action.as_deref() == Some("continue") {
            self.warn(FAILURE_ACTION, "an update stops while its new pods fail");
        }

        let monitor = config.monitor.unwrap_or(if rolls_back { MONITOR } else { 0 });
        let monitor = self.int32("deploy.update_config.monitor", seconds(monitor), "s");
        let delay = seconds(config.delay.unwrap_or(0));
        let delay = self.int32("deploy.update_config.delay", delay, "s");

        let parallelism = config.parallelism.unwrap_or(1).into();
        let step = match self.int32("deploy.update_config.parallelism", parallelism, "") {
            0 => IntOrString::String("100%".to_owned()),
            count => IntOrString::Int(count),
        };

        if config.order.as_deref() == Some("start-first") {
            annotate(&mut self.pod_metadata, STARTS_FIRST, "true");
        }
        let stops_first =
            config.order.as_deref().map_or(self.is_exclusive, |order| order == "stop-first");
        Update {
            stops_first,
            rolls_back,
            ready_seconds: Some(monitor.max(delay)).filter(|time| *time > 0),
            max_surge: Some(if stops_first { IntOrString::Int(0) } else { step.clone() }),
            max_unavailable: Some(if stops_first { step } else { IntOrString::Int(0) }),
        }
    }

    fn daemon_set(&mut self) -> DaemonSetSpec {
        let Update { rolls_back, ready_seconds, max_surge, max_unavailable, .. } = self.update();
        if self.service.deploy.replicas.is_some() {
            self.warn("deploy.replicas", "has no effect on a global service");
        }
        if rolls_back {
            let text = "a failed update of a global service stops, and is not undone";
            self.warn(FAILURE_ACTION, text);
        }

        DaemonSetSpec {
            selector: selector(self.labels()),
            min_ready_seconds: ready_seconds,
            update_strategy: Some(DaemonSetUpdateStrategy {
                type_: Some("RollingUpdate".to_owned()),
                rolling_update: Some(RollingUpdateDaemonSet { max_surge, max_unavailable }),
            }),
            ..DaemonSetSpec::default()
        }
    }

    fn deployment(&mut self, metadata: &mut ObjectMeta) -> DeploymentSpec {
        let update = self.update();
        let deadline = self.deadline(&update);
        if update.rolls_back {
            annotate(metadata, AUTO_ROLLBACK, "true");
        }

        // A rolling update starts the new pod while the old one terminates, and may still write.
        let strategy = if update.stops_first && self.service.deploy.replicas.unwrap_or(1) <= 1 {
            DeploymentStrategy { type_: Some("Recreate".to_owned()), rolling_update: None }
        } else {
            let Update { max_surge, max_unavailable, .. } = update;
            DeploymentStrategy {
                type_: Some("RollingUpdate".to_owned()),
                rolling_update: Some(RollingUpdateDeployment { max_surge, max_unavailable }),
            }
        };

        DeploymentSpec {
            selector: selector(self.labels()),
            // Without the field, `scale` and an autoscaler keep their number.
            replicas: self.replicas(),
            min_ready_seconds: update.ready_seconds,
            progress_deadline_seconds: Some(deadline),
            strategy: Some(strategy),
            ..DeploymentSpec::default()
        }
    }

    /// Returns the seconds in which a new pod must start, pass its health check and stay ready.
    fn deadline(&self, update: &Update) -> i32 {
        let timeout = self.inputs.start_timeout.as_secs();
        let start = if update.rolls_back { timeout.max(1) } else { DEADLINE_SECONDS };
        let check = self.healthcheck().map_or(0, |check| check.start_seconds());
        let ready = update.ready_seconds.unwrap_or(0).unsigned_abs().into();
        let stop = seconds(self.service.stop_grace_period.unwrap_or(0));

        // Kubernetes takes the largest number to mean that there is no deadline.
        let sum = [start, check, ready, stop].into_iter().fold(0, u64::saturating_add);
        sum.min(i32::MAX as u64 - 1) as i32
    }
}
