//! The commonly used series of kube-state-metrics, computed from the leader's informers.
//!
//! Each kind has a [`Kind`] table. Labels and annotations of objects are not exported, which is also
//! kube-state-metrics' default. The series are limited in number, and rendered in parts ([`partition`]).

mod batch;
mod cluster;
mod kind;
mod partition;
mod pods;
mod storage;
#[cfg(test)]
mod tests;
mod workloads;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::{Namespace, Node};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::kind::{Kind, Objects, Priority, Snapshot, write_families};
use self::partition::{Members, Partition};
use super::scrape::{Exposition, LocalTarget, Part, Scraper};
use super::storage::Labels;
use crate::model::{cluster_time_zone, host_reachability};
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{CachedPod, Informer, Informers, Object};
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

const JOB: &str = "kube-state-metrics";
/// The shortest time between two scrapes that hosts cause.
const EXTRA_SCRAPE_PAUSE: Duration = Duration::from_secs(15);

/// The informer of one kind, and a function that lists its objects.
type KindCache = (Arc<dyn CacheSync>, Box<dyn Fn() -> Box<dyn Objects> + Send + Sync>);

struct Collector {
    /// The informers of all reported kinds. The controllers use the same ones.
    caches: Vec<KindCache>,
    partition: Mutex<Partition>,
}

/// Returns the target with the state of the cluster's objects. Its labels do not name the master, so that
/// its series continue under the next leader.
pub(super) fn target(informers: &Informers, series_max: usize) -> LocalTarget {
    let caches = vec![
        watch_pods(informers),
        watch(informers, &workloads::DEPLOYMENTS, |_| Priority::Normal),
        watch(informers, &workloads::REPLICA_SETS, |_| Priority::Low),
        watch(informers, &workloads::STATEFUL_SETS, |_| Priority::Normal),
        watch(informers, &workloads::DAEMON_SETS, |_| Priority::Normal),
        watch(informers, &workloads::AUTOSCALERS, |_| Priority::Normal),
        watch(informers, &workloads::DISRUPTION_BUDGETS, |_| Priority::Normal),
        watch(informers, &batch::JOBS, |_| Priority::Normal),
        watch_cron_jobs(informers),
        watch(informers, &cluster::NODES, |_| Priority::Node),
        watch(informers, &cluster::NAMESPACES, |_| Priority::Normal),
        watch(informers, &cluster::QUOTAS, |_| Priority::Normal),
        watch(informers, &cluster::SERVICES, |_| Priority::Normal),
        watch(informers, &storage::VOLUMES, |_| Priority::Normal),
        watch(informers, &storage::CLAIMS, |_| Priority::Normal),
    ];

    let collector =
        Arc::new(Collector { caches, partition: Mutex::new(Partition::new(series_max)) });
    let labels = Labels::from_iter([("job", JOB), ("instance", JOB)]);
    LocalTarget { labels, collect: Arc::new(move || collector.clone().collect().boxed()) }
}

/// Scrapes the target when a host becomes unreachable or reachable, so that its alert waits only for the
/// next evaluation of the rules.
pub(super) fn scrape_on_host_changes(informers: &Informers, scraper: &Scraper, tasks: &Tasks) {
    let nodes = informers.of::<Node>();
    let scraper = scraper.clone();
    tasks.spawn_loop("scrape on host changes", RESTART, move || {
        follow_hosts(nodes.clone(), scraper.clone())
    });
}

async fn follow_hosts(nodes: Informer<Node>, scraper: Scraper) -> anyhow::Result<()> {
    let changed = Arc::new(Notify::new());
    let sender = changed.clone();
    let _subscription = nodes.subscribe_to_changes(move |event| {
        if host_reachability::has_changed(event) {
            sender.notify_one();
        }
    });

    loop {
        changed.notified().await;
        scraper.scrape_local_now(JOB);
        tokio::time::sleep(EXTRA_SCRAPE_PAUSE).await;
    }
}

fn watch<T: Object>(
    informers: &Informers,
    kind: &'static Kind<T>,
    priority: fn(&T) -> Priority,
) -> KindCache {
    let informer = informers.of::<T>();
    let cache = Arc::new(informer.clone());
    let list = move || -> Box<dyn Objects> {
        Box::new(Snapshot { kind, priority, objects: informer.list("") })
    };
    (cache, Box::new(list))
}

fn watch_pods(informers: &Informers) -> KindCache {
    let informer = informers.of::<CachedPod>();
    let cache = Arc::new(informer.clone());
    let list = move || -> Box<dyn Objects> { Box::new(pods::PodSnapshot(informer.list(""))) };
    (cache, Box::new(list))
}

/// Reports a CronJob without `spec.timeZone` with the cluster's zone, in which its next run is due.
fn watch_cron_jobs(informers: &Informers) -> KindCache {
    let informer = informers.of::<CronJob>();
    let namespaces = informers.of::<Namespace>();
    let cache = Arc::new(informer.clone());

    let list = move || -> Box<dyn Objects> {
        let cluster_zone = cluster_time_zone::current(&namespaces);
        let mut objects = informer.list("");
        for cron in objects.iter_mut().filter(|cron| cron.spec.time_zone.is_none()) {
            *cron = Arc::new(batch::reported_in_zone(cron, &cluster_zone));
        }
        Box::new(Snapshot { kind: &batch::CRON_JOBS, priority: |_| Priority::Normal, objects })
    };
    (cache, Box::new(list))
}

impl Collector {
    /// Waits for the informers first, so that objects do not seem to be deleted after a start.
    async fn collect(self: Arc<Self>) -> anyhow::Result<Exposition> {
        for (informer, _) in &self.caches {
            informer.synced().await;
        }

        let render = move || {
            let kinds = self.caches.iter().map(|(_, list)| list()).collect();
            expose(kinds, &mut self.partition.lock())
        };
        Ok(spawn_blocking(render).await?)
    }
}

fn expose(kinds: Arc<[Box<dyn Objects>]>, partition: &mut Partition) -> Exposition {
    let mut parts = partition.divide(&kinds);

    let help = "Number of objects without series, because of --monitoring-max-series.";
    let mut omitted = ScrapeTimeFamily::new("clusterd_state_metrics_omitted_objects", help);
    for (kind, objects) in kinds.iter().enumerate() {
        let reported: usize = parts.iter().map(|members| members[kind].len()).sum();
        omitted.add_sample(&[("kind", objects.kind())], (objects.count() - reported) as f64);
    }

    let mut text = render_part(&kinds, &parts.remove(0));
    omitted.write(&mut text);

    let defer = |members: Members| -> Part {
        let kinds = kinds.clone();
        Box::new(move || render_part(&kinds, &members))
    };
    Exposition { further_parts: parts.into_iter().map(defer).collect(), ..Exposition::from(text) }
}

fn render_part(kinds: &[Box<dyn Objects>], members: &[Vec<usize>]) -> String {
    let mut out = String::new();
    for (objects, positions) in kinds.iter().zip(members) {
        write_families(&**objects, positions, &mut out);
    }
    out
}
