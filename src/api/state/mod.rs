//! The state that all requests share ([`Api`]), and the traits through which other components plug in.
//!
//! Handlers depend on this module, never the other way round, and the type of no field depends on [`Api`].

pub(super) mod aggregation;
mod call;
pub(super) mod documents;
pub(crate) mod endpoint;
pub(super) mod member_clients;
pub(crate) mod request_metrics;
pub(super) mod service_routes;
pub(crate) mod services;
pub(crate) mod slots;

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use async_trait::async_trait;
use tokio::sync::watch;

use self::aggregation::Aggregator;
pub use self::call::Call;
use self::documents::{Discovery, OpenApi};
use self::endpoint::Endpoint;
use self::member_clients::MemberClients;
use self::request_metrics::RequestMetrics;
use self::services::Services;
use super::admission::Plugin;
use super::admission::chain::{AdmissionContext, RequestOptions};
use super::admission::policy::Policies;
use super::admission::webhook::Webhooks;
use super::audit::AuditLog;
use super::authn::Authenticator;
use super::authn::anonymous_access::AnonymousAccess;
use super::authz::Authorizer;
use super::backend::Backends;
use super::built_in::Virtual;
use super::changes::History;
use super::flow_control::FlowControl;
use super::hooks::{CreateOnly, PostOnly};
use super::kind::Kind;
use super::object_store::ObjectStore;
use super::objects::indexes::Indexes;
use super::registry::Registry;
use super::watches::Watches;
use crate::interfaces::node::SharedNodeStreams;
use crate::interfaces::session::Sessions;
use crate::object::{Gvr, Value};
use crate::stdx::clock::SharedClock;
use crate::stdx::limits::{RELOAD_WAIT, START_WAIT};
use crate::stdx::metrics::health::HealthMetrics;
use crate::stdx::net::sockets;
use crate::stdx::tasks::Tasks;
use crate::stdx::tasks::thread_safety::prove_send_and_sync;

/// A health check for `/healthz`, `/readyz` and `/livez`.
#[async_trait]
pub trait Check: Send + Sync {
    /// Returns the health check's name, as shown in a `?verbose` response.
    fn name(&self) -> &'static str;
    /// Runs the check, and returns the reason if it fails.
    async fn check(&self) -> Result<(), String>;
    /// Returns whether `/livez` includes the check. Only failures that a restart would fix belong there.
    fn for_liveness(&self) -> bool {
        false
    }
}

/// The Prometheus job of the API server's own metrics.
pub(crate) const API_SERVER_JOB: &str = "apiserver";

/// A source of metrics for `/metrics`.
pub trait Metrics: Send + Sync {
    /// Appends the metrics in the Prometheus text format.
    fn write(&self, out: &mut String);

    /// Returns the Prometheus job that the metrics belong to, which `/metrics?job=` selects.
    fn job(&self) -> &'static str {
        API_SERVER_JOB
    }
}

/// A static response for a non-resource path.
#[derive(Clone, Debug)]
pub struct Document {
    /// The media type.
    pub content_type: &'static str,
    /// The response body.
    pub bytes: bytes::Bytes,
}

/// The components from which an API server is built.
pub struct Parts {
    /// The object store.
    pub data: ObjectStore,
    /// The resource kinds that the API server serves.
    pub kinds: Vec<Kind>,
    /// The resources that are computed rather than stored.
    pub virtuals: Vec<Virtual>,
    /// Maps credentials to users.
    pub authenticator: Arc<dyn Authenticator>,
    /// The authorizers, in the order in which they are consulted.
    pub authorizers: Vec<Arc<dyn Authorizer>>,
    /// The admission plugins, in the order in which they run.
    pub admission: Vec<Arc<dyn Plugin>>,
    /// Handlers of create-only kinds that are never stored, such as TokenReview, by (group, resource).
    pub create_only: HashMap<(String, String), Arc<dyn CreateOnly>>,
    /// Handlers of POST-only subresources, such as `serviceaccounts/token`, by (group, resource,
    /// subresource).
    pub post_only: HashMap<(String, String, String), Arc<dyn PostOnly>>,
    /// Static documents by path, for OpenID discovery.
    pub documents: HashMap<String, Document>,
    /// Handlers of clusterd's own non-resource paths, by path.
    pub endpoints: HashMap<String, Arc<dyn Endpoint>>,
    /// Connections to the nodes, for logs, exec, port-forward, proxies and metrics.
    pub nodes: Option<SharedNodeStreams>,
    /// The health checks.
    pub checks: Vec<Arc<dyn Check>>,
    /// Additional sources for `/metrics`.
    pub metrics: Vec<Arc<dyn Metrics>>,
    /// The source of timestamps and latencies.
    pub clock: SharedClock,
    /// The supervisor of the server's tasks.
    pub tasks: Tasks,
}

