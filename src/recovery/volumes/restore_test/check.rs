//! Runs the command that a pod's annotation names on the restored files.
//!
//! The command gets a pod of its own in the same namespace, so admission applies that namespace's Pod
//! Security level and quota. The pod takes only listed fields from the original: it has no token, no labels,
//! no priority and no volume but `emptyDir`s. Its node puts the restored files in the place of some of those.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, EnvVar, Pod, PodSpec, Volume, VolumeMount};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tokio::time::{Instant, sleep};

use super::{NotPassed, Test};
use crate::client::{DeleteOptions, Target, WriteOptions};
use crate::object::backup_hooks::{
    HOOK_CONTAINER, RESTORE_CHECK, RESTORE_CHECK_TIMEOUT, parse_command,
};
use crate::reconcile::{Object, ObjectKey};
use crate::recovery::volumes::error::Error;
use crate::recovery::volumes::planner::copy::DataCopy;
use crate::recovery::volumes::volume::{fetch_object, fetch_optional};
use crate::stdx::encoding::duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3600);
/// The longest timeout of a check, which occupies one of the node's two turns for tests.
const TIMEOUT_MAX: Duration = Duration::from_secs(12 * 3600);
const START_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The kinds of resource that a check may request. Devices and huge pages are not among them, because the
/// original pod holds those.
const SHARED_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

#[derive(Debug)]
pub(super) struct Check {
    /// The spec of the check's pod, which has exactly one container.
    spec: PodSpec,
    timeout: Duration,
}

/// Returns the name of the check's volume with the files of a backup.
pub(super) fn volume_name(backup: &DataCopy) -> String {
    format!("restored-{}", backup.id)
}

impl Check {
    /// Returns the checks of the pods that use the tested PVCs. The replicas of a workload share one check.
    pub async fn find(test: &Test<'_>) -> Result<Vec<Self>, NotPassed> {
        let mut pods = BTreeMap::new();
        for backup in &test.backups {
            for pod in
                test.state.pods_of(&ObjectKey::new(&backup.origin.namespace, &backup.origin.claim))
            {
                pods.extend(
                    pod.annotation(RESTORE_CHECK).map(|command| (command.to_owned(), pod.key())),
                );
            }
        }

        let mut checks = Vec::new();
        for key in pods.into_values() {
            let pod: Pod = fetch_object(&test.state.client, &key).await?;
            let restored = test
                .state
                .caches
                .pods
                .get_by_key(&key)
                .map(|pod| pod.claims.clone())
                .unwrap_or_default();
            let names = restored.iter().filter_map(|volume| {
                let backup =
                    test.backups.iter().find(|backup| backup.origin.claim == volume.claim_name)?;
                Some((volume.volume_name.clone(), volume_name(backup)))
            });
            checks.push(Self::of(&pod, &names.collect())?);
        }
        Ok(checks)
    }

