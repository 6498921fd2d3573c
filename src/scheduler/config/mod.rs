//! Reads a KubeSchedulerConfiguration. A setting that would have no effect is an error.

mod arguments;
mod plugin_sets;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde::Deserialize;
use serde_json::Value;

use self::arguments::Arguments;
use self::plugin_sets::PluginSet;
pub(super) use self::plugin_sets::PluginUse;
use super::cycle::CycleSettings;
use super::extenders::Extender;
use super::queue::POD_BACKOFF;
use crate::object::remove_nulls;
use crate::object::schema::decode::yaml_documents;
use crate::stdx::tasks::backoff::Backoff;

/// The name of the profile that exists without a configuration.
pub(super) const DEFAULT_NAME: &str = "default-scheduler";
const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";

/// The settings of kube-scheduler as a process.
const PROCESS_FIELDS: [&str; 6] = [
    "clientConnection",
    "delayCacheUntilActive",
    "enableContentionProfiling",
    "enableProfiling",
    "leaderElection",
    "parallelism",
];

#[derive(Debug, thiserror::Error)]
#[error("--scheduler-config {}: {cause:#}", path.display())]
pub(crate) struct ConfigError {
    path: PathBuf,
    cause: anyhow::Error,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct File {
    api_version: String,
    kind: String,
    percentage_of_nodes_to_score: usize,
    pod_initial_backoff_seconds: Option<u32>,
    pod_max_backoff_seconds: Option<u32>,
    profiles: Vec<Value>,
    extenders: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ProfileEntry {
    scheduler_name: Option<String>,
    percentage_of_nodes_to_score: Option<usize>,
    plugins: BTreeMap<String, PluginSet>,
    plugin_config: Vec<ArgumentsEntry>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ArgumentsEntry {
    name: String,
    args: serde_json::Map<String, Value>,
}

#[derive(Clone, Debug)]
pub(crate) struct SchedulerConfig {
    /// Never empty.
    pub(super) profiles: Vec<ProfileConfig>,
    pub(super) extenders: Vec<Extender>,
    pub(super) backoff: Backoff,
}

/// How the pods with one `spec.schedulerName` are scheduled.
#[derive(Clone, Debug)]
pub(super) struct ProfileConfig {
    pub(super) name: &'static str,
    /// The plugins that are not used as by default.
    pub(super) changed_plugins: BTreeMap<&'static str, PluginUse>,
    pub(super) arguments: Arguments,
    pub(super) cycle: CycleSettings,
}

impl Default for SchedulerConfig {
    fn default() -> Self {
        let profile = ProfileConfig {
            name: DEFAULT_NAME,
            changed_plugins: BTreeMap::new(),
            arguments: Arguments::default(),
            cycle: CycleSettings::default(),
        };
        Self { profiles: vec![profile], extenders: Vec::new(), backoff: POD_BACKOFF }
    }
}

impl SchedulerConfig {
    pub(super) fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = crate::stdx::encoding::text::read(path).map_err(anyhow::Error::from);
        (text.and_then(|text| Self::parse(&text)))
            .map_err(|cause| ConfigError { path: path.to_owned(), cause })
    }

    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut file = File::parse(text)?;
        if file.profiles.is_empty() {
            file.profiles.push(Value::Object(serde_json::Map::new()));
        }

        let mut extenders = Vec::new();
        for (index, entry) in file.extenders.iter().enumerate() {
            extenders.push(Extender::new(entry).with_context(|| format!("extenders[{index}]"))?);
        }
        let binders = extenders.iter().filter(|extender| extender.binds()).count();
        ensure!(binders <= 1, "extenders: only one may have a bindVerb");

        let mut profiles = Vec::new();
        for index in 0..file.profiles.len() {
            let profile = file.profile(index, &profiles);
            let mut profile = profile.with_context(|| format!("profiles[{index}]"))?;
            let ignored = extenders.iter().flat_map(Extender::ignored_resources);
            profile.arguments.plugins.fit.ignored_resources.extend(ignored);
            profiles.push(profile);
        }

        Ok(Self { profiles, extenders, backoff: file.backoff()? })
    }
}

impl File {
    fn parse(text: &str) -> Result<Self> {
        let mut documents = yaml_documents(text.as_bytes()).map_err(|error| anyhow!(error))?;
        let [document] = documents.as_mut_slice() else {
            bail!("expected one YAML document, found {}", documents.len());
        };
        // A key without a value, such as `enabled:` above entries that are commented out, counts as absent.
        remove_nulls(document);

        let unused: Vec<_> =
            PROCESS_FIELDS.into_iter().filter(|field| document.get(*field).is_some()).collect();
        ensure!(
            unused.is_empty(),
            "remove {}: no effect, because the scheduler runs inside the leading master",
            unused.join(", ")
        );

        let file = Self::deserialize(&*document)?;
        ensure!(file.api_version == API_VERSION, "apiVersion must be {API_VERSION}");
        ensure!(file.kind == KIND, "kind must be {KIND}");
        Ok(file)
    }

