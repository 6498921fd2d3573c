//! The cluster's ServiceMonitors and PodMonitors, each validated once for each change.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;

use super::ScrapeConfig;
use super::custom::{PodMonitor, ServiceMonitor};
use super::monitor::{Monitor, MonitorKind};
use crate::client::SharedClient;
use crate::object::Value;
use crate::reconcile::change::reference_to;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Informer, Object};
use crate::stdx::tasks::Tasks;

/// One version of a monitor.
pub(super) struct ParsedMonitor {
    pub(super) reference: ObjectReference,
    pub(super) result: Result<Monitor, String>,
}

#[derive(Clone)]
pub(super) struct Monitors {
    for_services: Informer<ServiceMonitor>,
    for_pods: Informer<PodMonitor>,
    config: ScrapeConfig,
    by_uid: Arc<Mutex<BTreeMap<String, Arc<ParsedMonitor>>>>,
}

impl Monitors {
    pub(super) fn start(client: &SharedClient, config: ScrapeConfig, tasks: &Tasks) -> Self {
        let for_services = watch_when_defined(client.clone(), tasks);
        let for_pods = watch_when_defined(client.clone(), tasks);
        Self { for_services, for_pods, config, by_uid: Arc::default() }
    }

    pub(super) fn caches(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![Arc::new(self.for_services.clone()), Arc::new(self.for_pods.clone())]
    }

    pub(super) fn has_service_monitors(&self) -> bool {
        !self.for_services.is_empty()
    }

    /// Calls `handler` with the namespace of each monitor that exists or changes.
    pub(super) fn subscribe(&self, handler: Arc<dyn Fn(&str) + Send + Sync>) -> Vec<Subscription> {
        let for_pods = handler.clone();
        vec![
            self.for_services.subscribe(move |event| {
                event.newest().into_iter().for_each(|monitor| handler(monitor.namespace()));
            }),
            self.for_pods.subscribe(move |event| {
                event.newest().into_iter().for_each(|monitor| for_pods(monitor.namespace()));
            }),
        ]
    }

    /// Lists all monitors. It compiles the regular expressions of new ones, so it may take a while.
    pub(super) fn list(&self) -> Vec<Arc<ParsedMonitor>> {
        let mut by_uid = self.by_uid.lock();
        let mut earlier = std::mem::take(&mut *by_uid);
        let mut all = Vec::new();
        let mut add = |kind: MonitorKind, key, reference: ObjectReference, spec: &Value| {
            let uid = reference.uid.clone().unwrap_or_default();
            let parsed = earlier.remove(&uid).filter(|parsed| parsed.reference == reference);
            let parsed = parsed.unwrap_or_else(|| {
                let result = Monitor::new(kind, key, spec, &self.config);
                Arc::new(ParsedMonitor { reference, result })
            });
            by_uid.insert(uid, parsed.clone());
            all.push(parsed);
        };
        for monitor in self.for_services.list("") {
            add(MonitorKind::Service, monitor.key(), reference_to(&*monitor), &monitor.spec);
        }
        for monitor in self.for_pods.list("") {
            add(MonitorKind::Pod, monitor.key(), reference_to(&*monitor), &monitor.spec);
        }
        all
    }
}
