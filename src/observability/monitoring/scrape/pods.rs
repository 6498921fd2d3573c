//! Keeps the set of running targets equal to what the node's pods, the Services and the monitors ask for.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::{Pod, Service};
use tokio::sync::Notify;

use super::budgets::{Account, Budgets};
use super::discovery::{Discovery, has_scrape_annotation};
use super::monitor::Monitor;
use super::monitors::{Monitors, ParsedMonitor};
use super::target::{Target, TargetSpec};
use super::target_list::{TargetLimit, TargetList};
use super::{BATCH_DELAY, Shared};
use crate::observability::monitoring::refusal::{RETRY_PERIOD, Refusal};
use crate::observability::monitoring::storage::Labels;
use crate::reconcile::change::reference_to;
use crate::reconcile::informer::Subscription;
use crate::reconcile::{EventType, Informer, Object, Recorder};
use crate::stdx::budget::{Charge, Exceeded};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

/// A target's pool, labels and URL. A change of anything else does not restart it.
type TargetKey = (String, Labels, String);

struct Sources {
    pods: Informer<Pod>,
    services: Informer<Service>,
    monitors: Monitors,
    discovery: Discovery,
    budgets: Budgets,
    recorder: Recorder,
}

pub(super) fn start(shared: &Arc<Shared>, pods: Informer<Pod>, tasks: &Tasks) {
    let context = &shared.context;
    let client = context.informers.client();
    let clock = context.clock.clone();
    let sources = Arc::new(Sources {
        pods,
        services: context.informers.of(),
        monitors: Monitors::start(&client, context.config.clone(), tasks),
        discovery: Discovery::new(context.config.clone()),
        budgets: Budgets::new(),
        recorder: Recorder::new(client, clock, tasks, "clusterd-scrape", &context.node_name),
    });

    let shared = shared.clone();
    let parent = tasks.clone();
    tasks.spawn_loop("scrape discovery", RESTART, move || {
        run(shared.clone(), sources.clone(), parent.child())
    });
}

async fn run(shared: Arc<Shared>, sources: Arc<Sources>, tasks: Tasks) -> anyhow::Result<()> {
    let _stop_on_drop = tasks.stop_token().drop_guard();
    let changed = Arc::new(Notify::new());
    let _subscriptions = sources.subscribe(&changed);

    let mut node =
        NodeTargets { shared, sources, tasks, namespaces: BTreeMap::new(), needs_retry: false };
    loop {
        match node.needs_retry {
            true => _ = tokio::time::timeout(RETRY_PERIOD, changed.notified()).await,
            false => changed.notified().await,
        }
        tokio::time::sleep(BATCH_DELAY).await;

        node = spawn_blocking(move || {
            node.refresh();
            node
        })
        .await?;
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
}

/// The running targets of all namespaces.
struct NodeTargets {
    shared: Arc<Shared>,
    sources: Arc<Sources>,
    tasks: Tasks,
    namespaces: BTreeMap<String, NamespaceTargets>,
    /// Whether something was refused that may fit later without any change.
    needs_retry: bool,
}

struct NamespaceTargets {
    account: Account,
    running: BTreeMap<TargetKey, Arc<Target>>,
    charge: Option<Charge>,
    /// The targets are computed again only if these change, so an expensive namespace delays others once.
    inputs: Versions,
    refusal: Option<Refusal>,
    /// The uid of the pod at which a limit was reached, if that has an event.
    reported: Option<String>,
}

/// What the targets of a namespace depend on.
struct Inputs<'a> {
    pods: &'a [Arc<Pod>],
    services: Vec<Arc<Service>>,
    monitors: Vec<Arc<ParsedMonitor>>,
}

/// Identifies [`Inputs`] without keeping them in memory.
#[derive(Default)]
struct Versions {
    pods: Vec<Weak<Pod>>,
    services: Vec<Weak<Service>>,
    monitors: Vec<Weak<ParsedMonitor>>,
}

impl Versions {
    fn of(inputs: &Inputs<'_>) -> Self {
        Self {
            pods: inputs.pods.iter().map(Arc::downgrade).collect(),
            services: inputs.services.iter().map(Arc::downgrade).collect(),
            monitors: inputs.monitors.iter().map(Arc::downgrade).collect(),
        }
    }

    fn are_of(&self, inputs: &Inputs<'_>) -> bool {
        are_same(&self.pods, inputs.pods)
            && are_same(&self.services, &inputs.services)
            && are_same(&self.monitors, &inputs.monitors)
    }
}

fn are_same<T>(earlier: &[Weak<T>], current: &[Arc<T>]) -> bool {
    earlier.iter().map(Weak::as_ptr).eq(current.iter().map(Arc::as_ptr))
}

