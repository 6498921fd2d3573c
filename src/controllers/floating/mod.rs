//! The leader's part of floating addresses: it allocates the pool, and chooses each address's candidates.
//!
//! All state is in the objects: a Service's status, a Gateway's annotation and the Nodes' annotations. The
//! candidates elect the owner themselves (`net::floating`). Until a master has one of the flags, the only
//! cost is a watch of one ConfigMap.

mod allocate;
mod candidates;
mod claims;
mod plan;
mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use self::candidates::{Fault, Host};
use self::claims::{Gateway, GatewayClass, is_local};
use self::plan::{Notice, Snapshot};
pub(crate) use self::record::{OwnFlags, record_flags};
use super::load_balancer::{BY_SERVICE, MANAGED, managed_services, nodes_with_endpoints};
use crate::client::SharedClient;
use crate::model::cluster_identity::Record;
use crate::model::floating::{
    GATEWAY_ANNOTATION, GatewayGrant, RESERVED_ANNOTATION, SettingsCache,
};
use crate::model::ownership;
use crate::model::ownership::holders::API_SLICE;
use crate::model::ownership::services::{is_managed, pool_key};
use crate::object::ingress::{ServingNodes, serving_label};
use crate::object::meta;
use crate::object::status::Result;
use crate::object::well_known::label;
use crate::reconcile::change::Pass;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{
    Action, Change, Controller, Encoded, EventType, Executor, Informer, InformerEvent, Informers,
    Object, ObjectKey, Queue, Recorder, driver,
};
use crate::stdx::clock::SharedClock;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::{RESTART, Tasks};

/// The user of the controller, and of the masters when they record their flags.
pub(crate) const USER: &str = "system:serviceaccount:kube-system:clusterd-floating-addresses";
const NAME: &str = "floating-addresses";
/// The interval at which a lasting problem is reported again. Events expire after an hour.
const REPEAT_AFTER: Duration = Duration::from_secs(40 * 60);
const CACHE_WAIT_MAX: Duration = Duration::from_secs(5);

/// The dependencies of the controller.
pub(crate) struct Context {
    pub(crate) informers: Informers,
    /// A client that acts as [`USER`].
    pub(crate) client: SharedClient,
    pub(crate) clock: SharedClock,
    pub(crate) own: OwnFlags,
    pub(crate) cluster: watch::Receiver<Record>,
    /// Returns the names of the masters.
    pub(crate) current_masters: Arc<dyn Fn() -> BTreeSet<String> + Send + Sync>,
}

/// Runs the controller from when a master has recorded a flag until `tasks` shut down.
pub(crate) fn start(context: Context, tasks: &Tasks) {
    let settings = SettingsCache::new(&context.informers);
    let group = tasks.clone();

    tasks.spawn_once("floating addresses setup", async move {
        let mut changes = settings.informer.changes();
        let is_configured = changes.wait_for(|_| settings.config_map().is_some());
        if !matches!(group.stop_token().run_until_cancelled(is_configured).await, Some(Ok(_))) {
            return;
        }

        let client = context.client.clone();
        let recorder = Recorder::new(client.clone(), context.clock.clone(), &group, NAME, "");
        let executor = Executor::new(client, context.informers.clone(), recorder);
        driver::start(&group, Arc::new(FloatingController::new(context, &group)), executor);
    });
}

struct FloatingController {
    context: Context,
    settings: SettingsCache,
    nodes: Informer<Node>,
    services: Informer<Service>,
    slices: Informer<Encoded<EndpointSlice>>,
    gateways: Informer<Gateway>,
    classes: Informer<GatewayClass>,
    /// When each notice became an event, by the object's uid and the message.
    reported: Mutex<HashMap<(String, String), Duration>>,
    address_jobs: Mutex<BTreeMap<IpAddr, BackgroundJob>>,
    pool_job: BackgroundJob,
    tasks: Tasks,
}

/// Sorts objects by `rank`, and leaves out those that are being deleted.
fn ranked<T: Object, R: Ord>(objects: Vec<Arc<T>>, rank: fn(&T) -> R) -> Vec<Arc<T>> {
    let objects = objects.into_iter().filter(|object| !object.is_deleting());
    let sorted: BTreeMap<_, _> = objects.map(|it| ((rank(&it), it.key()), it)).collect();
    sorted.into_values().collect()
}

fn service_rank(service: &Service) -> i64 {
    ownership::Record::of(&service.metadata).since(&pool_key(service))
}

/// Those that have been given an address come first, and the others wait in the order of their creation.
fn gateway_rank(gateway: &Gateway) -> impl Ord + use<> {
    let is_waiting = !matches!(GatewayGrant::of(gateway), Some(GatewayGrant::Address(_)));
    (is_waiting, gateway.metadata.creation_timestamp.clone())
}