    /// Builds the check that a pod's annotations ask for. `restored` has the new name of each of the pod's
    /// volumes that is restored.
    fn of(pod: &Pod, restored: &BTreeMap<String, String>) -> Result<Self, NotPassed> {
        let invalid = |key: &str, rule: &str| {
            NotPassed::Failed(format!("the annotation {key} of pod {} must {rule}", pod.name()))
        };
        let command = pod.annotation(RESTORE_CHECK).and_then(parse_command);
        let command = command.ok_or_else(|| {
            invalid(RESTORE_CHECK, "be a shell command or a JSON array of strings")
        })?;

        let timeout =
            pod.annotation(RESTORE_CHECK_TIMEOUT).map_or(Some(DEFAULT_TIMEOUT), duration::parse);
        let timeout = timeout.filter(|timeout| !timeout.is_zero() && *timeout <= TIMEOUT_MAX);
        let timeout = timeout.ok_or_else(|| {
            invalid(RESTORE_CHECK_TIMEOUT, "be a duration such as 90m, up to 12h")
        })?;

        let original = pod.spec.clone().unwrap_or_default();
        let mut containers =
            original.containers.iter().chain(original.init_containers.iter().flatten());
        let container = containers.find(|container| {
            let mut mounts = container.volume_mounts.iter().flatten();
            mounts.any(|mount| restored.contains_key(&mount.name))
                && pod.annotation(HOOK_CONTAINER).is_none_or(|name| name == container.name)
        });
        let container = container
            .ok_or_else(|| invalid(HOOK_CONTAINER, "name a container that mounts the PVC"))?;

        let mounts = mounts(&original, container, restored);
        let spec = PodSpec {
            volumes: Some(empty_volumes(&original, &mounts)),
            containers: vec![Container {
                volume_mounts: Some(mounts),
                ..with_command(pod, container, &command)
            }],
            restart_policy: Some("Never".to_owned()),
            // This ends a check whose leader is gone.
            active_deadline_seconds: Some((timeout + 2 * START_TIMEOUT).as_secs() as i64),
            termination_grace_period_seconds: Some(1),
            automount_service_account_token: Some(false),
            enable_service_links: Some(false),
            service_account_name: original.service_account_name,
            image_pull_secrets: original.image_pull_secrets,
            runtime_class_name: original.runtime_class_name,
            security_context: original.security_context,
            tolerations: original.tolerations,
            ..PodSpec::default()
        };
        Ok(Self { spec, timeout })
    }

    pub async fn run(&self, test: &Test<'_>) -> Result<(), NotPassed> {
        // Without requests, the pod fits on a full node and is the first to lose its memory. But a LimitRange
        // may demand them.
        if create_pod(test, without_requests(self.spec.clone())).await.is_err() {
            create_pod(test, self.spec.clone()).await?;
        }

        let key = ObjectKey::new(&test.volume.origin.namespace, test.pod_name());
        let created = Instant::now();
        let mut started = None;

        loop {
            sleep(POLL_INTERVAL).await;
            let pod: Pod = fetch_object(&test.state.client, &key).await?;

            let problem = match Stage::of(&pod, &self.spec.containers[0].name) {
                Stage::Exited(0) => return Ok(()),
                Stage::Exited(code) => format!("has ended with exit code {code}"),
                Stage::Running
                    if started.get_or_insert_with(Instant::now).elapsed() < self.timeout =>
                {
                    continue;
                }
                Stage::Running => format!(
                    "took longer than its {RESTORE_CHECK_TIMEOUT} of {}",
                    duration::format(self.timeout)
                ),
                Stage::Waiting(_) if created.elapsed() < START_TIMEOUT => continue,
                Stage::Waiting(reason) | Stage::Removed(reason) => {
                    return Err(NotPassed::NotRun(format!(
                        "the pod of the check could not run: {reason}"
                    )));
                }
            };

            let ObjectKey { namespace, name } = &key;
            return Err(NotPassed::CheckFailed(format!(
                "the backup was restored, but its check {problem}: see `clusterd ctl logs {name} -n {namespace}`"
            )));
        }
    }
}

/// Returns the container's mounts of restored volumes and of `emptyDir`s. It may need the latter to write to.
fn mounts(
    pod: &PodSpec,
    container: &Container,
    restored: &BTreeMap<String, String>,
) -> Vec<VolumeMount> {
    let is_empty_dir = |name: &str| {
        pod.volumes.iter().flatten().any(|volume| volume.name == name && volume.empty_dir.is_some())
    };

    let mut mounts = container.volume_mounts.clone().unwrap_or_default();
    mounts.retain(|mount| restored.contains_key(&mount.name) || is_empty_dir(&mount.name));
    for mount in &mut mounts {
        mount.name = restored.get(&mount.name).unwrap_or(&mount.name).clone();
        mount.mount_propagation = None;
    }
    mounts
}

