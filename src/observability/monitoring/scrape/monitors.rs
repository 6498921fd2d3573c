//! The cluster's ServiceMonitors and PodMonitors, each validated once for each change.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;

use super::ScrapeConfig;
use super::custom::{PodMonitor, ServiceMonitor, Spec};
use super::monitor::{Monitor, MonitorError, MonitorKind};
use crate::client::SharedClient;
use crate::observability::monitoring::compiler::Compiler;
use crate::observability::monitoring::refusal::Refusal;
use crate::reconcile::change::reference_to;
use crate::reconcile::definitions::watch_when_defined;
use crate::reconcile::informer::{CacheSync, Subscription};
use crate::reconcile::{Informer, Object, ObjectKey};
use crate::stdx::budget::{Charge, KIB, MIB, Pool, Resource, Tenant};
use crate::stdx::tasks::Tasks;

/// The memory for the monitors of all namespaces that are not trusted, and of one of them. No single monitor
/// may have more than that share.
const MEMORY_TOTAL: usize = 96 * MIB;
pub(super) const MEMORY_SHARE: usize = 16 * MIB;
/// The memory of a monitor without its expressions: a base, and this much for each byte of its spec.
const MONITOR_BYTES: usize = 2 * KIB;
const BYTES_PER_SPEC_BYTE: usize = 16;
const SPEC_VALUES_MAX: usize = 60_000;
/// After this time on the monitors of one namespace, its other changed monitors wait for a later pass.
const NAMESPACE_TIME_MAX: Duration = Duration::from_secs(3);

/// One version of a monitor.
pub(super) struct ParsedMonitor {
    pub(super) reference: ObjectReference,
    pub(super) result: Result<Monitor, MonitorError>,
    /// Set if the error is a limit.
    pub(super) refusal: Option<Refusal>,
    _charge: Option<Charge>,
}

#[derive(Clone)]
pub(super) struct Monitors {
    for_services: Informer<ServiceMonitor>,
    for_pods: Informer<PodMonitor>,
    cache: Arc<Mutex<MonitorCache>>,
}

impl Monitors {
    pub(super) fn start(client: &SharedClient, config: ScrapeConfig, tasks: &Tasks) -> Self {
        let for_services = watch_when_defined(client.clone(), tasks);
        let for_pods = watch_when_defined(client.clone(), tasks);
        Self { for_services, for_pods, cache: Arc::new(Mutex::new(MonitorCache::new(config))) }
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
        let mut cache = self.cache.lock();
        cache.update(&self.for_services.list(""), &self.for_pods.list(""))
    }
}

/// A monitor as it is stored.
struct Source<'a> {
    kind: MonitorKind,
    key: ObjectKey,
    reference: ObjectReference,
    spec: &'a Spec,
}

impl<'a> Source<'a> {
    fn new(kind: MonitorKind, object: &impl Object, spec: &'a Spec) -> Self {
        Self { kind, key: object.key(), reference: reference_to(object), spec }
    }

    fn id(&self) -> (MonitorKind, ObjectKey) {
        (self.kind, self.key.clone())
    }
}

/// The parsed monitors, and the budget for them.
pub(super) struct MonitorCache {
    config: ScrapeConfig,
    pub(super) memory: Pool,
    parsed: BTreeMap<(MonitorKind, ObjectKey), Arc<ParsedMonitor>>,
}

impl MonitorCache {
    pub(super) fn new(config: ScrapeConfig) -> Self {
        let memory = Pool::new(Resource::Bytes("memory for monitors"), MEMORY_TOTAL, MEMORY_SHARE);
        Self { config, memory, parsed: BTreeMap::new() }
    }

    pub(super) fn update(
        &mut self,
        for_services: &[Arc<ServiceMonitor>],
        for_pods: &[Arc<PodMonitor>],
    ) -> Vec<Arc<ParsedMonitor>> {
        let mut sources = Vec::new();
        for monitor in for_services {
            sources.push(Source::new(MonitorKind::Service, &**monitor, &monitor.spec));
        }
        for monitor in for_pods {
            sources.push(Source::new(MonitorKind::Pod, &**monitor, &monitor.spec));
        }

        // Changed and deleted monitors return their memory before any other is parsed.
        let mut earlier = std::mem::take(&mut self.parsed);
        for source in &sources {
            let same = earlier.remove_entry(&source.id());
            self.parsed.extend(same.filter(|(_, parsed)| parsed.reference == source.reference));
        }
        drop(earlier);

        let mut time_spent: HashMap<Tenant, Duration> = HashMap::new();
        for source in sources {
            let tenant = self.tenant_of(&source);
            let is_current = self.parsed.get(&source.id()).is_some_and(|parsed| {
                !parsed.refusal.is_some_and(|refusal| refusal.has_ended(&self.memory, &tenant))
            });
            if is_current {
                continue;
            }

            let spent = time_spent.entry(tenant.clone()).or_default();
            let started = Instant::now();
            let parsed = match *spent < NAMESPACE_TIME_MAX || tenant == Tenant::System {
                true => self.parse(&source, &tenant),
                false => postponed(&source),
            };
            *spent += started.elapsed();
            self.parsed.insert(source.id(), Arc::new(parsed));
        }

        self.parsed.values().cloned().collect()
    }

    fn tenant_of(&self, source: &Source<'_>) -> Tenant {
        let namespace = &source.key.namespace;
        if self.config.trusts(namespace) { Tenant::System } else { Tenant::namespace(namespace) }
    }

    fn parse(&self, source: &Source<'_>, tenant: &Tenant) -> ParsedMonitor {
        let charge = self.memory.open(tenant).limited_to(MEMORY_SHARE);
        let mut compiler = Compiler::new(charge).for_scans();
        let result = self.compile(source, &mut compiler);

        // An error keeps no memory.
        let charge = result.is_ok().then_some(compiler.charge);
        let refusal = match &result {
            Err(MonitorError::TooLarge(exceeded)) => Some(Refusal::new(exceeded, &self.memory)),
            _ => None,
        };

        ParsedMonitor { reference: source.reference.clone(), result, refusal, _charge: charge }
    }

    fn compile(
        &self,
        source: &Source<'_>,
        compiler: &mut Compiler,
    ) -> Result<Monitor, MonitorError> {
        compiler.charge.add(MONITOR_BYTES + source.spec.byte_len() * BYTES_PER_SPEC_BYTE)?;
        let spec = source.spec.decode(SPEC_VALUES_MAX)?;
        Monitor::new(source.kind, source.key.clone(), spec, &self.config, compiler)
    }
}

fn postponed(source: &Source<'_>) -> ParsedMonitor {
    ParsedMonitor {
        reference: source.reference.clone(),
        result: Err(MonitorError::Postponed),
        refusal: Some(Refusal::for_a_while()),
        _charge: None,
    }
}