impl FloatingController {
    fn new(context: Context, tasks: &Tasks) -> Self {
        let informers = &context.informers;
        let services = informers.of::<Service>();
        services.add_index(&MANAGED);
        let slices = informers.of::<Encoded<EndpointSlice>>();
        slices.add_index(&BY_SERVICE);

        Self {
            settings: SettingsCache::new(informers),
            nodes: informers.of(),
            services,
            slices,
            gateways: watch_when_defined(informers.client(), tasks),
            classes: watch_when_defined(informers.client(), tasks),
            reported: Mutex::default(),
            address_jobs: Mutex::default(),
            pool_job: BackgroundJob::with_target(JobKind::FLOATING_ADDRESS, "pool"),
            tasks: tasks.clone(),
            context,
        }
    }

    fn endpoint_nodes(&self, service: &Service) -> BTreeSet<String> {
        let slices = self.slices.by_index(&BY_SERVICE, &service.key().to_string());
        nodes_with_endpoints(&Encoded::decode_all(slices))
    }

    fn plan(&self, map: Option<&ConfigMap>) -> plan::Plan {
        let Record { identity, addresses, .. } = self.context.cluster.borrow().clone();
        // A copy has its own elections, since its later epochs would win the original's. After the take-over,
        // that is how it gets the addresses from hosts that the original has left behind.
        let elections = if identity.is_copy() { &identity.id } else { map.map_or("", Object::uid) };

        plan::plan(&Snapshot {
            allowed: addresses,
            settings: self.settings.current(),
            realm: elections,
            now: u32::try_from(self.context.clock.now().as_second()).unwrap_or(0),
            nodes: self.nodes.list(""),
            services: ranked(managed_services(&self.services), service_rank),
            gateways: ranked(self.gateways.list(""), gateway_rank),
            classes: self.classes.list(""),
            endpoint_nodes: &|service| self.endpoint_nodes(service),
        })
    }

    /// Returns the write that tells the nodes' Service proxies which addresses to protect.
    fn reserve_addresses(&self) -> Option<Change> {
        let slice = self.slices.get(API_SLICE.0, API_SLICE.1)?;
        let settings = self.settings.current();
        let addresses: Vec<_> =
            settings.api.union(&settings.ingress).map(IpAddr::to_string).collect();
        let text = Some(addresses.join(",")).filter(|text| !text.is_empty());

        let is_outdated = slice.annotation(RESERVED_ANNOTATION) != text.as_deref();
        let body = json!({"metadata": {"annotations": {RESERVED_ANNOTATION: text}}});
        is_outdated.then(|| Change::merge(&*slice, body))
    }

    /// Returns the write that removes the flags of former masters, or the ConfigMap if it is empty.
    fn clean_up(&self, map: &ConfigMap) -> Option<Change> {
        let names = map.data.iter().flatten().map(|(name, _)| name);
        if names.clone().next().is_none() {
            return Some(Change::delete(map));
        }

        let masters = (self.context.current_masters)();
        let former =
            names.filter(|name| **name != self.context.own.master && !masters.contains(*name));
        let data: Map<String, Value> = former.map(|name| (name.clone(), Value::Null)).collect();
        (!data.is_empty()).then(|| Change::merge(map, json!({"data": data})))
    }

    /// Returns the events for the notices that are new, and for the warnings that have lasted.
    fn events(&self, notices: Vec<Notice>) -> Vec<Change> {
        let now = self.context.clock.monotonic();
        let mut reported = self.reported.lock();
        let old = std::mem::take(&mut *reported);

        let mut events = Vec::new();
        for Notice { regarding, kind, reason, message } in notices {
            let key = (regarding.uid.clone().unwrap_or_default(), message.clone());
            let is_recent = |at: &Duration| kind == EventType::Normal || now < *at + REPEAT_AFTER;
            let recent = old.get(&key).copied().filter(is_recent);

            reported.insert(key, recent.unwrap_or(now));
            if recent.is_none() {
                events.push(Change::Event { regarding, kind, reason: reason.to_owned(), message });
            }
        }
        events
    }

    fn update_jobs(&self, faults: BTreeMap<IpAddr, Option<Fault>>, starved: Option<String>) {
        match starved {
            Some(message) => self.pool_job.failed(message),
            None => self.pool_job.clear_failure(),
        }

        let mut jobs = self.address_jobs.lock();
        jobs.retain(|address, _| faults.contains_key(address));
        for (address, fault) in faults {
            let new = || BackgroundJob::with_target(JobKind::FLOATING_ADDRESS, address);
            let job = jobs.entry(address).or_insert_with(new);
            match fault {
                Some(fault) => job.failed(fault),
                None => job.clear_failure(),
            }
        }
    }