/// Returns an `emptyDir` for each of `mounts`. An `emptyDir` of the original pod keeps its medium and its
/// limit.
fn empty_volumes(pod: &PodSpec, mounts: &[VolumeMount]) -> Vec<Volume> {
    let mut names: Vec<_> = mounts.iter().map(|mount| mount.name.clone()).collect();
    names.sort_unstable();
    names.dedup();

    let empty = |name| {
        let original = pod.volumes.iter().flatten().find(|volume| volume.name == name);
        let source = original.and_then(|volume| volume.empty_dir.clone()).unwrap_or_default();
        Volume { name, empty_dir: Some(source), ..Volume::default() }
    };
    names.into_iter().map(empty).collect()
}

/// Gives a variable the name, UID, label or annotation of the original pod, since paths may contain those.
fn resolve_from(pod: &Pod, variable: &mut EnvVar) {
    let Some(field) = variable.value_from.as_ref().and_then(|from| from.field_ref.as_ref()) else {
        return;
    };
    let path = field.field_path.trim_end_matches("']");

    let value = match path.split_once("['").unwrap_or((path, "")) {
        ("metadata.name", _) => pod.name(),
        ("metadata.uid", _) => pod.uid(),
        ("metadata.labels", key) => pod.label(key).unwrap_or_default(),
        ("metadata.annotations", key) => pod.annotation(key).unwrap_or_default(),
        _ => return,
    };
    variable.value = Some(value.replace('$', "$$"));
    variable.value_from = None;
}

fn with_command(pod: &Pod, original: &Container, command: &[String]) -> Container {
    let mut original = original.clone();

    // The file of such a variable is in a volume that the check does not have.
    if let Some(variables) = &mut original.env {
        variables.retain(|variable| {
            variable.value_from.as_ref().is_none_or(|from| from.file_key_ref.is_none())
        });
        variables.iter_mut().for_each(|variable| resolve_from(pod, variable));
    }

    // A privileged container could open the disk with the live data.
    if let Some(context) = &mut original.security_context {
        context.privileged = None;
    }

    if let Some(resources) = &mut original.resources {
        resources.claims = None;
        for amounts in resources.limits.iter_mut().chain(&mut resources.requests) {
            amounts.retain(|name, _| SHARED_RESOURCES.contains(&name.as_str()));
        }
    }

    Container {
        name: original.name,
        image: original.image,
        image_pull_policy: Some("IfNotPresent".to_owned()),
        // As in a hook, `$$` and `$(NAME)` must reach the shell unchanged.
        command: Some(command.iter().map(|word| word.replace('$', "$$")).collect()),
        working_dir: original.working_dir,
        env: original.env,
        env_from: original.env_from,
        resources: original.resources,
        security_context: original.security_context,
        ..Container::default()
    }
}

fn without_requests(mut spec: PodSpec) -> PodSpec {
    let resources = spec.containers[0].resources.iter_mut();
    for requests in resources.filter_map(|resources| resources.requests.as_mut()) {
        requests.values_mut().for_each(|amount| *amount = Quantity("0".to_owned()));
    }
    spec
}

async fn create_pod(test: &Test<'_>, spec: PodSpec) -> Result<(), Error> {
    let mut owner = test.owner().claim.owner_reference();
    owner.block_owner_deletion = None;

    let spec = PodSpec { node_name: Some(test.volume.node().to_owned()), ..spec };
    let mut pod = Pod { spec: Some(spec), ..Pod::default() };
    pod.metadata.name = Some(test.pod_name());
    pod.metadata.owner_references = Some(vec![owner]);

    let target = Target::all(&Pod::gvr(), &test.volume.origin.namespace);
    test.state.client.create(&target, pod.to_value(), &WriteOptions::default()).await?;
    Ok(())
}

