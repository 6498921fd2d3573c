//! Scrapes the node's own process and its pods into the node's storage.
//!
//! [`pods`] follows the API, and [`discovery`] turns what it finds into targets. Each [`target`] has a loop
//! that requests its metrics ([`fetch`]) and stores them ([`ingest`]), within the [`budgets`] of its
//! namespace. [`leader`] reports the problems of monitors.

mod budgets;
mod credentials;
pub(crate) mod custom;
mod discovery;
mod duration;
mod exposition;
mod fetch;
mod ingest;
mod ingress_counters;
mod leader;
mod meta_labels;
mod monitor;
mod monitors;
mod pods;
mod relabel;
mod target;
mod target_list;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use self::budgets::Account;
pub(crate) use self::duration::parse_duration;
pub(crate) use self::exposition::MetricMetadata;
use self::ingest::IngestRules;
pub(crate) use self::ingest::{Exposition, Part};
pub(crate) use self::ingress_counters::INGRESS_JOB;
pub(crate) use self::leader::{LeaderContext, USER, start_leader};
pub(crate) use self::target::{Collect, TargetStatus};
use self::target::{Source, Target, TargetSpec};
use super::storage::{Labels, NAMESPACE, Storage, Visibility};
use crate::reconcile::{Informer, Informers};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

const INTERVAL_MIN: Duration = Duration::from_secs(1);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// A slow target with a large response delays others of its namespace for at most this long.
const TIMEOUT_MAX: Duration = Duration::from_secs(120);
/// Changes of objects within this time are handled together.
const BATCH_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub(crate) struct ScrapeConfig {
    /// The interval of targets that do not set their own.
    pub(crate) interval: Duration,
    /// The most samples in one scrape of a pod.
    pub(crate) sample_limit: usize,
    /// The namespaces whose monitors may select other namespaces and set the `namespace` label.
    pub(crate) trusted_namespaces: Vec<String>,
}

impl ScrapeConfig {
    fn trusts(&self, namespace: &str) -> bool {
        self.trusted_namespaces.iter().any(|trusted| trusted == namespace)
    }
}

pub(crate) struct NodeContext {
    pub(crate) node_name: String,
    pub(crate) informers: Informers,
    pub(crate) clock: SharedClock,
    pub(crate) storage: Storage,
    pub(crate) config: ScrapeConfig,
}

/// Metrics that this process produces. Labels in the text replace `labels`, and timestamps are ignored.
pub(crate) struct LocalTarget {
    pub(crate) labels: Labels,
    pub(crate) collect: Collect,
}

/// A handle to the node's targets. Clones share them.
#[derive(Clone)]
pub(crate) struct Scraper {
    shared: Arc<Shared>,
}

struct Shared {
    context: NodeContext,
    targets: Mutex<Vec<Weak<Target>>>,
    local_account: Account,
}

impl Scraper {
    /// Creates a scraper whose only target is the storage's own metrics.
    pub(crate) fn new(context: NodeContext, tasks: &Tasks) -> Self {
        let storage = context.storage.clone();
        let node = context.node_name.as_str();
        let labels =
            Labels::from_iter([("job", "clusterd-monitoring"), ("instance", node), ("node", node)]);
        let collect: Collect = Arc::new(move || {
            let mut text = String::new();
            storage.write_metrics(&mut text);
            std::future::ready(Ok(text.into())).boxed()
        });

        let shared = Shared {
            context,
            targets: Mutex::default(),
            local_account: Account::for_local_targets(),
        };
        let scraper = Self { shared: Arc::new(shared) };
        scraper.add_local(LocalTarget { labels, collect }, tasks);
        scraper
    }

    /// Scrapes those of the node's `pods` that annotations or monitors select, until `tasks` stop.
    pub(crate) fn discover_pods(&self, pods: Informer<Pod>, tasks: &Tasks) {
        pods::start(&self.shared, pods, tasks);
    }

    /// Scrapes a target in this process until `tasks` stop. No limit on samples or series applies.
    pub(crate) fn add_local(&self, target: LocalTarget, tasks: &Tasks) {
        let interval = self.shared.context.config.interval;
        let is_ingress = target.labels.value("job") == INGRESS_JOB;
        let spec = TargetSpec {
            pool: target.labels.value("job").to_owned(),
            discovered_labels: target.labels.clone(),
            labels: target.labels,
            source: Source::Local(target.collect),
            interval,
            timeout: interval.max(TIMEOUT_DEFAULT),
            rules: Arc::new(IngestRules {
                honor_labels: true,
                is_ingress,
                ..IngestRules::default()
            }),
        };
        Target::start(&self.shared, &self.shared.local_account, spec, tasks);
    }

    /// Scrapes the targets of a job in this process now, without waiting for their interval.
    pub(crate) fn scrape_local_now(&self, job: &str) {
        for target in self.shared.targets.lock().iter().filter_map(Weak::upgrade) {
            let spec = target.spec();
            if spec.pool == job && matches!(spec.source, Source::Local(_)) {
                target.request_scrape();
            }
        }
    }

    fn visible_targets(&self, visibility: &Visibility) -> Vec<Arc<Target>> {
        let mut targets: Vec<_> =
            self.shared.targets.lock().iter().filter_map(Weak::upgrade).collect();
        targets.retain(|target| visibility.contains(target.spec().labels.value(NAMESPACE)));
        targets
    }

    pub(crate) fn targets(&self, visibility: &Visibility) -> Vec<TargetStatus> {
        self.visible_targets(visibility).iter().map(|target| target.status()).collect()
    }

    /// Returns the distinct metadata of the visible targets, for all metrics or for one.
    pub(crate) fn metadata(
        &self,
        visibility: &Visibility,
        metric: Option<&str>,
    ) -> Vec<MetricMetadata> {
        let texts: HashSet<Arc<str>> =
            self.visible_targets(visibility).iter().map(|it| it.comments()).collect();
        let all: BTreeSet<_> =
            texts.iter().flat_map(|text| exposition::parse_metadata(text, metric)).collect();
        all.into_iter().collect()
    }
}
