//! Polls the manifest path and keeps the set of static pods up to date.
//!
//! A manifest that becomes invalid keeps its last valid version in effect. That version is stored in the
//! kubelet's directory, so that it also outlasts a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::ManifestSource;
use super::annotations::{MIRROR_ANNOTATION, SOURCE_ANNOTATION};
use super::download::Downloaded;
use super::manifest::{self, ManifestError, ManifestFiles, Unreadable};
use crate::model::predicates::is_terminal;
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{EventType, Informer, Object, ObjectKey};
use crate::runtime::SharedKubelet;
use crate::runtime::pod::model::PodModel;
use crate::runtime::volumes::system::run_on_blocking_thread;
use crate::stdx::os::files;
use crate::stdx::os::optional_io::or_log;

/// The file in the kubelet's directory that holds the last valid text of each manifest.
const VALID_MANIFESTS_FILE: &str = "static-pods.json";
/// Stands for the path of the downloaded manifest. It sorts after absolute paths, so files take precedence.
const DOWNLOADED: &str = "manifest-url";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The poll interval while the manifest path does not exist.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long static pods wait at startup for their mirror pods, which hold their last status.
const MIRROR_WAIT: Duration = Duration::from_secs(2);
/// How long an updated static pod waits for its old version to stop, beyond that version's grace period.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// A pod that was removed from the manifests and may still be stopping.
struct StoppingPod {
    directory: PathBuf,
    /// When to stop waiting for the pod, on the monotonic clock.
    deadline: Duration,
}

pub(super) struct ManifestWatcher {
    kubelet: SharedKubelet,
    api_pods: Informer<core::Pod>,
    source: ManifestSource,
    downloaded: Option<Downloaded>,
    files: Option<ManifestFiles>,
    /// The last valid text of each manifest, by path.
    valid: BTreeMap<String, String>,
    wanted: BTreeMap<ObjectKey, core::Pod>,
    stopping: BTreeMap<ObjectKey, StoppingPod>,
    /// The current manifest errors that have already been reported.
    reported: BTreeSet<String>,
}

impl ManifestWatcher {
    pub fn new(
        kubelet: SharedKubelet,
        api_pods: Informer<core::Pod>,
        source: ManifestSource,
        downloaded: Option<Downloaded>,
    ) -> Self {
        Self {
            kubelet,
            api_pods,
            source,
            downloaded,
            files: None,
            valid: BTreeMap::new(),
            wanted: BTreeMap::new(),
            stopping: BTreeMap::new(),
            reported: BTreeSet::new(),
        }
    }