    fn backoff(&self) -> Result<Backoff> {
        let seconds = |seconds: u32| Duration::from_secs(seconds.into());
        let base = self.pod_initial_backoff_seconds.map_or(POD_BACKOFF.base, seconds);
        let max = self.pod_max_backoff_seconds.map_or(POD_BACKOFF.max, seconds);
        ensure!(
            !base.is_zero() && base <= max,
            "podInitialBackoffSeconds must be between 1 and podMaxBackoffSeconds"
        );
        Ok(Backoff { base, max, ..POD_BACKOFF })
    }

    fn profile(&self, index: usize, earlier: &[ProfileConfig]) -> Result<ProfileConfig> {
        let entry = ProfileEntry::deserialize(&self.profiles[index])?;
        let name = match entry.scheduler_name {
            Some(name) if !name.is_empty() => name,
            None if self.profiles.len() == 1 => DEFAULT_NAME.to_owned(),
            _ => bail!("schedulerName is required"),
        };
        ensure!(earlier.iter().all(|it| it.name != name), "schedulerName {name:?} is used twice");

        let changed_plugins = plugin_sets::resolve(&entry.plugins).context("plugins")?;

        let mut arguments = Arguments::default();
        for (at, ArgumentsEntry { name, args }) in entry.plugin_config.iter().enumerate() {
            let is_first = entry.plugin_config[..at].iter().all(|other| other.name != *name);
            ensure!(is_first, "pluginConfig: {name} is listed twice");
            let is_off = changed_plugins.get(name.as_str()).is_some_and(|it| it.is_off());
            ensure!(!is_off, "pluginConfig: remove {name}, which is disabled");
            arguments.set(name, args.clone()).with_context(|| format!("pluginConfig: {name}"))?;
        }

        // The index of the running pods' affinity terms is shared.
        let weight = arguments.plugins.pod_affinity.hard_pod_affinity_weight;
        let mut others = earlier.iter().map(|other| &other.arguments.plugins.pod_affinity);
        ensure!(
            others.all(|other| other.hard_pod_affinity_weight == weight),
            "hardPodAffinityWeight must be the same in all profiles"
        );

        let percentage =
            entry.percentage_of_nodes_to_score.unwrap_or(self.percentage_of_nodes_to_score);
        ensure!(percentage <= 100, "percentageOfNodesToScore must be at most 100");

        let preempts = changed_plugins.get("DefaultPreemption").is_none_or(|it| it.is_active);
        let devices_weight = changed_plugins.get("DynamicResources").and_then(|it| it.weight);
        let prefers_nodes = arguments.plugins.node_affinity.has_added_preferences();
        let cycle = CycleSettings {
            profile: index,
            nodes_percentage: if prefers_nodes && percentage == 0 { 100 } else { percentage },
            preemption: preempts.then_some(arguments.preemption),
            devices_weight: devices_weight.unwrap_or(CycleSettings::default().devices_weight),
        };

        // The name becomes a label of metrics, which live as long as the process.
        Ok(ProfileConfig { name: name.leak(), changed_plugins, arguments, cycle })
    }
}
