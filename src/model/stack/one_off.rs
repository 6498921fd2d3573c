//! The pods of one-off commands, which have a service's settings but are none of its instances.
//!
//! Such a pod keeps the labels of its service, because the NetworkPolicies select by those, also under a CNI
//! plug-in. It has the label [`ONE_OFF`] too, and whatever looks for the instances of a service leaves it out
//! for that. It must have an owner, or the service's DaemonSet would adopt it.

use k8s_openapi::api::core::v1::{Container, Lifecycle, PodTemplateSpec};
use serde::Deserialize;

use crate::object::Value;
use crate::object::annotations::{
    IMAGE_HEALTHCHECK, IMPLIED_CLAIMS, RESTART, SERVICE_LABEL, STARTS_FIRST, TRIAL,
};
use crate::object::compose_hooks::HOOKS;
use crate::object::lifecycle::{HEALTH_TIMES, ONCE_PER_SERVICE};
use crate::reconcile::Object;

/// The label of a one-off pod and of its Job. Its value is the label of the service.
pub(crate) const ONE_OFF: &str = "stack.clusterd.io/one-off";
/// The label of the Job and the pod of `stack run`. Their result is for the user who has run the command, so
/// a failure is no problem of the stack.
pub(crate) const RUN_BY: &str = "stack.clusterd.io/run-by";
/// Starts the name of the Secret with the private values of `stack run`, which belongs to its Job.
pub(crate) const SECRET_PREFIX: &str = "run.";
/// Starts the name of each volume that `stack run` adds. A path that it binds is not the stack's data.
pub(crate) const EXTRA_VOLUME_PREFIX: &str = "one-off-mount-";

/// The annotations that make a pod an instance of its service.
const INSTANCE_ANNOTATIONS: [&str; 7] =
    [RESTART, TRIAL, STARTS_FIRST, IMPLIED_CLAIMS, HOOKS, HEALTH_TIMES, ONCE_PER_SERVICE];
/// The labels that the API server adds to the template of a Job, with or without this prefix.
const JOB_LABELS: [&str; 2] = ["controller-uid", "job-name"];
const JOB_LABEL_PREFIX: &str = "batch.kubernetes.io/";

/// What a one-off pod runs in place of its service's command. The words have a pod's syntax, in which `$$`
/// stands for `$`, and `$(NAME)` for a variable.
#[derive(Clone, Debug, Default)]
pub(crate) struct Command {
    /// Replaces the entry point, and clears the command. Pass an empty list for a service whose file has an
    /// empty `entrypoint`: its pod does not tell that from an entry point without a command.
    pub entrypoint: Option<Vec<String>>,
    pub arguments: Option<Vec<String>>,
}

impl Command {
    fn apply(&self, container: &mut Container) {
        match &self.entrypoint {
            // A pod cannot clear the image's entry point in any other way than by replacing it.
            Some(entrypoint) if entrypoint.is_empty() => {
                let own = container.args.take().or(container.command.take());
                container.command = self.arguments.clone().or(own);
            }
            Some(entrypoint) => {
                container.command = Some(entrypoint.clone());
                container.args.clone_from(&self.arguments);
            }
            None if self.arguments.is_some() => container.args.clone_from(&self.arguments),
            None => {}
        }
    }
}

pub(crate) fn is_one_off(pod: &impl Object) -> bool {
    pod.label(ONE_OFF).is_some()
}

