//! Keeps the set of running targets equal to what the node's pods, the Services and the monitors ask for.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Service};
use tokio::sync::Notify;

use super::discovery::{Discovery, has_scrape_annotation};
use super::monitor::Monitor;
use super::monitors::Monitors;
use super::target::{Target, TargetSpec};
use super::{BATCH_DELAY, Shared};
use crate::monitoring::storage::Labels;
use crate::reconcile::informer::Subscription;
use crate::reconcile::{Informer, Object};
use crate::stdx::tasks::{RESTART, Tasks};

/// The most targets that the pods of one namespace may have on a node.
const TARGETS_PER_NAMESPACE_MAX: usize = 1000;

/// A target's pool, labels and URL. A change of anything else does not restart it.
type TargetKey = (String, Labels, String);

struct Sources {
    pods: Informer<Pod>,
    services: Informer<Service>,
    monitors: Monitors,
    discovery: Discovery,
}

pub(super) fn start(shared: &Arc<Shared>, pods: Informer<Pod>, tasks: &Tasks) {
    let (informers, config) = (&shared.context.informers, &shared.context.config);
    let sources = Arc::new(Sources {
        pods,
        services: informers.of(),
        monitors: Monitors::start(&informers.client(), config.clone(), tasks),
        discovery: Discovery::new(config.clone()),
    });
    let (shared, parent) = (shared.clone(), tasks.clone());
    tasks.spawn_loop("scrape discovery", RESTART, move || {
        run(shared.clone(), sources.clone(), parent.child())
    });
}

async fn run(shared: Arc<Shared>, sources: Arc<Sources>, tasks: Tasks) -> anyhow::Result<()> {
    let _stop_on_drop = tasks.stop_token().drop_guard();
    let changed = Arc::new(Notify::new());
    let _subscriptions = sources.subscribe(&changed);
    let mut running: BTreeMap<TargetKey, Arc<Target>> = BTreeMap::new();
    loop {
        changed.notified().await;
        tokio::time::sleep(BATCH_DELAY).await;
        let current = sources.clone();
        let wanted = tokio::task::spawn_blocking(move || current.wanted_targets()).await?;
        let mut unwanted = std::mem::take(&mut running);
        for (key, spec) in wanted {
            let target = match unwanted.remove(&key) {
                Some(target) => {
                    target.update(spec);
                    target
                }
                None => Target::start(&shared, spec, &tasks),
            };
            running.insert(key, target);
        }
        unwanted.values().for_each(|target| target.remove());
    }
}

impl Sources {
    fn subscribe(&self, changed: &Arc<Notify>) -> Vec<Subscription> {
        let [for_monitor, for_pod, for_service] = [(); 3].map(|()| changed.clone());
        let monitors = self.monitors.clone();
        let mut all = self.monitors.subscribe(Arc::new(move |_: &str| for_monitor.notify_one()));
        all.push(self.pods.subscribe(move |_| for_pod.notify_one()));
        all.push(self.services.subscribe(move |event| {
            if monitors.has_service_monitors()
                || event.old_and_new().any(|service| has_scrape_annotation(&service.metadata))
            {
                for_service.notify_one();
            }
        }));
        all
    }

    fn wanted_targets(&self) -> BTreeMap<TargetKey, TargetSpec> {
        let parsed = self.monitors.list();
        let monitors: Vec<&Monitor> = parsed.iter().flat_map(|it| &it.result).collect();
        let mut wanted = BTreeMap::new();
        for pods in self.pods.list("").chunk_by(|a, b| a.namespace() == b.namespace()) {
            let namespace = pods[0].namespace();
            let mut services = self.services.list(namespace);
            services.retain(|service| {
                has_scrape_annotation(&service.metadata)
                    || monitors.iter().any(|monitor| monitor.selects(&service.metadata))
            });
            let mut targets =
                pods.iter().flat_map(|pod| self.discovery.targets(pod, &services, &monitors));
            for spec in targets.by_ref().take(TARGETS_PER_NAMESPACE_MAX) {
                wanted
                    .insert((spec.pool.clone(), spec.labels.clone(), spec.url().to_owned()), spec);
            }
            if targets.next().is_some() {
                tracing::warn!(
                    namespace,
                    "only the first {TARGETS_PER_NAMESPACE_MAX} targets of a namespace are scraped on a node"
                );
            }
        }
        wanted
    }
}
