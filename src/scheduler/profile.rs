//! Profiles: the plugins for each scheduler name. All profiles share the queue and the cache.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::class::EquivalenceClass;
use super::cluster::Cluster;
use super::cluster::table::NodeRow;
use super::config::{DEFAULT_NAME, PluginUse, ProfileConfig};
use super::cycle::Rules;
use super::framework::{
    ClusterEvent, EventKind, FilterFailure, Normalization, Plugin, PreFilterState,
};
use super::plugins;
use super::pod::PodInfo;
use super::volumes::VolumePluginState;
use crate::reconcile::Recorder;

pub(super) struct Profile {
    pub(super) config: ProfileConfig,
    pub(super) plugins: Vec<Box<dyn Plugin>>,
    /// Its events have the profile's name as their source.
    pub(super) recorder: Recorder,
}

impl Profile {
    pub(super) fn new(
        config: &ProfileConfig,
        volumes: &Arc<VolumePluginState>,
        recorder: Recorder,
    ) -> Self {
        // The first filter that fails gives a node's reason, so the volumes have upstream's place.
        let mut built_in = plugins::with_arguments(config.arguments.plugins.clone());
        let spread = built_in.iter().position(|plugin| plugin.name() == "PodTopologySpread");
        let later = built_in.split_off(spread.unwrap_or(built_in.len()));
        built_in.extend(volumes.plugins(&config.arguments.volume_scores));
        built_in.extend(later);

        let mut plugins: Vec<Box<dyn Plugin>> = Vec::new();
        for plugin in built_in {
            match config.changed_plugins.get(plugin.name()) {
                Some(&usage) => plugins.push(Box::new(ChangedPlugin { plugin, usage })),
                None => plugins.push(plugin),
            }
        }
        Self { config: config.clone(), plugins, recorder }
    }

    pub(super) fn rules(&self) -> Rules<'_> {
        Rules { settings: self.config.cycle, ..Rules::new(&self.plugins) }
    }

    pub(super) fn is_gated(&self, pod: &PodInfo) -> bool {
        self.plugins.iter().any(|plugin| plugin.pre_enqueue(pod).is_some())
    }
}

/// At least one profile.
pub(super) struct Profiles(pub(super) Vec<Profile>);

impl Profiles {
    /// Returns `None` for a pod of another scheduler.
    pub(super) fn find(&self, pod: &Pod) -> Option<&Profile> {
        let name = pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref());
        self.0.iter().find(|profile| profile.config.name == name.unwrap_or(DEFAULT_NAME))
    }

    /// The profile of a pod from the queue, which takes no pod without one.
    pub(super) fn of(&self, pod: &PodInfo) -> &Profile {
        self.find(&pod.pod).unwrap_or(&self.0[0])
    }
}

/// A plugin with another weight, or without its filter.
struct ChangedPlugin {
    plugin: Box<dyn Plugin>,
    usage: PluginUse,
}

impl Plugin for ChangedPlugin {
    fn name(&self) -> &'static str {
        self.plugin.name()
    }

    fn pre_enqueue(&self, pod: &PodInfo) -> Option<String> {
        if self.usage.is_active { self.plugin.pre_enqueue(pod) } else { None }
    }

    fn filter(&self, pod: &PodInfo, node: &NodeRow<'_>) -> Result<(), FilterFailure> {
        if self.usage.is_active { self.plugin.filter(pod, node) } else { Ok(()) }
    }

    fn weight(&self) -> i64 {
        self.usage.weight.unwrap_or_else(|| self.plugin.weight())
    }

    fn score(&self, pod: &PodInfo, node: &NodeRow<'_>) -> i64 {
        self.plugin.score(pod, node)
    }

    fn scale(&self) -> Normalization {
        self.plugin.scale()
    }

    fn span(
        &self,
        pod: &PodInfo,
        cluster: &mut Cluster,
        class: &EquivalenceClass,
    ) -> Option<Box<dyn PreFilterState>> {
        if self.usage.is_active { self.plugin.span(pod, cluster, class) } else { None }
    }

    fn rank(
        &self,
        pod: &PodInfo,
        cluster: &mut Cluster,
        class: &EquivalenceClass,
        rows: &[usize],
    ) -> Option<Vec<i64>> {
        self.plugin.rank(pod, cluster, class, rows)
    }

    fn wakes_on(&self) -> &'static [EventKind] {
        self.plugin.wakes_on()
    }

    fn helps(&self, pod: &PodInfo, event: &ClusterEvent<'_>, cluster: &Cluster) -> bool {
        self.plugin.helps(pod, event, cluster)
    }
}
