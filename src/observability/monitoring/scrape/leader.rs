//! The leader's part of scraping. It reports the problems of monitors as events, and lets the nodes that
//! run a monitor's pods read the Secrets and ConfigMaps that it names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use parking_lot::Mutex;

use super::discovery::service_selects;
use super::monitor::{Monitor, MonitorKind};
use super::monitors::{Monitors, ParsedMonitor};
use super::{BATCH_DELAY, ScrapeConfig};
use crate::client::SharedClient;
use crate::model::grants::{node_subject, plan_binding, plan_role};
use crate::object::status::{Result, Status};
use crate::reconcile::change::Pass;
use crate::reconcile::errors::is_namespace_terminating;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{
    Action, CachedPod, Change, Controller, EventType, Executor, Informer, Informers, Object,
    ObjectKey, Queue, Recorder, driver,
};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::blocking::spawn_blocking;

/// The user of the controller.
pub(crate) const USER: &str = "system:serviceaccount:kube-system:clusterd-scrape";
/// The name of the Role and of the RoleBinding in each namespace.
const GRANT_NAME: &str = "clusterd:monitoring-credentials";

#[derive(Clone)]
pub(crate) struct LeaderContext {
    pub(crate) informers: Informers,
    /// A client that acts as [`USER`].
    pub(crate) client: SharedClient,
    pub(crate) clock: SharedClock,
    pub(crate) config: ScrapeConfig,
}

/// Starts the controller, which runs until `tasks` shut down.
pub(crate) fn start_leader(context: LeaderContext, tasks: &Tasks) {
    let LeaderContext { informers, client, clock, config } = context;
    let by_name = format!("metadata.name={GRANT_NAME}");
    let controller = MonitorController {
        monitors: Monitors::start(&client, config, tasks),
        pods: informers.of(),
        services: informers.of(),
        roles: informers.selected("", &by_name),
        bindings: informers.selected("", &by_name),
        reported: Arc::default(),
    };

    let recorder = Recorder::new(client.clone(), clock, tasks, "clusterd-scrape", "");
    driver::start(tasks, Arc::new(controller), Executor::new(client, informers, recorder));
}

/// Reconciles the monitors of one namespace at a time.
#[derive(Clone)]
struct MonitorController {
    monitors: Monitors,
    pods: Informer<CachedPod>,
    services: Informer<Service>,
    roles: Informer<Role>,
    bindings: Informer<RoleBinding>,
    /// For each namespace with monitors, the uid and message of the problems that have an event.
    reported: Arc<Mutex<BTreeMap<String, BTreeSet<(String, String)>>>>,
}

fn grant_key(namespace: &str) -> ObjectKey {
    ObjectKey::new(namespace, GRANT_NAME)
}

impl MonitorController {
    fn selected_services(&self, monitor: &Monitor) -> Vec<Arc<Service>> {
        let mut services = self.services.list(monitor.only_namespace());
        services.retain(|it| monitor.kind == MonitorKind::Service && monitor.selects(&it.metadata));
        services
    }

    fn nodes_with_targets(&self, monitor: &Monitor) -> Vec<String> {
        let services = self.selected_services(monitor);
        let mut pods = self.pods.list(monitor.only_namespace());
        pods.retain(|pod| match monitor.kind {
            MonitorKind::Pod => monitor.selects(&pod.metadata),
            MonitorKind::Service => services.iter().any(|service| service_selects(service, &**pod)),
        });
        pods.iter().map(|pod| pod.node_name.clone()).filter(|node| !node.is_empty()).collect()
    }

    fn problems(&self, parsed: &ParsedMonitor) -> Vec<(&'static str, String)> {
        let monitor = match &parsed.result {
            Ok(monitor) => monitor,
            Err(error) => {
                return vec![("InvalidConfiguration", format!("nothing is scraped: {error}"))];
            }
        };

        let mut messages = monitor.warnings.clone();
        for service in self.selected_services(monitor) {
            if service
                .spec
                .as_ref()
                .is_some_and(|spec| spec.selector.iter().flatten().next().is_none())
            {
                messages.push(format!(
                    "Service {} has no selector and is not scraped: only pods can be targets",
                    service.key()
                ));
            }
        }

        messages.into_iter().map(|message| ("UnsupportedConfiguration", message)).collect()
    }

