//! Watches the objects that hold rules: PrometheusRules and labelled ConfigMaps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::RuleContext;
use super::definition::GroupDefinition;
use super::loader::{Loader, Settings};
use crate::observability::monitoring::scrape::custom::PrometheusRule;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{EventType, Informer, Recorder};
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::blocking::spawn_blocking;

const CONFIG_MAP_SELECTOR: &str = "clusterd.io/rules=true";
/// The built-in alerts start without the objects' rules if those cannot be listed for this long.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// The wait after a change, which joins a burst of changes into one reload.
const RELOAD_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(super) struct Sources {
    config_maps: Informer<ConfigMap>,
    prometheus_rules: Informer<PrometheusRule>,
    changed: Arc<Notify>,
    _subscriptions: Arc<[Subscription; 2]>,
    recorder: Recorder,
    loader: Arc<Mutex<Loader>>,
    /// When the loader wants to run again, even if nothing changes.
    reload_after: Option<Duration>,
}

impl Sources {
    pub(super) fn start(context: &RuleContext, tasks: &Tasks) -> Self {
        let client = &context.client;
        let config_maps =
            Informer::<ConfigMap>::start(tasks, client.clone(), "", CONFIG_MAP_SELECTOR, "");
        let prometheus_rules = watch_when_defined::<PrometheusRule>(client.clone(), tasks);

        let changed = Arc::new(Notify::new());
        let for_config_map = changed.clone();
        let for_rule = changed.clone();
        let subscriptions = [
            config_maps.subscribe(move |_| for_config_map.notify_one()),
            prometheus_rules.subscribe(move |_| for_rule.notify_one()),
        ];

        let settings = Settings {
            trusted_namespaces: context.trusted_namespaces.clone(),
            disabled_alerts: context.options.disable_default_alerts.clone(),
            default_interval: context.options.rule_evaluation_interval.as_millis() as i64,
        };
        let clock = context.clock.clone();

        Self {
            config_maps,
            prometheus_rules,
            changed,
            _subscriptions: Arc::new(subscriptions),
            recorder: Recorder::new(client.clone(), clock, tasks, "rule-evaluator", ""),
            loader: Arc::new(Mutex::new(Loader::new(settings))),
            reload_after: None,
        }
    }

    pub(super) async fn synced(&self) {
        let both =
            async { tokio::join!(self.config_maps.synced(), self.prometheus_rules.synced()) };
        if tokio::time::timeout(SYNC_TIMEOUT, both).await.is_err() {
            tracing::warn!(
                "cannot list PrometheusRules or ConfigMaps; their rules will start later"
            );
        }
    }

    pub(super) async fn changed(&self) {
        match self.reload_after {
            Some(delay) => _ = tokio::time::timeout(delay, self.changed.notified()).await,
            None => self.changed.notified().await,
        }
        tokio::time::sleep(RELOAD_DELAY).await;
    }

    /// Returns all groups by key. A group whose object is unchanged keeps its `Arc`.
    pub(super) async fn load(&mut self) -> anyhow::Result<BTreeMap<String, Arc<GroupDefinition>>> {
        let loader = self.loader.clone();
        let config_maps = self.config_maps.list("");
        let rules = self.prometheus_rules.list("");
        let loaded = spawn_blocking(move || loader.lock().load(&rules, &config_maps)).await?;

        for problem in loaded.problems {
            self.recorder.event(
                &problem.object,
                EventType::Warning,
                "InvalidRules",
                problem.message,
            );
        }
        self.reload_after = loaded.reload_after;

        Ok(loaded.groups.into_iter().map(|group| (group.key(), group)).collect())
    }
}
