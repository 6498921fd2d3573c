//! The commands that a pod's annotations ask for before and after a backup's point in time.
//!
//! A pre-hook may leave a database locked. So the post-hook is written to the pod's directory first, and the
//! next start of clusterd runs it if this process does not.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use k8s_openapi::api::core::v1 as core;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use super::call::Call;
use super::{live, store};
use crate::model::stack::pods::is_stopped;
use crate::object::backup_hooks::{
    HOOK_CONTAINER, HOOK_TIMEOUT, POST_HOOK, PRE_HOOK, parse_command,
};
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{EventType, Object};
use crate::runtime::engine::Container;
use crate::runtime::hook_output::HookError;
use crate::runtime::pod::model::PodModel;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::runtime::worker::hooks::{record_failure, run_exec};
use crate::runtime::{Kubelet, labels};
use crate::stdx::encoding::duration;
use crate::stdx::os::optional_io::or_log;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// A hook occupies one of the node's few turns for backups, for which other namespaces wait.
const TIMEOUT_MAX: Duration = Duration::from_secs(600);
const OWED_HOOK_FILE: &str = "backup-post-hook.json";

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Hook {
    container_id: String,
    command: Vec<String>,
    timeout: Duration,
}

/// The pods that are between their hooks, by uid. Each is locked, so that the hooks for two of its PVCs do
/// not interleave.
#[derive(Default)]
pub(super) struct Hooks(BTreeMap<String, OwnedMutexGuard<()>>);

impl Hooks {
    /// Whatever the result, [`Self::run_post_hooks`] must follow.
    pub async fn run_pre_hooks(
        &mut self,
        kubelet: &Kubelet,
        call: &Call,
        handles: &[String],
        pods: &BTreeMap<String, Vec<Container>>,
    ) -> Result<()> {
        for (uid, containers) in pods {
            let Some(model) = call.wait(find_pod(kubelet, uid)).await? else { continue };
            if model.pod.annotation(PRE_HOOK).or(model.pod.annotation(POST_HOOK)).is_none() {
                continue;
            }

            self.0.insert(uid.clone(), call.wait(lock_pod(kubelet, uid)).await?);
            let prepared = prepare_pod(kubelet, call, handles, &model, containers).await;
            prepared.with_context(|| format!("pod {}", model.pod.name()))?;
        }

        Ok(())
    }

    pub async fn run_post_hooks(self, kubelet: &Kubelet) {
        for (uid, _lock) in self.0 {
            run_owed_hook(kubelet, &uid).await;
        }
    }
}

async fn find_pod(kubelet: &Kubelet, uid: &str) -> Option<PodModel> {
    kubelet.pods.synced().await;
    kubelet.pods.list("").into_iter().find(|pod| pod.uid() == uid).map(PodModel::new)
}

async fn lock_pod(kubelet: &Kubelet, uid: &str) -> OwnedMutexGuard<()> {
    kubelet.volumes.acquire_named_lock(&format!("hooks/{uid}")).await
}

fn owed_hook_file(kubelet: &Kubelet, uid: &str) -> PathBuf {
    kubelet.config.pod_dir(uid).join(OWED_HOOK_FILE)
}

async fn prepare_pod(
    kubelet: &Kubelet,
    call: &Call,
    handles: &[String],
    model: &PodModel,
    running: &[Container],
) -> Result<()> {
    if is_stopped(&model.pod) {
        return Ok(());
    }

    let uid = model.pod.uid();
    let name = hook_container(kubelet, model, handles)?;
    let container = running.iter().find(|it| it.labels.get(labels::CONTAINER) == Some(&name));

    // The files of a database that keeps crashing are worth a backup too.
    let Some(container) = container else {
        let message = format!("the backup's hooks were skipped: container {name} is not running");
        kubelet.pod_event(model, EventType::Warning, "BackupHookSkipped", message);
        return Ok(());
    };

    let pre_hook = Hook::parse(&model.pod, PRE_HOOK, &container.id)?;
    if let Some(post_hook) = Hook::parse(&model.pod, POST_HOOK, &container.id)? {
        let file = owed_hook_file(kubelet, uid);
        run_on_blocking_thread(move || store::write_record(&file, &post_hook)).await?;
    }

    let Some(pre_hook) = pre_hook else { return Ok(()) };
    call.wait(pre_hook.run(kubelet, uid)).await?.map_err(|error| {
        let error = record_failure(kubelet, &model.pod, PRE_HOOK, error);
        anyhow!("the pre-hook failed: {error}")
    })
}

