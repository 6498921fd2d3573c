//! Recording and alerting rules in Prometheus' format. They run on the leader.
//!
//! - [`sources`] watches PrometheusRules and ConfigMaps, which [`loader`] reads into [`definition`]s.
//! - [`group`] runs one group at its interval. [`step`] evaluates a rule, with [`alerts`], [`template`] and
//!   [`isolation`].
//! - Each group publishes its state in [`status`]. From there [`delivery`] sends alerts to programs and
//!   [`notify`] to people, unless [`silences`] cover them. [`saved_alerts`] keeps them for the next leader.
//! - [`silence_review`] checks a silence before a client stores it.

mod alerts;
mod answer;
mod definition;
mod deleted;
mod delivery;
mod error;
mod group;
mod isolation;
mod loader;
mod notify;
mod options;
mod receiver;
mod saved_alerts;
mod silence_review;
mod silences;
mod sources;
mod status;
mod step;
mod template;
mod template_functions;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::group::Group;
use self::notify::{Courier, Network, Notices};
pub(crate) use self::notify::{receiver_states, test_receivers};
pub(crate) use self::options::RuleOptions;
pub(crate) use self::silence_review::review_silence;
use self::silences::Silences;
use self::sources::Sources;
use self::status::Reports;
pub(crate) use self::status::RuleStatus;
use super::promql::{Query, Value};
use super::query_error::QueryError;
use super::scope::Scope;
use super::storage::Storage;
use crate::client::SharedClient;
use crate::model::alerting::{self, RECEIVER_LABEL, Silence};
use crate::model::finding::Diagnose;
use crate::reconcile::informer::CacheSync;
use crate::reconcile::{Informer, Informers};
use crate::stdx::budget::{MIB, Pool, Resource, Turns};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::{RESTART, Tasks};

/// The user that reads rules, reports their errors and saves alerts.
pub(crate) const USER: &str = "system:clusterd:rule-evaluator";

/// The number of trusted groups, and of untrusted ones, that may hold prefetched samples at a time.
const PREFETCHES_MAX: usize = 4;
/// The number of untrusted rules that are evaluated at a time. One namespace gets one of these turns.
const UNTRUSTED_TURNS: usize = 2;
/// The memory for the alerts and recorded series of all namespaces that are not trusted, and of one.
const RESULT_BYTES_TOTAL: usize = 128 * MIB;
const RESULT_BYTES_SHARE: usize = 32 * MIB;

/// The result of a query at one time.
#[derive(Debug, PartialEq)]
pub(crate) struct InstantResult {
    pub(crate) value: Value,
    /// Whether some nodes are missing from it.
    pub(crate) is_partial: bool,
}

/// Runs queries over all nodes.
#[async_trait]
pub(crate) trait Querier: Send + Sync + 'static {
    /// Evaluates a query at one time.
    async fn instant(
        &self,
        query: Arc<Query>,
        time: i64,
        scope: &Scope,
    ) -> Result<InstantResult, QueryError>;

    /// Fetches the samples of several queries together, and returns a querier that evaluates them at this
    /// time and in this scope. With `None`, each query fetches its own.
    async fn prefetch(
        &self,
        _queries: Vec<Arc<Query>>,
        _time: i64,
        _scope: &Scope,
    ) -> Option<Arc<dyn Querier>> {
        None
    }
}

#[derive(Clone)]
pub(crate) struct RuleContext {
    pub(crate) querier: Arc<dyn Querier>,
    /// This master's storage, which gets the results.
    pub(crate) storage: Storage,
    /// The namespaces whose rules see the series of all namespaces.
    pub(crate) trusted_namespaces: Vec<String>,
    pub(crate) informers: Informers,
    /// A client for [`USER`].
    pub(crate) client: SharedClient,
    pub(crate) clock: SharedClock,
    pub(crate) options: RuleOptions,
    pub(crate) diagnose: Arc<dyn Diagnose>,
    pub(crate) status: Arc<RuleStatus>,
}

