//! Built-in monitoring: scraping, local storage, PromQL, rules and the Prometheus HTTP API.
//!
//! Each node scrapes its own pods and its own process into its own storage. Nothing goes through Raft. For a
//! query, a master selects samples from all nodes and evaluates the expression itself. The leader also
//! evaluates the rules and produces the series about API objects, and stores both locally.
//!
//! | module | purpose |
//! |---|---|
//! | [`scrape`] | finds targets, fetches them and relabels their samples |
//! | [`state_metrics`] | the series of kube-state-metrics |
//! | [`storage`] | the node's samples on disk, and their retention |
//! | [`remote_write`] | sends each node's samples to a receiver |
//! | [`promql`] | the query engine |
//! | [`api`] | the Prometheus HTTP API on the masters, and its requests to the nodes |
//! | [`metrics_api`] | custom and external metrics for autoscalers, unless an adapter's APIService exists |
//! | [`rules`] | recording and alerting rules, silences, and messages by webhook, chat and mail |
//! | [`scope`], [`compiler`], [`deadline`], [`refusal`] | what a tenant may read and spend |
//! | [`options`] | the flags |
//!
//! A master learns the caller's namespaces from `interfaces::service`, and reaches the nodes through
//! `interfaces::fan_out`. The `telemetry` modules of `roles` do the wiring.

pub(crate) mod api;
mod compiler;
mod deadline;
pub(crate) mod metrics_api;
pub(crate) mod options;
pub(crate) mod promql;
mod query_error;
mod refusal;
pub(crate) mod remote_write;
pub(crate) mod rules;
mod scope;
pub(crate) mod scrape;
mod size;
mod state_metrics;
pub(crate) mod storage;

use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use k8s_openapi::api::core::v1::Pod;

use self::api::{ClusterQuerier, NodeQueries};
use self::options::{MonitoringOptions, ServerMonitoringOptions};
use self::remote_write::RemoteWriter;
use self::rules::{RuleContext, RuleStatus};
use self::scrape::{LocalTarget, ScrapeConfig, Scraper};
use self::storage::{Labels, Storage, StorageConfig};
use crate::client::SharedClient;
use crate::interfaces::fan_out::NodeService;
use crate::model::finding::Diagnose;
use crate::reconcile::{Informer, Informers};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;

/// The subdirectory of the data directory that holds the samples.
const DIRECTORY: &str = "monitoring";

/// What monitoring needs on a server or an agent.
#[derive(Clone)]
pub(crate) struct NodeContext {
    pub node_name: String,
    pub data_dir: PathBuf,
    pub options: MonitoringOptions,
    pub informers: Informers,
    pub clock: SharedClock,
}

/// What monitoring needs on the leader.
pub(crate) struct LeaderContext<'a> {
    pub options: &'a ServerMonitoringOptions,
    pub querier: &'a ClusterQuerier,
    pub diagnose: Arc<dyn Diagnose>,
    /// Creates a client that acts as the named user.
    pub client_for: &'a (dyn Fn(&str) -> SharedClient + Sync),
}

/// The storage and the scraper of this process.
#[derive(Clone)]
pub(crate) struct Monitoring {
    context: NodeContext,
    config: ScrapeConfig,
    storage: Storage,
    scraper: Scraper,
    rules: Arc<RuleStatus>,
}

impl Monitoring {
    /// Starts the storage, which is opened in the background, and a scraper without targets.
    pub(crate) fn start(
        context: NodeContext,
        trusted_namespaces: Vec<String>,
        tasks: &Tasks,
    ) -> Self {
        let options = &context.options;
        let limits = StorageConfig {
            dir: context.data_dir.join(DIRECTORY),
            retention: options.monitoring_retention,
            max_bytes: options.monitoring_max_size,
            max_series: options.monitoring_max_series,
            trusted_namespaces: trusted_namespaces.clone(),
        };
        let storage = Storage::start(limits, context.clock.clone(), tasks);

        let dir = context.data_dir.join(DIRECTORY);
        let remote_writer = RemoteWriter::start(&options.remote_write, &dir, tasks);
        if let Some(writer) = &remote_writer {
            storage.set_observer(writer.clone());
        }

        let config = ScrapeConfig {
            interval: options.monitoring_scrape_interval,
            sample_limit: options.monitoring_sample_limit,
            trusted_namespaces,
        };
        let scrape_context = scrape::NodeContext {
            node_name: context.node_name.clone(),
            informers: context.informers.clone(),
            clock: context.clock.clone(),
            storage: storage.clone(),
            config: config.clone(),
        };
        let scraper = Scraper::new(scrape_context, tasks);

        let this = Self { context, config, storage, scraper, rules: Arc::default() };
        if let Some(writer) = remote_writer {
            this.add_job("clusterd-remote-write", move |out| writer.write_metrics(out), tasks);
        }
        this
    }

    /// Scrapes what `write` appends until `tasks` stop. It must not block.
    pub(crate) fn add_job(
        &self,
        job: &str,
        write: impl Fn(&mut String) + Send + Sync + 'static,
        tasks: &Tasks,
    ) {
        let node = self.context.node_name.as_str();
        let labels = Labels::from_iter([("job", job), ("instance", node), ("node", node)]);
        let collect = move || {
            let mut text = String::new();
            write(&mut text);
            std::future::ready(anyhow::Ok(text.into())).boxed()
        };
        self.scraper.add_local(LocalTarget { labels, collect: Arc::new(collect) }, tasks);
    }

    /// Returns the service that answers the masters' requests for this node's data.
    pub(crate) fn node_service(&self) -> Arc<dyn NodeService> {
        Arc::new(NodeQueries::new(self.storage.clone(), self.scraper.clone(), self.rules.clone()))
    }

    /// Scrapes components of this process until `tasks` stop.
    pub(crate) fn add_targets(&self, targets: Vec<LocalTarget>, tasks: &Tasks) {
        targets.into_iter().for_each(|target| self.scraper.add_local(target, tasks));
    }

    /// Scrapes those of the node's `pods` that annotations or monitors select.
    pub(crate) fn discover_pods(&self, pods: Informer<Pod>, tasks: &Tasks) {
        self.scraper.discover_pods(pods, tasks);
    }

    /// Starts the parts that run only on the leader.
    pub(crate) fn start_leader(&self, leader: &LeaderContext<'_>, tasks: &Tasks) {
        let NodeContext { informers, clock, options, .. } = &self.context;

        // The other half is left to the leader's own pods.
        let series_max = options.monitoring_max_series / 2;
        self.scraper.add_local(state_metrics::target(informers, series_max), tasks);
        state_metrics::scrape_on_host_changes(informers, &self.scraper, tasks);

        let monitors = scrape::LeaderContext {
            informers: informers.clone(),
            client: (leader.client_for)(scrape::USER),
            clock: clock.clone(),
            config: self.config.clone(),
        };
        scrape::start_leader(monitors, tasks);

        let rules = RuleContext {
            querier: Arc::new(leader.querier.for_controllers()),
            storage: self.storage.clone(),
            trusted_namespaces: self.config.trusted_namespaces.clone(),
            informers: informers.clone(),
            client: (leader.client_for)(rules::USER),
            clock: clock.clone(),
            options: leader.options.rules.clone(),
            diagnose: leader.diagnose.clone(),
            status: self.rules.clone(),
        };
        rules::start(rules, tasks);
    }
}