/// Returns the template of a pod that runs a command once, with the image, variables, mounts and networks of
/// a service's Deployment, DaemonSet or Job.
pub(crate) fn template(workload: &Value, command: &Command) -> serde_json::Result<PodTemplateSpec> {
    let mut template = PodTemplateSpec::deserialize(&workload["spec"]["template"])?;

    let metadata = template.metadata.get_or_insert_default();
    let labels = metadata.labels.get_or_insert_default();
    labels.retain(|key, _| !JOB_LABELS.contains(&key.trim_start_matches(JOB_LABEL_PREFIX)));
    let service = labels.get(SERVICE_LABEL).cloned().unwrap_or_default();
    labels.insert(ONE_OFF.to_owned(), service);

    let annotations = metadata.annotations.get_or_insert_default();
    annotations.retain(|key, _| !INSTANCE_ANNOTATIONS.contains(&key.as_str()));
    annotations.insert(IMAGE_HEALTHCHECK.to_owned(), "false".to_owned());

    let pod = template.spec.get_or_insert_default();
    pod.restart_policy = Some("Never".to_owned());
    pod.topology_spread_constraints = None;
    pod.readiness_gates = None;
    pod.init_containers = None;

    if let Some(container) = pod.containers.first_mut() {
        // With the service's name as its own, the pod would reach itself in place of the service.
        pod.hostname.take_if(|hostname| *hostname == container.name);
        remove_instance_settings(container);
        command.apply(container);
    }
    Ok(template)
}

fn remove_instance_settings(container: &mut Container) {
    container.ports = None;
    container.startup_probe = None;
    container.liveness_probe = None;
    container.readiness_probe = None;
    container.stdin = None;
    container.tty = None;

    let signal = container.lifecycle.take().and_then(|lifecycle| lifecycle.stop_signal);
    container.lifecycle =
        signal.map(|signal| Lifecycle { stop_signal: Some(signal), ..Lifecycle::default() });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::stack::images::PINNED_IMAGES;
    use crate::object::annotations::STACK_LABEL;

    fn words(text: &str) -> Option<Vec<String>> {
        Some(text.split_whitespace().map(str::to_owned).collect())
    }

    #[test]
    fn the_pod_keeps_the_settings_of_its_service_but_is_no_instance() {
        let probe = json!({"exec": {"command": ["true"]}});
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
        let env = json!([{"name": "A", "value": "1"}]);
        let workload = json!({"spec": {"template": {
            "metadata": {
                "labels": {STACK_LABEL: "shop", SERVICE_LABEL: "db", "job-name": "db",
                    "batch.kubernetes.io/controller-uid": "1"},
                "annotations": {PINNED_IMAGES: "{}", TRIAL: "80", RESTART: "on-failure", HOOKS: "{}"},
            },
            "spec": {"hostname": "db", "volumes": volumes, "containers": [{
                "name": "db", "image": "postgres", "env": env, "tty": true,
                "ports": [{"containerPort": 5432, "hostPort": 5432}],
                "startupProbe": probe, "livenessProbe": probe,
                "lifecycle": {"preStop": probe, "stopSignal": "SIGINT"},
            }]},
        }}});

        let expected = json!({
            "metadata": {
                "labels": {STACK_LABEL: "shop", SERVICE_LABEL: "db", ONE_OFF: "db"},
                "annotations": {PINNED_IMAGES: "{}", IMAGE_HEALTHCHECK: "false"},
            },
            "spec": {"restartPolicy": "Never", "volumes": volumes, "containers": [{
                "name": "db", "image": "postgres", "env": env,
                "lifecycle": {"stopSignal": "SIGINT"},
            }]},
        });
        assert_eq!(json!(template(&workload, &Command::default()).unwrap()), expected);
    }

    #[test]
    fn an_entry_point_and_arguments_replace_what_they_do_in_compose() {
        for (entrypoint, arguments, expected) in [
            (None, None, [words("init"), words("serve")]),
            (None, words("migrate"), [words("init"), words("migrate")]),
            (words("sh"), None, [words("sh"), None]),
            (words("sh"), words("-c id"), [words("sh"), words("-c id")]),
            (words(""), words("id"), [words("id"), None]),
            (words(""), None, [words("serve"), None]),
        ] {
            let mut container =
                Container { command: words("init"), args: words("serve"), ..Container::default() };
            Command { entrypoint, arguments }.apply(&mut container);
            assert_eq!([container.command, container.args], expected);
        }
    }
}