/// Returns the container that the annotation names, or else the first that mounts one of the volumes.
fn hook_container(kubelet: &Kubelet, model: &PodModel, handles: &[String]) -> Result<String> {
    if let Some(name) = model.pod.annotation(HOOK_CONTAINER) {
        ensure!(model.unit(name).is_some(), "{HOOK_CONTAINER} names none of its containers");
        return Ok(name.to_owned());
    }

    let mut records: Vec<_> =
        handles.iter().flat_map(|handle| live::mounts(kubelet, handle)).collect();
    records.retain(|record| record.pod == model.pod.uid());

    let containers = &model.spec().containers;
    let mounting = containers.iter().find(|container| {
        let mut mounts = container.volume_mounts.iter().flatten();
        mounts.any(|mount| records.iter().any(|record| record.volume == mount.name))
    });
    Ok(mounting.or(containers.first()).context("it has no containers")?.name.clone())
}

/// Runs the post-hook that an earlier process has left for a pod, if there is one.
pub(super) async fn recover(kubelet: &Kubelet, uid: &str) {
    let _lock = lock_pod(kubelet, uid).await;
    run_owed_hook(kubelet, uid).await;
}

/// A failure leaves the backup valid, so it is an event of the pod.
async fn run_owed_hook(kubelet: &Kubelet, uid: &str) {
    let file = owed_hook_file(kubelet, uid);
    let Some(hook) = or_log(store::read_record::<Hook>(&file), &file) else { return };

    let result = hook.run(kubelet, uid).await;
    if result.is_err() && kubelet.tasks.stop_token().is_cancelled() {
        return;
    }
    or_log(tokio::fs::remove_file(&file).await, &file);

    if let Err(error) = result
        && let Some(model) = find_pod(kubelet, uid).await
    {
        let error = record_failure(kubelet, &model.pod, POST_HOOK, error);
        let message = format!("the backup's post-hook failed: {error}");
        kubelet.pod_event(&model, EventType::Warning, "BackupHookFailed", message);
    }
}

impl Hook {
    fn parse(pod: &core::Pod, key: &str, container_id: &str) -> Result<Option<Self>> {
        let Some(text) = pod.annotation(key) else { return Ok(None) };
        let command = parse_command(text).with_context(|| {
            format!("{key} must be a shell command or a JSON array of strings that is not empty")
        })?;

        let timeout = pod.annotation(HOOK_TIMEOUT).map_or(Some(DEFAULT_TIMEOUT), duration::parse);
        let timeout = timeout.filter(|timeout| !timeout.is_zero() && *timeout <= TIMEOUT_MAX);
        let timeout = timeout.with_context(|| {
            let longest = duration::format(TIMEOUT_MAX);
            format!("{HOOK_TIMEOUT} must be a duration such as 90s, and at most {longest}")
        })?;

        Ok(Some(Self { container_id: container_id.to_owned(), command, timeout }))
    }

    async fn run(&self, kubelet: &Kubelet, uid: &str) -> Result<(), HookError> {
        // Another job may have frozen the pod, and Docker then refuses a command.
        kubelet.volumes.readers.thawed(uid).await;

        let command = run_exec(kubelet, &self.container_id, &self.command);
        tokio::time::timeout(self.timeout, command).await.map_err(|_| {
            format!("it took more than {}: raise {HOOK_TIMEOUT}", duration::format(self.timeout))
        })?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_an_array_or_a_script() {
        assert_eq!(parse_command(r#"["sync", "-f"]"#).unwrap(), ["sync", "-f"]);
        assert_eq!(parse_command("[ -f a ] && sync").unwrap(), ["sh", "-c", "[ -f a ] && sync"]);
        assert_eq!(["[]", r#"["sync", 1]"#].map(parse_command), [None, None]);
    }

    #[test]
    fn a_timeout_is_bounded() {
        for (text, is_valid) in [("10m", true), ("11m", false), ("0", false), ("soon", false)] {
            let annotations = serde_json::json!({PRE_HOOK: "sync", HOOK_TIMEOUT: text});
            let pod = serde_json::json!({"metadata": {"annotations": annotations}});
            let pod = serde_json::from_value(pod).unwrap();

            assert_eq!(Hook::parse(&pod, PRE_HOOK, "id").is_ok(), is_valid, "{text}");
        }
    }
}