/// A running API server, shared by all its requests.
pub struct Api {
    /// The object store.
    pub data: ObjectStore,
    /// The registry of served resource kinds. An in-flight request keeps using the version of it that was
    /// current when the request started.
    pub registry: ArcSwap<Registry>,
    /// The source of timestamps and latencies.
    pub clock: SharedClock,
    /// The supervisor of the server's tasks.
    pub tasks: Tasks,

    // The components from `Parts`.
    pub(super) virtuals: Vec<Virtual>,
    pub(super) authenticator: Arc<dyn Authenticator>,
    pub(super) authorizers: Vec<Arc<dyn Authorizer>>,
    pub(super) admission: Vec<Arc<dyn Plugin>>,
    pub(super) create_only: HashMap<(String, String), Arc<dyn CreateOnly>>,
    pub(super) post_only: HashMap<(String, String, String), Arc<dyn PostOnly>>,
    pub(super) documents: HashMap<String, Document>,
    pub(super) endpoints: HashMap<String, Arc<dyn Endpoint>>,
    pub(super) nodes: Option<SharedNodeStreams>,
    pub(super) checks: Vec<Arc<dyn Check>>,
    pub(super) metrics: Vec<Arc<dyn Metrics>>,

    // Admission and outbound connections.
    webhooks: Webhooks,
    policies: Policies,
    pub(super) backends: Backends,
    pub(super) aggregator: Aggregator,
    pub(super) member_clients: Arc<MemberClients>,

    // What requests share to save work.
    pub(super) indexes: Indexes,
    pub(super) watches: Watches,
    pub(super) discovery: Discovery,
    pub(super) openapi: OpenApi,

    pub(super) flow_control: Arc<FlowControl>,
    pub(super) request_metrics: RequestMetrics,
    pub(super) health_metrics: HealthMetrics,
    /// The reading of the monotonic clock when the server was built.
    pub(super) started_at: Duration,

    // Set after construction, while the server starts.
    pub(super) anonymous_access: OnceLock<AnonymousAccess>,
    pub(super) audit_log: OnceLock<Arc<AuditLog>>,
    pub(super) change_history: OnceLock<Arc<History>>,
    pub(super) services: OnceLock<Services>,
    pub(super) shown_flags: OnceLock<BTreeMap<String, String>>,

    draining: AtomicBool,
    held: watch::Sender<bool>,
}

prove_send_and_sync! {
    Api: data, registry, clock, tasks, virtuals, authenticator, authorizers, admission, create_only,
    post_only, documents, endpoints, nodes, checks, metrics, webhooks, policies, backends,
    aggregator, member_clients, indexes, watches, discovery, openapi, flow_control, request_metrics,
    health_metrics, anonymous_access, audit_log, change_history, services, draining, held,
    started_at, shown_flags,
}

impl Api {
    /// Builds the API server's shared state without starting its background tasks; see [`Api::new`].
    pub(super) fn from_parts(parts: Parts) -> Self {
        Self {
            backends: Backends::new(parts.data.clone(), parts.nodes.clone(), parts.tasks.clone()),
            data: parts.data,
            registry: ArcSwap::from_pointee(Registry::new(parts.kinds)),
            flow_control: FlowControl::new(parts.clock.clone()),
            started_at: parts.clock.monotonic(),
            clock: parts.clock,
            tasks: parts.tasks,
            virtuals: parts.virtuals,
            authenticator: parts.authenticator,
            authorizers: parts.authorizers,
            admission: parts.admission,
            create_only: parts.create_only,
            post_only: parts.post_only,
            documents: parts.documents,
            endpoints: parts.endpoints,
            nodes: parts.nodes,
            checks: parts.checks,
            metrics: parts.metrics,
            webhooks: Webhooks::default(),
            policies: Policies::default(),
            aggregator: Aggregator::default(),
            member_clients: Arc::default(),
            indexes: Indexes::default(),
            watches: Watches::default(),
            discovery: Discovery::default(),
            openapi: OpenApi::default(),
            health_metrics: HealthMetrics::default(),
            request_metrics: RequestMetrics::default(),
            anonymous_access: OnceLock::new(),
            audit_log: OnceLock::new(),
            change_history: OnceLock::new(),
            services: OnceLock::new(),
            shown_flags: OnceLock::new(),
            draining: AtomicBool::new(false),
            held: watch::Sender::new(false),
        }
    }