/// Deletes the pod of a check, if there is one. Its name is free at once.
pub(super) async fn remove_pod(test: &Test<'_>) -> Result<(), Error> {
    let key = ObjectKey::new(&test.volume.origin.namespace, test.pod_name());
    let Some(pod) = fetch_optional::<Pod>(&test.state.client, &key).await? else { return Ok(()) };

    let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    test.state.client.delete(&pod.target(), &options).await?;
    Ok(())
}

enum Stage {
    Waiting(String),
    Running,
    Exited(i32),
    /// The pod was refused by its node, evicted or deleted.
    Removed(String),
}

impl Stage {
    /// Reads the state of a check from its pod. Only one container counts, because a webhook may have added
    /// others that never end.
    fn of(pod: &Pod, container: &str) -> Self {
        let status = pod.status.clone().unwrap_or_default();
        if pod.is_deleting() || status.reason.is_some() {
            return Self::Removed(
                status.message.or(status.reason).unwrap_or_else(|| "it was deleted".to_owned()),
            );
        }

        let own =
            status.container_statuses.into_iter().flatten().find(|status| status.name == container);
        let state = own.and_then(|status| status.state).unwrap_or_default();
        match state.terminated {
            Some(end) => Self::Exited(end.exit_code),
            None if state.running.is_some() => Self::Running,
            None => {
                let reason = state.waiting.and_then(|waiting| waiting.message.or(waiting.reason));
                Self::Waiting(reason.unwrap_or_else(|| "it is still pending".to_owned()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check_of(annotations: Value) -> Result<Check, NotPassed> {
        let mounts = ["data", "host", "tmp"].map(|name| json!({"name": name, "mountPath": name}));
        let pod = json!({"metadata": {"name": "db", "annotations": annotations}, "spec": {
            "hostNetwork": true,
            "hostPID": true,
            "priorityClassName": "system-node-critical",
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
                {"name": "host", "hostPath": {"path": "/"}},
                {"name": "tmp", "emptyDir": {"medium": "Memory"}},
            ],
            "containers": [{"name": "proxy"}, {
                "name": "db",
                "volumeMounts": mounts,
                "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
                "ports": [{"containerPort": 1, "hostPort": 1}],
                "securityContext": {"privileged": true, "runAsUser": 70},
                "resources": {"requests": {"memory": "1Gi"}, "limits": {"memory": "1Gi", "a.example/gpu": "1"}},
            }],
        }});

        let restored = [("data".to_owned(), "restored-1".to_owned())].into();
        Check::of(&serde_json::from_value(pod).unwrap(), &restored)
    }

    #[test]
    fn a_check_gets_nothing_through_which_it_could_reach_live_data() {
        let spec = without_requests(check_of(json!({RESTORE_CHECK: "echo $$"})).unwrap().spec);

        let expected = json!({
            "activeDeadlineSeconds": 4200,
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "volumes": [{"name": "restored-1", "emptyDir": {}}, {"name": "tmp", "emptyDir": {"medium": "Memory"}}],
            "containers": [{
                "name": "db",
                "command": ["sh", "-c", "echo $$$$"],
                "env": [{"name": "POD", "value": "db"}],
                "imagePullPolicy": "IfNotPresent",
                "volumeMounts": [{"name": "restored-1", "mountPath": "data"}, {"name": "tmp", "mountPath": "tmp"}],
                "securityContext": {"runAsUser": 70},
                "resources": {"requests": {"memory": "0"}, "limits": {"memory": "1Gi"}},
            }],
        });
        assert_eq!(json!(spec), expected);
    }

    #[test]
    fn a_mistake_in_an_annotation_fails_the_test() {
        for [key, value] in
            [[RESTORE_CHECK, "[]"], [RESTORE_CHECK_TIMEOUT, "13h"], [HOOK_CONTAINER, "proxy"]]
        {
            let mut annotations = json!({RESTORE_CHECK: "true"});
            annotations[key] = value.into();
            assert!(
                matches!(check_of(annotations), Err(NotPassed::Failed(text)) if text.contains(key)),
                "{key}"
            );
        }
    }
}