/// What the groups and receivers of one leader share.
struct Shared {
    context: RuleContext,
    reports: Arc<Reports>,
    receivers: Informer<Secret>,
    silences: Informer<ConfigMap>,
    notices: Notices,
    courier: Arc<dyn Courier>,
    stop: CancellationToken,
    /// Trusted rules have their own turns, so that no namespace can delay the cluster's alerts.
    trusted: Lane,
    untrusted: Lane,
    results: Pool,
}

struct Lane {
    evaluations: Turns,
    /// Limits the groups that hold prefetched samples.
    prefetches: Turns,
}

impl Lane {
    fn new(evaluations: usize) -> Self {
        Self { evaluations: Turns::new(evaluations), prefetches: Turns::new(PREFETCHES_MAX) }
    }
}

impl Shared {
    /// Returns the time in Unix milliseconds.
    fn now(&self) -> i64 {
        self.context.clock.now().as_millisecond()
    }

    fn silences(&self) -> Silences {
        Silences::read(&self.silences, self.context.clock.now())
    }
}

/// Evaluates rules and delivers alerts until `tasks` stop.
pub(crate) fn start(context: RuleContext, tasks: &Tasks) {
    let courier = Arc::new(Network(context.informers.clone()));
    start_with_courier(context, courier, tasks);
}

fn start_with_courier(context: RuleContext, courier: Arc<dyn Courier>, tasks: &Tasks) {
    let sources = Sources::start(&context, tasks);
    let client = &context.client;
    let silences = Informer::start(tasks, client.clone(), "", &Silence::selector(), "");
    let receivers = if context.options.is_rehearsal {
        Informer::detached()
    } else {
        Informer::start(tasks, client.clone(), alerting::NAMESPACE, RECEIVER_LABEL, "")
    };

    let notices = Notices::new(&context, tasks);
    let stop = tasks.stop_token();
    tasks.spawn_loop("rules", RESTART, move || {
        let shared = Shared {
            context: context.clone(),
            reports: Arc::new(Reports::new(&context.options)),
            receivers: receivers.clone(),
            silences: silences.clone(),
            notices: notices.clone(),
            courier: courier.clone(),
            stop: stop.clone(),
            trusted: Lane::new(1),
            untrusted: Lane::new(UNTRUSTED_TURNS),
            results: Pool::new(
                Resource::Bytes("memory for the results of rules"),
                RESULT_BYTES_TOTAL,
                RESULT_BYTES_SHARE,
            ),
        };
        run(Arc::new(shared), sources.clone())
    });
}

async fn run(shared: Arc<Shared>, mut sources: Sources) -> anyhow::Result<()> {
    let mut saved = saved_alerts::load(&shared.context.client, shared.now()).await?;
    let mut saver = std::pin::pin!(saved_alerts::keep_saved(&shared, saved.clone()));

    let receivers = shared.context.options.receivers().into_iter();
    let deliveries = join_all(receivers.map(|receiver| delivery::run(&shared, receiver)));
    let mut deliveries = std::pin::pin!(async {
        // If the silences cannot be listed, too many messages are better than none.
        let _ = tokio::time::timeout(sources::SYNC_TIMEOUT, shared.silences.synced()).await;
        tokio::join!(deliveries, notify::run(&shared), silences::remove_ended(&shared));
    });

    let mut running = FuturesUnordered::new();
    let mut updates = BTreeMap::new();
    sources.synced().await;
    loop {
        let definitions = sources.load().await?;
        updates.retain(|key, _| definitions.contains_key(key));
        shared.reports.retain(|key| definitions.contains_key(key));

        for (key, definition) in definitions {
            let update = updates.entry(key).or_insert_with_key(|key| {
                let (update, updated) = watch::channel(definition.clone());
                let restored = saved.take_group(key);
                running.push(Group::new(shared.clone(), definition.clone(), restored).run(updated));
                update
            });
            update.send_if_modified(|old| !Arc::ptr_eq(&std::mem::replace(old, definition), old));
        }

        shared.context.status.publish(&shared);

        let mut changed = std::pin::pin!(sources.changed());
        loop {
            tokio::select! {
                () = &mut changed => break,
                Some(()) = running.next() => {}
                () = &mut saver => {}
                () = &mut deliveries => {}
            }
        }
    }
}