impl NodeTargets {
    /// Starts, updates and removes targets. It blocks.
    fn refresh(&mut self) {
        let sources = self.sources.clone();
        let monitors = sources.monitors.list();
        self.needs_retry = monitors.iter().any(|it| it.refusal.is_some_and(Refusal::is_timed));

        let mut earlier = std::mem::take(&mut self.namespaces);
        for pods in sources.pods.list("").chunk_by(|a, b| a.namespace() == b.namespace()) {
            let name = pods[0].namespace();
            let selecting = monitors.iter().filter(|parsed| {
                parsed.result.as_ref().is_ok_and(|monitor| monitor.selects_namespace(name))
            });
            let services = sources.services.list(name);
            let inputs = Inputs { pods, services, monitors: selecting.cloned().collect() };

            let mut namespace = earlier.remove(name).unwrap_or_else(|| self.new_namespace(name));
            let Account { budgets, payer, .. } = &namespace.account;
            let is_due = namespace.refusal.is_some_and(|it| it.has_ended(&budgets.targets, payer));
            if is_due || !namespace.inputs.are_of(&inputs) {
                self.refresh_namespace(&mut namespace, &inputs);
            }

            self.needs_retry |= namespace.refusal.is_some();
            self.namespaces.insert(name.to_owned(), namespace);
        }

        for namespace in earlier.values() {
            namespace.running.values().for_each(|target| target.remove());
        }
    }

    fn new_namespace(&self, name: &str) -> NamespaceTargets {
        NamespaceTargets {
            account: self.sources.budgets.account(name, self.shared.context.config.trusts(name)),
            running: BTreeMap::new(),
            charge: None,
            inputs: Versions::default(),
            refusal: None,
            reported: None,
        }
    }

    fn refresh_namespace(&self, namespace: &mut NamespaceTargets, inputs: &Inputs<'_>) {
        namespace.inputs = Versions::of(inputs);
        namespace.charge = None;

        let account = namespace.account.clone();
        let mut list = TargetList::new(account.budgets.targets.open(&account.payer));
        let stop = self.discover(inputs, &mut list).err();
        self.note_limit(namespace, stop);
        namespace.charge = Some(list.charge);

        let wanted: BTreeMap<TargetKey, TargetSpec> = (list.specs.into_iter())
            .map(|spec| ((spec.pool.clone(), spec.labels.clone(), spec.url().to_owned()), spec))
            .collect();

        let mut unwanted = std::mem::take(&mut namespace.running);
        for (key, spec) in wanted {
            let target = match unwanted.remove(&key) {
                Some(target) => {
                    target.update(spec);
                    target
                }
                None => Target::start(&self.shared, &account, spec, &self.tasks),
            };
            namespace.running.insert(key, target);
        }
        unwanted.values().for_each(|target| target.remove());
    }

    fn discover<'a>(&self, inputs: &Inputs<'a>, list: &mut TargetList) -> Result<(), Stop<'a>> {
        let monitors: Vec<&Monitor> = inputs.monitors.iter().flat_map(|it| &it.result).collect();

        let mut services = Vec::new();
        for service in &inputs.services {
            let checked = list.deadline.check();
            checked.map_err(|error| Stop { pod: &inputs.pods[0], limit: error.into() })?;

            let metadata = &service.metadata;
            if has_scrape_annotation(metadata) || monitors.iter().any(|it| it.selects(metadata)) {
                services.push(service.clone());
            }
        }

        for pod in inputs.pods {
            let added = self.sources.discovery.add_targets(pod, &services, &monitors, list);
            added.map_err(|limit| Stop { pod, limit })?;
        }
        Ok(())
    }

    fn note_limit(&self, namespace: &mut NamespaceTargets, stop: Option<Stop<'_>>) {
        let reported = namespace.reported.take();
        namespace.refusal = None;
        let Some(Stop { pod, limit }) = stop else { return };

        // These limits depend on the other namespaces and on the node's load.
        if matches!(limit, TargetLimit::Time(_) | TargetLimit::Memory(Exceeded::Total { .. })) {
            namespace.refusal = Some(Refusal::for_a_while());
        }

        if reported.as_deref() != Some(pod.uid()) {
            let message = format!(
                "not all targets of pod {} and of the namespace's later pods are scraped: {limit}",
                pod.name()
            );
            tracing::warn!(namespace = pod.namespace(), "{message}");
            let recorder = &self.sources.recorder;
            recorder.event(&reference_to(pod), EventType::Warning, "TooManyTargets", message);
        }
        namespace.reported = Some(pod.uid().to_owned());
    }
}

/// Where the discovery of a namespace's targets ended early.
struct Stop<'a> {
    pod: &'a Pod,
    limit: TargetLimit,
}