    /// Applies the changes, and waits for the cache of Gateways, which the driver does not know.
    async fn apply(&self, changes: Vec<Change>, pass: &Pass) -> Result<()> {
        let results = pass.apply_each(changes).await;

        let gateways = results.iter().flatten().filter(|object| object["kind"] == "Gateway");
        if let Some(revision) =
            gateways.filter_map(|it| meta::resource_version(it).parse().ok()).max()
        {
            let _ = tokio::time::timeout(CACHE_WAIT_MAX, self.gateways.reached(revision)).await;
        }
        results.into_iter().try_for_each(|result| result.map(drop))
    }
}

/// Enqueues the controller's only key for each event that `matters`.
fn on_change<T: Object>(
    informer: &Informer<T>,
    queue: &Queue<ObjectKey>,
    matters: impl Fn(InformerEvent<'_, T>) -> bool + Send + Sync + 'static,
) -> Subscription {
    let queue = queue.clone();
    informer.subscribe_to_changes(move |event| {
        if matters(event) {
            queue.add_batched(ObjectKey::new("", NAME));
        }
    })
}

async fn on_identity_change(
    mut cluster: watch::Receiver<Record>,
    queue: Queue<ObjectKey>,
) -> anyhow::Result<()> {
    while cluster.changed().await.is_ok() {
        queue.add(ObjectKey::new("", NAME));
    }
    std::future::pending().await
}

fn node_fields(node: &Arc<Node>) -> impl PartialEq + use<> {
    (Host::of(node, ServingNodes::default()), serving_label(node))
}

fn gateway_fields(gateway: &Arc<Gateway>) -> impl PartialEq + use<> {
    let grant = gateway.annotation(GATEWAY_ANNOTATION).map(str::to_owned);
    (gateway.spec.clone(), grant, gateway.is_deleting())
}

#[async_trait]
impl Controller for FloatingController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn workers(&self) -> usize {
        1
    }

    fn reads(&self) -> Vec<Arc<dyn CacheSync>> {
        vec![
            Arc::new(self.settings.informer.clone()),
            Arc::new(self.nodes.clone()),
            Arc::new(self.services.clone()),
            Arc::new(self.slices.clone()),
            Arc::new(self.gateways.clone()),
            Arc::new(self.classes.clone()),
        ]
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![ObjectKey::new("", NAME)]
    }

    fn watch(&self, queue: &Queue<ObjectKey>) -> Vec<Subscription> {
        let cluster = self.context.cluster.clone();
        let woken = queue.clone();
        self.tasks.spawn_loop("allowed floating addresses", RESTART, move || {
            on_identity_change(cluster.clone(), woken.clone())
        });

        let services = self.services.clone();
        let is_of_local_service = move |slice: &Arc<Encoded<EndpointSlice>>| {
            let name = slice.label(label::SERVICE_NAME).unwrap_or_default();
            services.get(slice.namespace(), name).is_some_and(|it| is_managed(&it) && is_local(&it))
        };

        vec![
            on_change(&self.settings.informer, queue, |_| true),
            on_change(&self.classes, queue, |_| true),
            on_change(&self.nodes, queue, |it| it.old.map(node_fields) != it.new.map(node_fields)),
            on_change(&self.services, queue, |event| event.old_and_new().any(|it| is_managed(it))),
            on_change(&self.slices, queue, move |event| {
                event.old_and_new().any(&is_of_local_service)
            }),
            on_change(&self.slices, queue, |event| {
                event.new.is_some_and(|slice| (slice.namespace(), slice.name()) == API_SLICE)
            }),
            on_change(&self.gateways, queue, |event| {
                event.old.map(gateway_fields) != event.new.map(gateway_fields)
            }),
        ]
    }

    async fn reconcile(&self, _: &ObjectKey, pass: &Pass) -> Result<Action> {
        // After a restore under another name, the former master's flags must last until ours are there.
        let own = &self.context.own;
        if self.settings.of_master(&own.master) != own.settings {
            return Ok(Action::Await);
        }

        pass.record_objects(self.nodes.len());
        let map = self.settings.config_map();
        let mut plan = self.plan(map.as_deref());
        self.update_jobs(plan.faults, plan.starved);
        plan.changes.extend(self.reserve_addresses());
        plan.changes.extend(self.events(plan.notices));
        self.apply(plan.changes, pass).await?;

        // The next leader starts the controller only if the ConfigMap exists, so that goes last.
        pass.apply_all(map.and_then(|map| self.clean_up(&map))).await?;
        Ok(Action::Await)
    }
}