    /// Returns what policies and webhooks need for a request without options.
    pub(super) fn admission_context(&self) -> AdmissionContext<'_> {
        AdmissionContext {
            data: &self.data,
            registry: &self.registry,
            virtuals: &self.virtuals,
            authorizers: &self.authorizers,
            backends: &self.backends,
            policies: &self.policies,
            webhooks: &self.webhooks,
            options: RequestOptions::Default,
        }
    }

    /// Replaces the policies, bindings and webhook configurations that come from files.
    pub(super) fn set_admission_from_files(&self, objects: &[Value]) {
        self.policies.set_from_files(objects);
        self.webhooks.set_from_files(objects);
    }

    /// Limits requests without credentials. Call it before the server accepts connections.
    pub(crate) fn set_anonymous_access(&self, access: AnonymousAccess) {
        self.anonymous_access.get_or_init(|| access);
    }

    /// Sets the flags that `/flagz` shows. Their values must be free of secrets.
    pub(crate) fn show_flags(&self, flags: BTreeMap<String, String>) {
        self.shown_flags.get_or_init(|| flags);
    }

    /// Writes all later requests to `log`, as its policy selects.
    pub(crate) fn enable_audit_log(&self, log: Arc<AuditLog>) {
        self.audit_log.get_or_init(|| log);
    }

    /// Records all later changes in files below `data_dir`.
    pub(crate) fn enable_change_history(&self, data_dir: &Path) -> Arc<History> {
        let authorizers = self.authorizers.clone();
        let history = History::new(data_dir, self.data.clone(), authorizers, self.clock.clone());

        let history = self.change_history.get_or_init(|| Arc::new(history));
        history.clone().start(&self.tasks);
        history.clone()
    }

    /// Adds the services of other components. Call it before the server accepts connections.
    pub(crate) fn mount_services(&self, services: Services) {
        self.services.get_or_init(|| services);
    }

    pub(super) fn sessions(&self) -> Option<&Arc<dyn Sessions>> {
        self.services.get()?.sessions.as_ref()
    }

    /// Restricts network clients to the health and version endpoints until [`Api::release`]. A master
    /// that has not joined its cluster yet must not serve its empty store as the cluster state.
    pub(crate) fn hold(&self) {
        self.held.send_replace(true);
    }

    /// Lifts the startup restriction of [`Api::hold`], so that network clients can use the whole API.
    pub fn release(&self) {
        self.held.send_replace(false);
    }

    pub(super) fn endpoint_at(&self, path: &str) -> Option<Arc<dyn Endpoint>> {
        self.endpoints.get(path.trim_end_matches('/')).cloned()
    }

    pub(crate) fn is_holding_requests(&self) -> bool {
        *self.held.borrow()
    }

    /// Waits up to [`START_WAIT`] for the server to start serving the whole API ([`Api::release`]), and
    /// returns whether it has.
    pub(super) async fn is_released_soon(&self) -> bool {
        let mut held = self.held.subscribe();
        let wait = if sockets::are_shared_with_predecessor() { RELOAD_WAIT } else { START_WAIT };
        tokio::time::timeout(wait, held.wait_for(|held| !held)).await.is_ok()
    }

    /// Makes `/readyz` fail, so that clients move to another master before their connections close.
    pub(crate) fn begin_shutdown(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// Returns whether the server serves this resource, as either a stored or a virtual one.
    pub(super) fn is_served(&self, gvr: &Gvr) -> bool {
        let computed = |one: &Virtual| {
            (one.gvk.0, one.gvk.1, one.resource) == (&*gvr.group, &*gvr.version, &*gvr.resource)
        };
        self.registry.load().resource(gvr).is_some() || self.virtuals.iter().any(computed)
    }

    pub(super) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire) || self.tasks.stop_token().is_cancelled()
    }
}