    fn plan_events(&self, namespace: &str, monitors: &[Arc<ParsedMonitor>]) -> Vec<Change> {
        let earlier = self.reported.lock().get(namespace).cloned().unwrap_or_default();
        let mut current = BTreeSet::new();
        let mut events = Vec::new();
        for parsed in monitors {
            for (reason, message) in self.problems(parsed) {
                let problem = (parsed.reference.uid.clone().unwrap_or_default(), message.clone());
                if !earlier.contains(&problem) {
                    let regarding = parsed.reference.clone();
                    let reason = reason.to_owned();
                    events.push(Change::Event {
                        regarding,
                        kind: EventType::Warning,
                        reason,
                        message,
                    });
                }
                current.insert(problem);
            }
        }

        match monitors.is_empty() {
            true => self.reported.lock().remove(namespace),
            false => self.reported.lock().insert(namespace.to_owned(), current),
        };
        events
    }

    fn plan(&self, key: &ObjectKey) -> Vec<Change> {
        let mut monitors = self.monitors.list();
        monitors.retain(|parsed| parsed.reference.namespace.as_ref() == Some(&key.namespace));

        let mut names: BTreeMap<&'static str, BTreeSet<String>> = BTreeMap::new();
        let mut nodes = BTreeSet::new();
        for monitor in monitors.iter().flat_map(|parsed| &parsed.result) {
            let endpoints = monitor.endpoints.iter();
            let references: Vec<_> = endpoints.flat_map(|it| it.credentials.references()).collect();
            for reference in &references {
                names.entry(reference.resource).or_default().insert(reference.name.clone());
            }
            if !references.is_empty() {
                nodes.extend(self.nodes_with_targets(monitor));
            }
        }

        let mut changes = self.plan_events(&key.namespace, &monitors);
        changes.extend(plan_role(key, self.roles.get_by_key(key).as_deref(), &["get"], names));
        let subjects = nodes.iter().map(|node| node_subject(node)).collect();
        changes.extend(plan_binding(key, self.bindings.get_by_key(key).as_deref(), subjects));
        changes
    }
}

#[async_trait]
impl Controller for MonitorController {
    fn name(&self) -> &'static str {
        "scrape-monitors"
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        let mut caches = self.monitors.caches();
        caches.push(Arc::new(self.pods.clone()));
        caches.push(Arc::new(self.services.clone()));
        caches.push(Arc::new(self.roles.clone()));
        caches.push(Arc::new(self.bindings.clone()));
        caches
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let mut keys = self.roles.keys();
        keys.extend(self.bindings.keys());
        keys.extend(self.reported.lock().keys().map(|namespace| grant_key(namespace)));
        keys
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let [for_monitor, for_role, for_binding, for_pod, for_service] =
            [(); 5].map(|()| queue.clone());
        let roles = self.roles.clone();
        let controller = self.clone();
        let on_monitor = move |namespace: &str| for_monitor.add(grant_key(namespace));
        let mut all = self.monitors.subscribe(Arc::new(on_monitor));

        all.push(self.roles.subscribe(move |event| {
            event.newest().into_iter().for_each(|role| for_role.add(role.key()));
        }));
        all.push(self.bindings.subscribe(move |event| {
            event.newest().into_iter().for_each(|binding| for_binding.add(binding.key()));
        }));
        all.push(self.pods.subscribe_to_changes(move |event| {
            if !roles.is_empty()
                && event.old.map(|it| placement(it)) != event.new.map(|it| placement(it))
            {
                roles.keys().into_iter().for_each(|key| for_pod.add_after(key, BATCH_DELAY));
            }
        }));
        all.push(self.services.subscribe(move |_| {
            if controller.monitors.has_service_monitors() {
                controller
                    .keys()
                    .into_iter()
                    .for_each(|key| for_service.add_after(key, BATCH_DELAY));
            }
        }));
        all
    }

    async fn reconcile(&self, key: &ObjectKey, pass: &Pass) -> Result<Action> {
        let controller = self.clone();
        let key = key.clone();
        let changes = spawn_blocking(move || controller.plan(&key)).await;
        match pass.apply_all(changes.map_err(|error| Status::internal(error.to_string()))?).await {
            Err(status) if is_namespace_terminating(&status) => Ok(Action::Await),
            result => result.map(|()| Action::Await),
        }
    }
}

/// What decides whether a pod's node needs credentials.
fn placement(pod: &CachedPod) -> (&str, Option<&BTreeMap<String, String>>) {
    (&pod.node_name, pod.metadata.labels.as_ref())
}