    pub async fn run(mut self) -> anyhow::Result<()> {
        let path = self.valid_manifests_path();
        let stored = or_log(tokio::fs::read(&path).await, &path).unwrap_or_default();
        self.valid = serde_json::from_slice(&stored).unwrap_or_default();

        let mut stored_pods: Vec<core::Pod> =
            self.valid.values().filter_map(|text| self.parse(text).ok()).flatten().collect();

        loop {
            let is_unused =
                self.valid.is_empty() && self.downloaded.is_none() && !self.source.path.exists();
            if !is_unused {
                self.load_manifests().await?;
            }
            self.wait_for_replaced_pods(std::mem::take(&mut stored_pods));

            if !self.wanted.is_empty() && !self.kubelet.static_pods.is_loaded() {
                tokio::time::timeout(MIRROR_WAIT, self.api_pods.synced()).await.ok();
            }
            self.publish_pods();

            tokio::time::sleep(if is_unused { IDLE_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        }
    }

    /// Marks the pods whose manifests changed while the kubelet was stopped as stopping, so that their
    /// new versions do not run beside them.
    fn wait_for_replaced_pods(&mut self, stored_pods: Vec<core::Pod>) {
        for pod in stored_pods {
            let key = pod.key();
            let directory = self.kubelet.config.pod_dir(pod.uid());
            if self.wanted.get(&key).is_none_or(|wanted| wanted.uid() != pod.uid()) {
                let grace = PodModel::new(Arc::new(pod)).grace_seconds().unsigned_abs();
                let deadline = (self.kubelet.clock.monotonic() + REMOVAL_TIMEOUT)
                    .saturating_add(Duration::from_secs(grace));
                self.stopping.insert(key, StoppingPod { directory, deadline });
            }
        }
    }

    fn parse(&self, text: &str) -> Result<Vec<core::Pod>, ManifestError> {
        manifest::parse_manifest(text, &self.kubelet.config.name, self.source.prepare)
    }

    fn valid_manifests_path(&self) -> PathBuf {
        self.kubelet.config.data_dir.join(VALID_MANIFESTS_FILE)
    }

    /// Returns the URL's manifest, or the stored one until the URL answers. As upstream, an empty response
    /// means that there are no pods.
    fn downloaded_manifest(&self) -> Option<String> {
        let latest = self.downloaded.as_ref()?.borrow().clone();
        latest.or_else(|| self.valid.get(DOWNLOADED).cloned()).filter(|text| !text.is_empty())
    }

    /// Reads the manifests and, if they have changed, recomputes the desired static pods.
    async fn load_manifests(&mut self) -> anyhow::Result<()> {
        let path = self.source.path.clone();
        let read = run_on_blocking_thread(move || Ok(manifest::read_manifests(&path))).await?;
        let mut files = read.unwrap_or_else(|error| {
            let known = self.valid.iter().map(|(path, text)| (path.clone(), Ok(text.clone())));
            known
                .chain([(self.source.path.display().to_string(), Err(Unreadable::from(error)))])
                .collect()
        });
        match self.downloaded_manifest() {
            Some(text) => files.insert(DOWNLOADED.to_owned(), Ok(text)),
            None => files.remove(DOWNLOADED),
        };
        if self.files.as_ref() == Some(&files) {
            return Ok(());
        }

        let before = self.valid.clone();
        let problems = self.parse_manifests(&files);
        self.files = Some(files);

        for problem in problems.difference(&self.reported) {
            tracing::warn!("{problem}");
            self.kubelet.record_node_event(EventType::Warning, "InvalidStaticPod", problem);
        }
        self.reported = problems;

        if self.valid != before {
            let path = self.valid_manifests_path();
            let bytes = serde_json::to_vec(&self.valid)?;
            let store = move || Ok(files::replace(&path, &bytes)?);
            if let Err(error) = run_on_blocking_thread(store).await {
                tracing::warn!("failed to store the valid static pod manifests: {error:#}");
            }
        }
        Ok(())
    }

    /// Parses the manifests into the desired static pods, and returns the errors found.
    fn parse_manifests(&mut self, files: &ManifestFiles) -> BTreeSet<String> {
        let mut problems = BTreeSet::new();
        let mut defined_in = BTreeMap::new();
        self.valid.retain(|path, _| files.contains_key(path));
        self.wanted.clear();

        for (path, text) in files {
            let text = text.clone().map_err(ManifestError::from);
            let pods = match text.and_then(|text| Ok((self.parse(&text)?, text))) {
                Ok((pods, text)) => {
                    self.valid.insert(path.clone(), text);
                    pods
                }
                Err(error) => {
                    let kept = self.valid.get(path).and_then(|text| self.parse(text).ok());
                    let effect =
                        if kept.is_some() { "keeps its last valid version" } else { "is ignored" };
                    problems.insert(format!("static pod manifest {path} {effect}: {error}"));
                    kept.unwrap_or_default()
                }
            };

            for mut pod in pods {
                if path == DOWNLOADED {
                    let annotations = pod.metadata.annotations.get_or_insert_default();
                    annotations.insert(SOURCE_ANNOTATION.to_owned(), "http".to_owned());
                }

                let key = pod.key();
                match defined_in.get(&key) {
                    Some(first) => {
                        problems.insert(format!(
                            "static pod {key} in {path} is ignored: {first} defines it"
                        ));
                    }
                    None => {
                        defined_in.insert(key.clone(), path);
                        self.wanted.insert(key, pod);
                    }
                }
            }
        }
        problems
    }

    /// Removes the static pods that are no longer desired, and adds each desired one once its old version
    /// is gone. Two versions of a pod must not run together, because they may use the same ports and
    /// files.
    fn publish_pods(&mut self) {
        let kubelet = &self.kubelet;
        let now = kubelet.clock.monotonic();
        let running = kubelet.static_pods.list();
        for (key, pod) in &running {
            if self.wanted.get(key).is_none_or(|wanted| wanted.uid() != pod.uid()) {
                tracing::info!(pod = %key, "stopping static pod");
                let grace = PodModel::new(pod.clone()).grace_seconds().unsigned_abs();
                let deadline = (now + REMOVAL_TIMEOUT).saturating_add(Duration::from_secs(grace));
                let directory = kubelet.config.pod_dir(pod.uid());
                self.stopping.insert(key.clone(), StoppingPod { directory, deadline });
                kubelet.static_pods.remove(key);
            }
        }

        // A pod has stopped once its directory is gone, because the pod worker removes that last.
        self.stopping.retain(|_, pod| now < pod.deadline && pod.directory.exists());
        for (key, pod) in &self.wanted {
            if !running.contains_key(key) && !self.stopping.contains_key(key) {
                tracing::info!(pod = %key, "starting static pod");
                kubelet.static_pods.insert(self.with_initial_state(pod.clone()));
            }
        }

        kubelet.static_pods.mark_loaded();
    }

    /// Sets a static pod's creation time, and restores the status that it had before the kubelet
    /// restarted.
    fn with_initial_state(&self, mut pod: core::Pod) -> core::Pod {
        pod.metadata.creation_timestamp = Some(Time(self.kubelet.clock.now()));
        let mirror: Option<Arc<core::Pod>> = self.api_pods.get_by_key(&pod.key());
        if let Some(mirror) = mirror.filter(|_| !self.kubelet.static_pods.is_loaded())
            && mirror.annotation(MIRROR_ANNOTATION) == Some(pod.uid())
            && !is_terminal(&mirror)
        {
            pod.metadata.creation_timestamp.clone_from(&mirror.metadata.creation_timestamp);
            let qos_class = pod.status.take().and_then(|status| status.qos_class);
            let status = mirror.status.clone().unwrap_or_default();
            pod.status = Some(core::PodStatus { qos_class, ..status });
        }
        pod
    }
}
